# yaml-language-server: $schema=../distjob.schema.json
# distjob on one ZooKeeper server, 3.5 or later: for trying it out, or where its host is as reliable
# as the rest. Needs pip install "distjob-vm[zookeeper]". Every key is optional;
# docs/reference/configuration.md explains each. compose.yaml starts such a server.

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
  hosts: localhost:2181
  timeout: 2                          # seconds for a connection, and for each answer
