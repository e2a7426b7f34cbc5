"""The locking rules, as pure functions on immutable records.

Nothing in this package does I/O, reads a clock, or uses threads or random numbers.

    jobs.py, ticket.py   job types; tickets and holders
    queue.py             `Record`: what every record with a queue can do
    record.py            `JobRecord`: which request for a VM is granted, and which one waits
    async_job.py         what the owner of an async job may change; adoption
    eviction.py          remove tickets by force, or in a cleanup
    wakeups.py           which sessions a waiter watches, and which a commit wakes
    codec.py             the stored format, with packed.py (the queue) and tail.py (log entries)
    keys.py, vm.py       `Key` and `RecordKind`; the kind `VM`
"""
