"""The blocking API, which `distjob.aio` mirrors. Programs import its names from `distjob`.

client.py    `Client` and `connect`
lease.py     its leases
sharded.py   its connection to each VM's shard
forks.py     new sessions for a client in a forked child
"""
