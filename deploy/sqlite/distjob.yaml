# yaml-language-server: $schema=../distjob.schema.json
# distjob on one SQLite file, for the controllers of one host. Only the path is required. The
# values are the defaults unless noted. "distjob config schema" explains each.

# Controllers in the same namespace share jobs. Different namespaces are independent.
namespace: prod                       # the default is "default"

# Refuses any other store, and one that has lost its data. `distjob init` prints the value.
# store_id: ${DISTJOB_STORE_ID}

# The name of this controller, shown with its pid in status and errors. Default: the host name.
# controller: ctl-a

job:
  wait: 30                            # seconds that begin waits for a job
  max_queued: 0                       # maximum held and queued jobs per VM; 0: no limit

session:
  ttl: 10                             # seconds until a dead controller's jobs are released

backend: sqlite

sqlite:
  # On a local disk, and the same for all controllers. The file is created, its directory is not.
  path: /var/lib/distjob/jobs.db
  busy_timeout: 5                     # seconds to wait while another process writes
