# One server of a ZooKeeper ensemble on three machines. deploy/prepare.sh adds .env and the secrets.
services:
  zookeeper:
    image: ${DISTJOB_ZOOKEEPER_IMAGE:-zookeeper:3.9}
    entrypoint: [env]                   # start.sh replaces the image's entry point
    command: [sh, /start.sh]
    restart: unless-stopped
    network_mode: host
    logging: {driver: json-file, options: {max-size: 10m, max-file: "3"}}
    environment:
      SERVER_ID: ${SERVER_ID:?}
      ADDRESS: ${ADDRESS:?}
      ADDRESS_1: ${ADDRESS_1:?}
      ADDRESS_2: ${ADDRESS_2:?}
      ADDRESS_3: ${ADDRESS_3:?}
      JMXDISABLE: "true"                # JMX would open a port on every address
      SERVER_JVMFLAGS: -Xmx1g -XX:+ExitOnOutOfMemoryError
    secrets: [ca.pem, server.pem, server.key, root.pem, root.key]
    volumes:
      - ./zoo.cfg:/zoo.cfg:ro
      - ./start.sh:/start.sh:ro
      - ./admin.sh:/admin.sh:ro
      - data:/data
      - log:/datalog                    # best on a disk of its own

secrets:
  ca.pem: {file: secrets/ca.pem}
  server.pem: {file: secrets/server.pem}
  server.key: {file: secrets/server.key}
  root.pem: {file: secrets/root.pem}
  root.key: {file: secrets/root.key}

volumes:
  data: {}
  log: {}
