# yaml-language-server: $schema=../distjob.schema.json
# distjob on a ZooKeeper ensemble, 3.5 or later. No granted job is lost while a majority is up.
# Needs the extra "zookeeper". Every key is optional;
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
  ttl: 10                             # seconds; limited by the servers' maxSessionTimeout

backend: zookeeper

zookeeper:
  # All servers. If other programs share the ensemble, add a chroot after a slash.
  hosts: "zk1.example.org:2281,zk2.example.org:2281,zk3.example.org:2281/vms"
  timeout: 2                          # connection and request timeout in seconds
  # Only this user can then read and change the nodes. All controllers must use the same user.
  user: distjob
  password: "${ZOOKEEPER_PASSWORD}"   # or password_file: /run/secrets/distjob-zookeeper
  auth: digest                        # or sasl (DIGEST-MD5), if the servers know the user
  tls: true                           # the ports above are then the servers' secureClientPort
  # By default, the system's CAs are trusted and no client certificate is sent.
  # ca_file: /etc/distjob/tls/ca.pem
  # cert_file: /etc/distjob/tls/client.pem
  # key_file: /etc/distjob/tls/client.key
