# One etcd for distjob, reachable from this host only. The tests use this file too.
#
#   docker compose -f deploy/etcd/compose.yaml up -d      then: etcd: {endpoints: ["localhost:2379"]}
#   distjob init --config distjob.yaml      once, after you have written the settings
#
# Expose it to other hosts only with TLS (--cert-file, --key-file, --client-cert-auth). Revisions
# are compacted after an hour; distjob does not need older ones.
services:
  etcd:
    image: ${DISTJOB_ETCD_IMAGE:-gcr.io/etcd-development/etcd:v3.6.18}
    command:
      - etcd
      - --data-dir=/var/lib/etcd
      - --listen-client-urls=http://0.0.0.0:2379
      - --advertise-client-urls=http://localhost:2379
      - --heartbeat-interval=${DISTJOB_ETCD_HEARTBEAT_MS:-100}
      - --election-timeout=${DISTJOB_ETCD_ELECTION_MS:-1000}
      - --auto-compaction-mode=periodic
      - --auto-compaction-retention=1h
      # Only the tests set this to true, because a power cut would then lose writes.
      - --unsafe-no-fsync=${DISTJOB_ETCD_UNSAFE_NO_FSYNC:-false}
    ports:
      - "127.0.0.1:${DISTJOB_ETCD_PORT:-2379}:2379"
    volumes:
      - data:/var/lib/etcd

volumes:
  data: {}
