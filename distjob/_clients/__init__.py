"""The private parts of the blocking and asyncio clients.

base.py        the base classes of both clients and of their leases
forks.py       new sessions for a blocking client in a forked child
owner.py       the owner of a lease, through which the libvirt wrapper and a worker cooperate
internal.py    operations for the command, the dashboard and placements
migration.py   the operation behind ``distjob migrate``
"""
