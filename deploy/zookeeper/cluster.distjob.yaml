# yaml-language-server: $schema=../distjob.schema.json
# distjob on a ZooKeeper ensemble, 3.5 or later: no acknowledged job is lost while most servers live.
# Needs pip install "distjob-vm[zookeeper]". Every key is optional;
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
  ttl: 10                             # seconds; limited by the servers' maxSessionTimeout

backend: zookeeper

zookeeper:
  # All servers, and after a slash the chroot, if other programs use the ensemble, too.
  hosts: "zk1.example.org:2281,zk2.example.org:2281,zk3.example.org:2281/vms"
  timeout: 2                          # seconds for a connection, and for each answer
  # Only this user may then see and change the nodes: the same one for all controllers.
  user: distjob
  password: "${ZOOKEEPER_PASSWORD}"   # or password_file: /run/secrets/distjob-zookeeper
  auth: digest                        # or sasl (DIGEST-MD5), if the servers know the user
  tls: true                           # the ports above are then the servers' secureClientPort
  # Left out: the system's certificate authorities, no own certificate.
  # ca_file: /etc/distjob/tls/ca.pem
  # cert_file: /etc/distjob/tls/client.pem
  # key_file: /etc/distjob/tls/client.key
