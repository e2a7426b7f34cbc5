# yaml-language-server: $schema=../distjob.schema.json
# distjob on a Redis Cluster. Needs the extra "redis". Every key is optional except
# cluster.hosts; "distjob config schema" explains each. After a failover, grants pause
# for one TTL: docs/reference/stores/redis.md.

# Controllers in the same namespace share jobs. Namespaces are independent of each other.
namespace: prod

# Refuses any other store. To create the namespace and get the value, run `distjob init` once
# with this key commented out. Then write its output here, or into the variable.
store_id: ${DISTJOB_STORE_ID}

# The name shown next to the pid for holders and waiters. Default: the host name.
# controller: ctl-a

job:
  wait: 30                            # seconds that a begin waits for its job
  max_queued: 0                       # limit on holders plus waiters per VM; 0: no limit

session:
  ttl: 10                             # seconds until the jobs of a dead controller are released

backend: redis

redis:
  cluster:
    hosts:                            # some of the nodes; the others are discovered
      - redis1.example.org:6379
      - redis2.example.org:6379
      - redis3.example.org:6379
    # The number of hash slots over which VMs are spread. The first controller stores it, and all
    # others must use the same value. A client renews one session for each shard that it uses.
    shards: 8
  user: distjob                       # permissions: see cluster.users.acl
  password: "${REDIS_PASSWORD}"       # or password_file: /run/secrets/distjob-redis
  tls: true
  timeout: 2                          # seconds to wait for a connection or a reply
  # Without these, TLS uses the system's CAs and no client certificate.
  # ca_file: /etc/distjob/tls/ca.pem
  # cert_file: /etc/distjob/tls/client.pem
  # key_file: /etc/distjob/tls/client.key
  # server_name: redis.example.org    # name in the server certificates, if not the host name
