"""Limits and shared locks: resources that several clients can hold at once.

A *resource* is a name with a limit on its holders. Each holder has a *permit*. A resource's record
goes through the same protocol as a VM's, which knows nothing of this package.

    rules.py          the record of a resource, as pure functions
    binding.py        the link from an async job to its permits
    kind.py           the stored format and the messages; `RESOURCE`
    announcements.py  find and call off a waiting request by its VM
    deadlock.py       detect calls that wait for each other's permits
    status.py         read-only queries
    stale.py          remove the permits whose async jobs are gone
    permit_set.py     the permits of a job: their loss and their release
    protocol.py       request a permit; begin or adopt jobs with permits, or add permits
    arguments.py      validate the arguments of client calls
"""
