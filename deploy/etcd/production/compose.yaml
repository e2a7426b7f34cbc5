# One of three etcd members. deploy/prepare.sh creates .env and the secrets.
x-etcd: &etcd
  image: ${DISTJOB_ETCD_IMAGE:-gcr.io/etcd-development/etcd:v3.6.18}
  network_mode: host

services:
  etcd:
    <<: *etcd
    command: [etcd]
    restart: unless-stopped
    logging: {driver: json-file, options: {max-size: 10m, max-file: "3"}}
    volumes: ["data:/var/lib/etcd"]
    secrets: [ca.pem, server.pem, server.key]
    environment:
      ETCD_NAME: etcd${SERVER_ID:?run deploy/prepare.sh}
      ETCD_DATA_DIR: /var/lib/etcd/data
      # Without compaction, three jobs a second fill the quota within a day.
      ETCD_AUTO_COMPACTION_MODE: periodic
      ETCD_AUTO_COMPACTION_RETENTION: 1h

      # A client needs a certificate, whose common name is its user.
      ETCD_LISTEN_CLIENT_URLS: https://${ADDRESS}:2379
      ETCD_ADVERTISE_CLIENT_URLS: https://${ADDRESS}:2379
      ETCD_CERT_FILE: /run/secrets/server.pem
      ETCD_KEY_FILE: /run/secrets/server.key
      ETCD_TRUSTED_CA_FILE: /run/secrets/ca.pem
      ETCD_CLIENT_CERT_AUTH: "true"

      ETCD_INITIAL_CLUSTER: "etcd1=https://${ADDRESS_1}:2380,\
        etcd2=https://${ADDRESS_2}:2380,\
        etcd3=https://${ADDRESS_3}:2380"
      ETCD_INITIAL_CLUSTER_STATE: ${CLUSTER_STATE:-new}
      ETCD_LISTEN_PEER_URLS: https://${ADDRESS}:2380
      ETCD_INITIAL_ADVERTISE_PEER_URLS: https://${ADDRESS}:2380
      ETCD_PEER_CERT_FILE: /run/secrets/server.pem
      ETCD_PEER_KEY_FILE: /run/secrets/server.key
      ETCD_PEER_TRUSTED_CA_FILE: /run/secrets/ca.pem
      ETCD_PEER_CLIENT_CERT_AUTH: "true"
      # The same CA signs the clients' certificates, and a client must not act as a member.
      ETCD_PEER_CERT_ALLOWED_CN: server

  # The tools run only on request: docker compose run --rm etcdctl member list
  etcdctl:
    <<: *etcd
    entrypoint: [etcdctl]
    profiles: [tools]
    working_dir: /folder
    volumes: [".:/folder"]
    secrets: [ca.pem, root.pem, root.key]
    environment:
      ETCDCTL_ENDPOINTS: https://${ADDRESS}:2379
      ETCDCTL_CACERT: /run/secrets/ca.pem
      ETCDCTL_CERT: /run/secrets/root.pem
      ETCDCTL_KEY: /run/secrets/root.key
      ETCDCTL_COMMAND_TIMEOUT: 60s
  etcdutl:
    <<: *etcd
    entrypoint: [etcdutl]
    profiles: [tools]
    working_dir: /folder
    volumes: [".:/folder", "data:/var/lib/etcd"]

volumes:
  data: {}

secrets:
  ca.pem: {file: secrets/ca.pem}
  server.pem: {file: secrets/server.pem}
  server.key: {file: secrets/server.key}
  root.pem: {file: secrets/root.pem}
  root.key: {file: secrets/root.key}
