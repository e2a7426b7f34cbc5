"""The private parts that the blocking and the asyncio client share.

base.py        the base classes of both clients and of their leases
sharding.py    the check that all shards assign VMs in the same way
owner.py       the owner of a lease, through which the libvirt wrapper and a worker cooperate
internal.py    operations for the command, the dashboard and placements
"""
