# Three ZooKeeper nodes on one host, for trying out failover. The tests use this file too.
#
#   docker compose -f deploy/zookeeper/cluster.compose.yaml up -d
#   distjob init --config distjob.yaml      once, after you have written the settings
#
# Then, on Linux, where the host can reach containers by their addresses, use:
#
#   zookeeper: {hosts: "198.18.233.11:2181,198.18.233.12:2181,198.18.233.13:2181"}
#
# In production, run each node on its own host. The addresses are in a range reserved for tests. To
# use another range, set DISTJOB_ZOOKEEPER_NET to its first three octets. The limits are in ticks.
x-node: &node
  image: ${DISTJOB_ZOOKEEPER_IMAGE:-zookeeper:3.9}
  command: ["zkServer.sh", "start-foreground"]
  logging: {driver: json-file, options: {max-size: 10m, max-file: "3"}}
  environment: &cluster
    ZOO_TICK_TIME: "${DISTJOB_ZOOKEEPER_TICK_MS:-500}"
    ZOO_INIT_LIMIT: "${DISTJOB_ZOOKEEPER_INIT_LIMIT:-20}"
    # Followers wait this long for a silent leader. More than 2 s can cost every lease of 10 s.
    ZOO_SYNC_LIMIT: "${DISTJOB_ZOOKEEPER_SYNC_LIMIT:-4}"
    ZOO_MAX_CLIENT_CNXNS: "0"
    ZOO_ADMINSERVER_ENABLED: "false"
    ZOO_STANDALONE_ENABLED: "false"
    ZOO_4LW_COMMANDS_WHITELIST: "${DISTJOB_ZOOKEEPER_4LW:-srvr,conf}"
    # Every renewal is logged. Without the hourly purge, old logs and snapshots fill the disk.
    ZOO_CFG_EXTRA: "maxSessionTimeout=60000 autopurge.purgeInterval=1 autopurge.snapRetainCount=3 \
      ${DISTJOB_ZOOKEEPER_CONFIG:-}"
    ZOO_SERVERS: "server.1=${DISTJOB_ZOOKEEPER_NET:-198.18.233}.11:2888:3888;2181 \
      server.2=${DISTJOB_ZOOKEEPER_NET:-198.18.233}.12:2888:3888;2181 \
      server.3=${DISTJOB_ZOOKEEPER_NET:-198.18.233}.13:2888:3888;2181"
    JVMFLAGS: "-Xmx1g ${DISTJOB_ZOOKEEPER_JVMFLAGS:-}"

services:
  zookeeper1:
    <<: *node
    environment: {<<: *cluster, ZOO_MY_ID: "1"}
    networks:
      default: {ipv4_address: "${DISTJOB_ZOOKEEPER_NET:-198.18.233}.11"}
    volumes: ["data1:/data", "log1:/datalog"]
  zookeeper2:
    <<: *node
    environment: {<<: *cluster, ZOO_MY_ID: "2"}
    networks:
      default: {ipv4_address: "${DISTJOB_ZOOKEEPER_NET:-198.18.233}.12"}
    volumes: ["data2:/data", "log2:/datalog"]
  zookeeper3:
    <<: *node
    environment: {<<: *cluster, ZOO_MY_ID: "3"}
    networks:
      default: {ipv4_address: "${DISTJOB_ZOOKEEPER_NET:-198.18.233}.13"}
    volumes: ["data3:/data", "log3:/datalog"]

networks:
  default:
    ipam:
      config:
        - subnet: ${DISTJOB_ZOOKEEPER_NET:-198.18.233}.0/24

volumes:
  data1: {}
  data2: {}
  data3: {}
  log1: {}
  log2: {}
  log3: {}
