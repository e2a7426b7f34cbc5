# One Redis for distjob, reachable from this host only. The tests use this file too.
#
#   docker compose -f deploy/redis/compose.yaml up -d      then: redis: {url: "redis://localhost:6379/0"}
#   distjob init --config distjob.yaml      once, after you have written the settings
#
# It needs no password. To serve other hosts, use the files in production/ instead.
# Redis syncs each begin and end to disk before it replies. `appendfsync everysec` is faster, but a
# crash can then lose the jobs and holds of the last two seconds. The policy is noeviction, because
# Redis must never evict the keys of held jobs.
services:
  redis:
    image: ${DISTJOB_REDIS_IMAGE:-redis:8.12}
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
