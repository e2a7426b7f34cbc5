"""The data that optional parts store in a VM's record. A review of the lock can skip this package.

Workers, reservations and the libvirt wrapper keep their state in the extension data (``more``) of
an async job. This package encodes that state, and ownerless.py says what it means for the lock.

The package is part of the rules because every client must maintain the data, even one that uses
none of these parts. For example, the client that removes a dead session must store when a reserved
job has lost its owner.

    operations.py    the state of accepted and of reserved jobs
    ticket_ids.py    how the ids of accepted and of reserved jobs differ from those of requests
    work_labels.py   the labels that describe the work of a libvirt call
    twin_labels.py   the labels that join the jobs on a guest's name and on its UUID
    texts.py         how messages describe accepted and reserved jobs

An import contract in pyproject.toml lists the modules of the core that may use this package.
"""
