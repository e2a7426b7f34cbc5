# yaml-language-server: $schema=../distjob.schema.json
# distjob on a Redis Cluster. Needs pip install "distjob-vm[redis]". Every key is optional but
# cluster.hosts; docs/reference/configuration.md explains each. After a fail-over, grants pause
# for one TTL: docs/reference/backends.md.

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
  cluster:
    hosts:                            # some of the nodes: the others are found through them
      - redis1.example.org:6379
      - redis2.example.org:6379
      - redis3.example.org:6379
    # Among how many hash slots VMs are spread. The first controller writes it into the namespace;
    # all others must say the same. A session is renewed once for each shard that it has jobs in.
    shards: 8
  user: distjob                       # what it needs is in cluster.users.acl
  password: "${REDIS_PASSWORD}"       # or password_file: /run/secrets/distjob-redis
  tls: true
  timeout: 2                          # seconds for a connection, and for each answer
  # Left out: the system's certificate authorities, no own certificate.
  # ca_file: /etc/distjob/tls/ca.pem
  # cert_file: /etc/distjob/tls/client.pem
  # key_file: /etc/distjob/tls/client.key
