"""The history of each VM: who held it, when, and how each job ended.

The history observes the protocol as an `Extension`, and is stored apart from the VM's record.

    rules.py        entries, and how several reports of one job are merged
    codec.py        the stored format, and the removal of old entries
    buffer.py       the entries that this client has not written yet
    protocol.py     record, write, read and expire entries
    json_form.py    the form for ``--json`` and the HTTP routes
    times.py        times as people type them, for ``since`` and ``until``
"""
