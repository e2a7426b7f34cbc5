"""tooz drivers that provide locks through distjob, with URL schemes such as ``distjob+redis``.

    coordinator = tooz.coordination.get_coordinator("distjob+redis://localhost", b"host-1")

A lock is a ``modify`` job on the VM with the lock's name. Groups, leader election and partitioning
are not supported. This package needs the ``tooz`` extra.
"""

from distjob.tooz.driver import EtcdDriver, RedisDriver, SqliteDriver, ZooKeeperDriver
from distjob.tooz.lock import Lock

__all__ = ["EtcdDriver", "Lock", "RedisDriver", "SqliteDriver", "ZooKeeperDriver"]
