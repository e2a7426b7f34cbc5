# A Redis Cluster on one host, for trying out failovers: three primaries with one replica each.
# The tests use this file too.
#
#   docker compose -f deploy/redis/cluster.compose.yaml up -d
#   distjob init --config distjob.yaml      once, after you have written the settings
#
# On Linux, where the host can reach container addresses, the nodes are at 198.18.237.11 to .16,
# port 6379. That range is reserved for tests; set DISTJOB_REDIS_NET to three octets to use another.
# In production, run each node on its own host. cluster-require-full-coverage is off, so the other
# shards keep working while one is down.
#
# The nodes have no password and no TLS, so the command switches off two protections of Redis. Any
# host that reaches a node can take over the cluster. In production, remove both protected-mode
# options, and set passwords and tls-cluster instead.
# For a server without the option cluster-bus-port-protected-mode, such as Redis 7.0 or Valkey, set
# DISTJOB_REDIS_BUS_OPTION=protected-mode.
x-node: &node
  image: ${DISTJOB_REDIS_IMAGE:-redis:8.12}
  working_dir: /data
  command:
    - redis-server
    - --cluster-enabled
    - "yes"
    - --cluster-node-timeout
    - "${DISTJOB_REDIS_NODE_TIMEOUT_MS:-5000}"
    - --cluster-require-full-coverage
    - "no"
    - --appendonly
    - "yes"
    - --appendfsync
    - "${DISTJOB_REDIS_FSYNC:-always}"
    - --save
    - ""
    - --maxmemory-policy
    - noeviction
    - --protected-mode
    - "no"
    - --${DISTJOB_REDIS_BUS_OPTION:-cluster-bus-port-protected-mode}
    - "no"
    - --repl-diskless-sync-delay
    - "0"
    - --repl-timeout
    - "10"
    - --repl-ping-replica-period
    - "2"

services:
  node1:
    <<: *node
    networks:
      default: {ipv4_address: "${DISTJOB_REDIS_NET:-198.18.237}.11"}
    volumes: ["data1:/data"]
  node2:
    <<: *node
    networks:
      default: {ipv4_address: "${DISTJOB_REDIS_NET:-198.18.237}.12"}
    volumes: ["data2:/data"]
  node3:
    <<: *node
    networks:
      default: {ipv4_address: "${DISTJOB_REDIS_NET:-198.18.237}.13"}
    volumes: ["data3:/data"]
  node4:
    <<: *node
    networks:
      default: {ipv4_address: "${DISTJOB_REDIS_NET:-198.18.237}.14"}
    volumes: ["data4:/data"]
  node5:
    <<: *node
    networks:
      default: {ipv4_address: "${DISTJOB_REDIS_NET:-198.18.237}.15"}
    volumes: ["data5:/data"]
  node6:
    <<: *node
    networks:
      default: {ipv4_address: "${DISTJOB_REDIS_NET:-198.18.237}.16"}
    volumes: ["data6:/data"]
  create:  # joins the nodes into a cluster if necessary, then exits
    image: ${DISTJOB_REDIS_IMAGE:-redis:8.12}
    depends_on: [node1, node2, node3, node4, node5, node6]
    environment:
      NET: ${DISTJOB_REDIS_NET:-198.18.237}
    command:
      - sh
      - -c
      - |
        nodes=""
        for i in 11 12 13 14 15 16; do
          until redis-cli -h $$NET.$$i ping | grep -q PONG; do sleep 0.1; done
          nodes="$$nodes $$NET.$$i:6379"
        done
        [ "$$(redis-cli -h $$NET.11 cluster nodes | wc -l)" -gt 1 ] ||
          redis-cli --cluster create $$nodes --cluster-replicas 1 --cluster-yes

networks:
  default:
    ipam:
      config:
        - subnet: ${DISTJOB_REDIS_NET:-198.18.237}.0/24

volumes:
  data1: {}
  data2: {}
  data3: {}
  data4: {}
  data5: {}
  data6: {}
