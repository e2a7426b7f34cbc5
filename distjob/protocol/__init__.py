"""The client's side of the locking protocol, written without I/O.

Theory of operation
-------------------

The store keeps one *record* for each VM, which lists the holders of its jobs and a queue of
waiters. Each request is a *ticket* that belongs to the *session* of a client. The store knows
nothing about jobs: it offers compare-and-set on records, sessions that expire, and wake-up
messages. `distjob.rules` computes the next record; this package gets it into the store.

A *sync job* is short. An *async job* is long, such as a migration, and is unrelated to asyncio. It
works in *steps* (nested sync jobs), and its *mask* lists the other sync jobs that it allows.

Every operation is a generator that yields *effects*, such as "read this record", and receives their
replies. A driver performs the effects in threads, on asyncio, or in a simulation. The code between
two yields runs atomically, so all operations of a client share one `ClientState` without locks.

Safety rests on three rules:

1. Every grant is a compare-and-set commit, which the store accepts only from a live session.
2. A holder considers its jobs lost at a local deadline, before the store can expire its session.
3. A commit whose reply is lost is *in doubt*. The client draws no conclusion about that VM until it
   has *settled* the session, after which the store rejects the commit if it has not arrived yet.

Caches, wake-up messages and local locks only save time.

Modules
-------

    effects.py        the effects, and the interface of a driver
    state/            the state that the operations share
    update.py         the compare-and-set loop, with retries and in-doubt commits
    begin.py          acquire one job
    begin_many.py     acquire jobs on several VMs, all or none
    limits.py         acquire jobs together with places in resources; adopt both
    places.py         release the places of a job, and report their loss
    bound.py          remove the places whose async jobs are gone
    shards.py         run an operation in the store of another shard
    wait.py           wait in the queue and dispatch wake-ups
    withdraw.py       remove timed-out and abandoned tickets
    lease.py          check, end and expire a held job
    async_job.py      mask, phase, progress, abort requests and detaching
    admin.py          abort, discard or evict the jobs of other clients
    status.py         read-only queries
    placement.py      read and change the hosts on which a VM runs
    history.py        write, read and expire the past jobs of each VM
    rewrite.py        the compare-and-set loop for placements and histories
    names.py          find a VM by its libvirt name
    keepalive.py      open and renew the session
    recovery.py       verify held jobs after the store may have lost writes
    housekeeping.py   the background loops for cleanup and user callbacks
    sweep.py          remove the tickets of expired sessions from all VMs
    shutdown.py       close the client
    coalesce.py       run one request for many concurrent callers
    fanout.py         run many small operations concurrently
"""
