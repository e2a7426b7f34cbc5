# The servers of distjob's pytest plugin. They are for tests only: their data is discarded.
#
# Docker chooses the ports. The servers use its default network, because it has addresses for only
# about 30 others, and each xdist worker starts its own servers.
services:
  redis:
    image: ${DISTJOB_REDIS_IMAGE:-redis:8.12}
    command: [redis-server, --appendonly, "yes", --save, "", --protected-mode, "no"]
    network_mode: bridge
    ports: ["127.0.0.1::6379"]

  etcd:
    image: ${DISTJOB_ETCD_IMAGE:-gcr.io/etcd-development/etcd:v3.6.18}
    command:
      - etcd
      - --data-dir=/var/lib/etcd
      - --listen-client-urls=http://0.0.0.0:2379
      - --advertise-client-urls=http://localhost:2379
    network_mode: bridge
    ports: ["127.0.0.1::2379"]

  zookeeper:
    image: ${DISTJOB_ZOOKEEPER_IMAGE:-zookeeper:3.9}
    command: [zkServer.sh, start-foreground]
    environment:
      ZOO_TICK_TIME: "250"  # a session lasts at least two ticks, and tests may want a short TTL
      ZOO_MAX_CLIENT_CNXNS: "0"
      ZOO_ADMINSERVER_ENABLED: "false"
      ZOO_CFG_EXTRA: maxSessionTimeout=3600000
      JVMFLAGS: -Xmx1g
    network_mode: bridge
    ports: ["127.0.0.1::2181"]
