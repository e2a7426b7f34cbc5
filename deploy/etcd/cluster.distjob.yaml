# yaml-language-server: $schema=../distjob.schema.json
# distjob on an etcd cluster, 3.4 or later. No granted job is lost while a majority is up.
# Needs the extra "etcd". Every key is optional;
# "distjob config schema" explains each.

# Controllers in one namespace share jobs. Namespaces are isolated from each other.
namespace: prod

# Refuses any other store. To create the namespace and get the value, run `distjob init` once
# with this key commented out. Then write its output here, or into the variable.
store_id: ${DISTJOB_STORE_ID}

# The name shown with the pid for this controller's jobs and requests. Default: the host name.
# controller: ctl-a

job:
  wait: 30                            # seconds that a begin waits for its job
  max_queued: 0                       # limit on held and queued jobs per VM; 0: no limit

session:
  ttl: 10                             # whole seconds until a dead controller's jobs are released

backend: etcd

etcd:
  endpoints:                          # list all members, for failover
    - https://etcd1.example.org:2379
    - https://etcd2.example.org:2379
    - https://etcd3.example.org:2379
  timeout: 2                          # request timeout in seconds, including failover
  # The user's role needs readwrite on the prefix "distjob/prod/".
  user: distjob
  password: "${ETCD_PASSWORD}"        # or password_file: /run/secrets/distjob-etcd
  # TLS, for https:// endpoints. Default: the system's CAs and no client certificate.
  # ca_file: /etc/distjob/tls/ca.pem
  # cert_file: /etc/distjob/tls/client.pem
  # key_file: /etc/distjob/tls/client.key
  # server_name: etcd.example.org     # name in the server certificates, if not the host name
