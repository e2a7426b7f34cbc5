# yaml-language-server: $schema=../distjob.schema.json
# distjob on one SQLite file: for the controllers of one host. Every key is optional; what stands
# here is the default, unless it says otherwise. docs/reference/configuration.md explains each.

# Controllers of one namespace share jobs; two namespaces know nothing of each other.
namespace: prod                       # not the default, which is "default"

# Refuses any other store, and one that has lost its data. `distjob init` prints the value.
# store_id: ${DISTJOB_STORE_ID}

# Shown to people beside the pid, wherever a job is held or waited for. Left out: the host's name.
# controller: ctl-a

job:
  wait: 30                            # seconds that a begin waits for its job
  max_queued: 0                       # held and waited for, per VM; more are refused. 0: no limit

session:
  ttl: 10                             # seconds until the jobs of a controller that died are free

backend: sqlite

sqlite:
  # Made if it is missing; its folder is not. A local disk, and the same file for all controllers.
  # Left out: this one for root, another for each other user, see docs/reference/configuration.md.
  path: /var/lib/distjob/jobs.db
  busy_timeout: 5                     # seconds to wait while another process writes
