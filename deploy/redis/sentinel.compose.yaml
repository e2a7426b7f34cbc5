# A Redis primary, its replica and three Sentinels on one host, for trying out failovers.
# The tests use this file too.
#
#   docker compose -f deploy/redis/sentinel.compose.yaml up -d
#   distjob init --config distjob.yaml      once, after you have written the settings
#
# On Linux, where the host can reach container addresses, the Sentinels are at 198.18.235.21, .22
# and .23, port 26379, and the primary's name is "distjob". That range is reserved for tests; set
# DISTJOB_REDIS_NET to three octets to use another. For production, use the files in production/.
# Sentinel records the current primary in the configuration files, so they are created once and
# kept on the volumes.
x-redis: &redis
  image: ${DISTJOB_REDIS_IMAGE:-redis:8.12}
  command:
    - sh
    - -c
    - |
      [ -e /data/redis.conf ] || cat >/data/redis.conf <<END
      dir /data
      appendonly yes
      appendfsync ${DISTJOB_REDIS_FSYNC:-always}
      save ""
      maxmemory-policy noeviction
      protected-mode no
      repl-diskless-sync-delay 0
      repl-timeout 10
      repl-ping-replica-period 2
      $$ROLE
      END
      exec redis-server /data/redis.conf

x-sentinel: &sentinel
  image: ${DISTJOB_REDIS_IMAGE:-redis:8.12}
  depends_on: [primary, replica]
  command:
    - sh
    - -c
    - |
      [ -e /data/sentinel.conf ] || cat >/data/sentinel.conf <<END
      dir /data
      protected-mode no
      sentinel monitor distjob ${DISTJOB_REDIS_NET:-198.18.235}.11 6379 2
      sentinel down-after-milliseconds distjob ${DISTJOB_REDIS_DOWN_AFTER_MS:-5000}
      sentinel failover-timeout distjob ${DISTJOB_REDIS_FAILOVER_MS:-60000}
      END
      exec redis-server /data/sentinel.conf --sentinel

services:
  primary:
    <<: *redis
    environment: {ROLE: ""}
    networks:
      default: {ipv4_address: "${DISTJOB_REDIS_NET:-198.18.235}.11"}
    volumes: ["primary:/data"]
  replica:
    <<: *redis
    environment: {ROLE: "replicaof ${DISTJOB_REDIS_NET:-198.18.235}.11 6379"}
    networks:
      default: {ipv4_address: "${DISTJOB_REDIS_NET:-198.18.235}.12"}
    volumes: ["replica:/data"]
  sentinel1:
    <<: *sentinel
    networks:
      default: {ipv4_address: "${DISTJOB_REDIS_NET:-198.18.235}.21"}
    volumes: ["sentinel1:/data"]
  sentinel2:
    <<: *sentinel
    networks:
      default: {ipv4_address: "${DISTJOB_REDIS_NET:-198.18.235}.22"}
    volumes: ["sentinel2:/data"]
  sentinel3:
    <<: *sentinel
    networks:
      default: {ipv4_address: "${DISTJOB_REDIS_NET:-198.18.235}.23"}
    volumes: ["sentinel3:/data"]

networks:
  default:
    ipam:
      config:
        - subnet: ${DISTJOB_REDIS_NET:-198.18.235}.0/24

volumes:
  primary: {}
  replica: {}
  sentinel1: {}
  sentinel2: {}
  sentinel3: {}
