# yaml-language-server: $schema=../distjob.schema.json
# distjob on a Redis or Valkey server, 6.2 or later: for controllers on several hosts. Needs
# the extra "redis". Every key is optional; "distjob config schema" explains
# each.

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
  # REDIS_PASSWORD comes from the environment; percent-encode special characters in it. It
  # is never shown. Or keep the whole URL in a file: url_file: /run/secrets/distjob-redis-url
  url: "rediss://distjob:${REDIS_PASSWORD}@redis1.example.org:6380/0"
  timeout: 2                          # seconds to wait for a connection or a reply
  failover_pause: true                # after a restart or failover, grant nothing for one TTL
  # TLS, for rediss:// only. Default: the system's CAs, and no client certificate.
  # ca_file: /etc/distjob/tls/ca.pem
  # cert_file: /etc/distjob/tls/client.pem
  # key_file: /etc/distjob/tls/client.key
  # server_name: redis.example.org    # name in the server certificates, if not the host name
