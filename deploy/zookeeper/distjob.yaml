# yaml-language-server: $schema=../distjob.schema.json
# distjob on one ZooKeeper server, 3.5 or later: for evaluation, or if a single point of failure is
# acceptable. Needs the extra "zookeeper". Every key is optional;
# "distjob config schema" explains each. compose.yaml starts such a server.

# Controllers in one namespace share jobs. Namespaces are isolated from each other.
namespace: prod

# Run `distjob init` once to create the namespace. Set its output here to reject any other store.
# store_id: ${DISTJOB_STORE_ID}

# The name shown with the pid for this controller's jobs and requests. Default: the host name.
# controller: ctl-a

job:
  wait: 30                            # seconds that a begin waits for its job
  max_queued: 0                       # limit on held and queued jobs per VM; 0: no limit

session:
  ttl: 10                             # seconds; limited by the servers' maxSessionTimeout

backend: zookeeper

zookeeper:
  hosts: localhost:2181
  timeout: 2                          # connection and request timeout in seconds
