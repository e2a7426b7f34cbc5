# One ZooKeeper for distjob, reachable from this host only. The tests use this file too.
#
#   docker compose -f deploy/zookeeper/compose.yaml up -d      then: zookeeper: {hosts: "localhost:2181"}
#   distjob init --config distjob.yaml      once, after you have written the settings
#
# The server limits a session timeout to between two ticks and maxSessionTimeout. distjob needs no
# four-letter commands; srvr is enabled for health checks.
services:
  zookeeper:
    image: ${DISTJOB_ZOOKEEPER_IMAGE:-zookeeper:3.9}
    command: ["zkServer.sh", "start-foreground"]
    logging: {driver: json-file, options: {max-size: 10m, max-file: "3"}}
    environment:
      ZOO_TICK_TIME: "${DISTJOB_ZOOKEEPER_TICK_MS:-2000}"
      ZOO_MAX_CLIENT_CNXNS: "0"
      ZOO_ADMINSERVER_ENABLED: "false"
      ZOO_4LW_COMMANDS_WHITELIST: "${DISTJOB_ZOOKEEPER_4LW:-srvr}"
      # Every renewal is logged. Without the hourly purge, old logs and snapshots fill the disk.
      ZOO_CFG_EXTRA: "maxSessionTimeout=60000 autopurge.purgeInterval=1 autopurge.snapRetainCount=3 \
        ${DISTJOB_ZOOKEEPER_CONFIG:-}"
      JVMFLAGS: "-Xmx1g ${DISTJOB_ZOOKEEPER_JVMFLAGS:-}"
    ports:
      - "127.0.0.1:${DISTJOB_ZOOKEEPER_PORT:-2181}:2181"
    volumes:
      - data:/data
      - log:/datalog

volumes:
  data: {}
  log: {}
