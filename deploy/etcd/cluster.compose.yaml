# Three etcd nodes on one host, for trying out failover. The tests use this file too.
#
#   docker compose -f deploy/etcd/cluster.compose.yaml up -d
#   distjob init --config distjob.yaml      once, after you have written the settings
#
# Then, on Linux, where the host can reach containers by their addresses, use:
#
#   etcd: {endpoints: ["198.18.231.11:2379", "198.18.231.12:2379", "198.18.231.13:2379"]}
#
# In production, run each node on its own host, with TLS. The addresses are in a range reserved for
# tests. To use another range, set DISTJOB_ETCD_NET to its first three octets.
x-node: &node
  image: ${DISTJOB_ETCD_IMAGE:-gcr.io/etcd-development/etcd:v3.6.18}
  environment: &cluster
    ETCD_DATA_DIR: /var/lib/etcd
    ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
    ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
    ETCD_INITIAL_CLUSTER: "etcd1=http://${DISTJOB_ETCD_NET:-198.18.231}.11:2380,\
      etcd2=http://${DISTJOB_ETCD_NET:-198.18.231}.12:2380,\
      etcd3=http://${DISTJOB_ETCD_NET:-198.18.231}.13:2380"
    ETCD_INITIAL_CLUSTER_STATE: new
    ETCD_HEARTBEAT_INTERVAL: "${DISTJOB_ETCD_HEARTBEAT_MS:-100}"
    ETCD_ELECTION_TIMEOUT: "${DISTJOB_ETCD_ELECTION_MS:-1000}"
    ETCD_AUTO_COMPACTION_MODE: periodic
    ETCD_AUTO_COMPACTION_RETENTION: 1h
    # Only the tests set this to true, because a power cut would then lose writes.
    ETCD_UNSAFE_NO_FSYNC: "${DISTJOB_ETCD_UNSAFE_NO_FSYNC:-false}"
  command: ["etcd"]

services:
  etcd1:
    <<: *node
    environment:
      <<: *cluster
      ETCD_NAME: etcd1
      ETCD_ADVERTISE_CLIENT_URLS: http://${DISTJOB_ETCD_NET:-198.18.231}.11:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://${DISTJOB_ETCD_NET:-198.18.231}.11:2380
    networks:
      default: {ipv4_address: "${DISTJOB_ETCD_NET:-198.18.231}.11"}
    volumes: ["data1:/var/lib/etcd"]
  etcd2:
    <<: *node
    environment:
      <<: *cluster
      ETCD_NAME: etcd2
      ETCD_ADVERTISE_CLIENT_URLS: http://${DISTJOB_ETCD_NET:-198.18.231}.12:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://${DISTJOB_ETCD_NET:-198.18.231}.12:2380
    networks:
      default: {ipv4_address: "${DISTJOB_ETCD_NET:-198.18.231}.12"}
    volumes: ["data2:/var/lib/etcd"]
  etcd3:
    <<: *node
    environment:
      <<: *cluster
      ETCD_NAME: etcd3
      ETCD_ADVERTISE_CLIENT_URLS: http://${DISTJOB_ETCD_NET:-198.18.231}.13:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://${DISTJOB_ETCD_NET:-198.18.231}.13:2380
    networks:
      default: {ipv4_address: "${DISTJOB_ETCD_NET:-198.18.231}.13"}
    volumes: ["data3:/var/lib/etcd"]

networks:
  default:
    ipam:
      config:
        - subnet: ${DISTJOB_ETCD_NET:-198.18.231}.0/24

volumes:
  data1: {}
  data2: {}
  data3: {}
