# yaml-language-server: $schema=../distjob.schema.json
# distjob on a Redis primary with replicas, watched by sentinels: another server takes over when the
# primary dies. Needs pip install "distjob-vm[redis]". Every key is optional but sentinel.hosts;
# docs/reference/configuration.md explains each. After a fail-over, grants pause for one TTL:
# docs/reference/backends.md.

# Controllers of one namespace share jobs; two namespaces know nothing of each other.
namespace: prod

# Refuses any other store, and one that has lost its data. `distjob init` prints the value.
# store_id: ${DISTJOB_STORE_ID}

# Shown to people beside the pid, wherever a job is held or waited for. Left out: the host's name.
# controller: ctl-a

job:
  wait: 30                            # seconds that a begin waits for its job
  max_queued: 0                       # held and waited for, per VM; more are refused. 0: no limit

session:
  ttl: 10                             # seconds until the jobs of a controller that died are free

backend: redis

redis:
  sentinel:
    hosts:                            # all of them: most must agree on who is the primary
      - sentinel1.example.org:26379
      - sentinel2.example.org:26379
      - sentinel3.example.org:26379
    name: distjob                     # as in `sentinel monitor distjob ...`
    # user: distjob                   # at the sentinels, if they ask for one
    # password: "${SENTINEL_PASSWORD}"
  user: distjob                       # at the servers; what it needs is in users.acl
  password: "${REDIS_PASSWORD}"       # or password_file: /run/secrets/distjob-redis
  db: 0
  tls: true                           # to servers and sentinels
  timeout: 2                          # seconds for a connection, and for each answer
  # Left out: the system's certificate authorities, no own certificate.
  # ca_file: /etc/distjob/tls/ca.pem
  # cert_file: /etc/distjob/tls/client.pem
  # key_file: /etc/distjob/tls/client.key
