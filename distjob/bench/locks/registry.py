"""The locks that can be measured on each backend, by their names in the result tables."""

from __future__ import annotations

from collections.abc import Mapping
from importlib import import_module
from importlib.util import find_spec
from typing import NamedTuple

from distjob._util.extras import install_command
from distjob.bench.comparison import MeasurementFailed
from distjob.bench.locks import jobs, on_etcd, on_files, on_redis, on_zookeeper
from distjob.bench.locks.lock import AsyncLockFactory, LockFactory
from distjob.bench.locks.programs import GO, JAVA, Program
from distjob.config import Settings

DISTJOB = "distjob"


class LockSpec(NamedTuple):
    """How to open one type of lock. Exactly one of the factories or ``program`` is set."""

    module: str = ""
    """The module of the lock's library. Worker processes import it before they start."""
    factory: LockFactory | None = None
    async_factory: AsyncLockFactory | None = None
    program: Program | None = None


DISTJOB_LOCKS = {
    DISTJOB: LockSpec(factory=jobs.blocking_locks),
    f"{DISTJOB} (asyncio)": LockSpec(async_factory=jobs.async_locks),
}
PEERS: Mapping[str, Mapping[str, LockSpec]] = {
    "redis": {
        "redis-py Lock": LockSpec("redis", on_redis.redis_py),
        "redis-py Lock, sleep=0.01": LockSpec("redis", on_redis.redis_py_fast),
        "redis.asyncio Lock": LockSpec("redis", async_factory=on_redis.asyncio_lock),
        "redis.asyncio Lock, 50 connections": LockSpec(
            "redis", async_factory=on_redis.asyncio_lock_pooled
        ),
        "python-redis-lock": LockSpec("redis_lock", on_redis.python_redis_lock),
        "pottery Redlock": LockSpec("pottery", on_redis.pottery),
        "tooz (redis)": LockSpec("tooz.drivers.redis", on_redis.tooz),
    },
    "etcd": {
        "python-etcd3 Lock": LockSpec("pyetcd", on_etcd.python_etcd3),
        "aetcd Lock": LockSpec("aetcd", async_factory=on_etcd.aetcd),
        "tooz (etcd3gw)": LockSpec("tooz.drivers.etcd3gw", on_etcd.tooz),
        "etcd's concurrency.Mutex, in Go": LockSpec(program=GO),
    },
    "zookeeper": {
        "kazoo Lock": LockSpec("kazoo", on_zookeeper.kazoo),
        "tooz (zookeeper)": LockSpec("tooz.drivers.zookeeper", on_zookeeper.tooz),
        "Curator's InterProcessMutex, in Java": LockSpec(program=JAVA),
    },
    "sqlite": {
        "filelock": LockSpec("filelock", on_files.filelock),
        "fasteners InterProcessLock": LockSpec("fasteners", on_files.fasteners),
    },
}
"""The locks of other libraries, by backend name."""


def find_lock(name: str, settings: Settings) -> LockSpec:
    """Return the lock called ``name``. Raise `MeasurementFailed` if its library is missing."""
    spec = {**DISTJOB_LOCKS, **PEERS[settings.backend]}[name]
    if spec.module and find_spec(spec.module.partition(".")[0]) is None:
        raise MeasurementFailed(f"not installed: {install_command('bench')}")
    return spec


def importable(module: str) -> bool:
    """Import ``module`` and return whether that worked. Opening its lock reports any error."""
    try:
        import_module(module)
    except Exception:  # noqa: BLE001  a third-party library may raise anything
        return False
    return True
