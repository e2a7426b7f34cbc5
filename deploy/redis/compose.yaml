# One Redis for distjob, reachable from this host only. The tests start it, too.
#
#   docker compose -f deploy/redis/compose.yaml up -d      then: redis: {url: "redis://localhost:6379/0"}
#
# For other hosts, publish the TLS port and give the controllers a user: see users.acl. Each begin
# and end is on disk before it is answered: with `appendfsync everysec`, which is quicker, a crash can
# lose the jobs and holds of the last two seconds. Held jobs must never be evicted, hence
# noeviction.
services:
  redis:
    image: ${DISTJOB_REDIS_IMAGE:-redis:7}
    working_dir: /data
    command:
      - redis-server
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
    ports:
      - "127.0.0.1:${DISTJOB_REDIS_PORT:-6379}:6379"
      - "127.0.0.1:${DISTJOB_REDIS_TLS_PORT:-6380}:6380"
    volumes:
      - data:/data

volumes:
  data: {}
