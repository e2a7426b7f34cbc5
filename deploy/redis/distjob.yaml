# yaml-language-server: $schema=../distjob.schema.json
# distjob on a Redis or Valkey server, 6.2 or later: for controllers on several hosts. Needs
# pip install "distjob-vm[redis]". Every key is optional; docs/reference/configuration.md explains
# each.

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
  # REDIS_PASSWORD comes from the environment, percent-encoded if it holds special characters; it
  # is never shown. Or keep the whole URL in a file: url_file: /run/secrets/distjob-redis-url
  url: "rediss://distjob:${REDIS_PASSWORD}@redis1.example.org:6380/0"
  timeout: 2                          # seconds for a connection, and for each answer
  failover_pause: true                # after a restart or fail-over, grant nothing for one TTL
  # TLS, for rediss:// only. Left out: the system's certificate authorities, no own certificate.
  # ca_file: /etc/distjob/tls/ca.pem
  # cert_file: /etc/distjob/tls/client.pem
  # key_file: /etc/distjob/tls/client.key
