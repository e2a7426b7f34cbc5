# yaml-language-server: $schema=../distjob.schema.json
# distjob on an etcd cluster, 3.4 or later: no acknowledged job is lost while most members live.
# Needs pip install "distjob-vm[etcd]". Every key is optional;
# docs/reference/configuration.md explains each.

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
  ttl: 10                             # whole seconds for etcd; until the jobs of a controller that died are free

backend: etcd

etcd:
  endpoints:                          # all members: one that is down or cut off is left for the next
    - https://etcd1.example.org:2379
    - https://etcd2.example.org:2379
    - https://etcd3.example.org:2379
  timeout: 2                          # seconds for an answer, all members together
  # Its role needs readwrite on the prefix "distjob/prod/".
  user: distjob
  password: "${ETCD_PASSWORD}"        # or password_file: /run/secrets/distjob-etcd
  # TLS, with https:// above. Left out: the authorities that gRPC knows, no own certificate.
  # ca_file: /etc/distjob/tls/ca.pem
  # cert_file: /etc/distjob/tls/client.pem
  # key_file: /etc/distjob/tls/client.key
  # server_name: etcd.example.org     # in the servers' certificates, where it is not the host's
