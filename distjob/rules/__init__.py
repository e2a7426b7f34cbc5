"""The locking rules, as pure functions on immutable records.

Nothing in this package does I/O, reads a clock, or uses threads or random numbers.

These files decide who holds a job. Read them in this order:

    jobs.py, ticket.py   job types and masks; tickets and holders
    record.py            `JobRecord`: which request for a VM is granted, and which one waits
    queue.py             `Record`, its base class: request, end, and the end of a session
    async_job.py         what the owner of an async job may change; abort and adoption
    ownerless.py         an async job without an owner; manual holds
    eviction.py          remove tickets by force, or in a cleanup
    fence.py             the tokens with which a resource rejects a former holder

These files store a record, and notify its waiters:

    codec.py             the stored format, with packed.py (the queue) and tail.py (log entries)
    keys.py, vm.py       `Key` and `RecordKind`; the kind `VM`
    shards.py            which store has a VM's record
    wakeups.py           which sessions a waiter watches, and which a commit wakes

The other files describe jobs, or serve the optional parts. A review of the lock can skip them:

    status.py            the public descriptions of holders and waiters
    messages.py          the texts of errors, with delays.py (where a waiter's time went)
    job_names.py         the job types as callers write them, and the errors for wrong ones
    labels.py            the encoding of a job's labels
    optional_formats/    the data that workers, reservations and the libvirt wrapper store in a job
"""
