"""Simulate libvirt on three hosts around the real rules of the hook, the lock driver and its agent.

world.py    libvirt, the operator and the two invariants
host.py     the I/O of one host's driver and agent
"""
