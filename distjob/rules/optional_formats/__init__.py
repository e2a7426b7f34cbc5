"""The data that optional parts store in a VM's record. A review of the lock can skip this package.

Workers, reservations and the libvirt wrapper keep their state in the extension data (``more``) of
an async job. No rule that grants a job reads it. It is still part of the rules, because every
client must maintain it, even one that uses none of these parts: the client that removes a dead
session, for example, must store when a reserved job has lost its owner.

    operations.py    the state of accepted and of reserved jobs
    ticket_ids.py    how the ids of accepted and of reserved jobs differ from those of requests
    work_labels.py   the labels that describe the work of a libvirt call
    texts.py         how messages describe accepted and reserved jobs

An import contract in pyproject.toml lists the modules of the core that may use this package.
"""
