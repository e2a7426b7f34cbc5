"""Which locks there are on each kind of store, by the names that they have in a table."""

from __future__ import annotations

from collections.abc import Mapping
from importlib import import_module
from importlib.util import find_spec
from typing import NamedTuple

from distjob.bench.comparison import Failed
from distjob.bench.locks import jobs, on_etcd, on_files, on_redis, on_zookeeper
from distjob.bench.locks.lock import Opens, OpensAsync
from distjob.bench.locks.programs import GO, JAVA, Program
from distjob.config import Settings

OURS = "distjob"


class Known(NamedTuple):
    """One of them: what opens it."""

    module: str = ""
    """Its library's, which a process of players has imported when it begins."""
    opens: Opens | None = None
    opens_async: OpensAsync | None = None
    program: Program | None = None


JOBS = {
    OURS: Known(opens=jobs.jobs),
    f"{OURS} (asyncio)": Known(opens_async=jobs.async_jobs),
}
PEERS: Mapping[str, Mapping[str, Known]] = {
    "redis": {
        "redis-py Lock": Known("redis", on_redis.redis_py),
        "redis-py Lock, sleep=0.01": Known("redis", on_redis.redis_py_fast),
        "redis.asyncio Lock": Known("redis", opens_async=on_redis.asyncio_lock),
        "redis.asyncio Lock, 50 connections": Known("redis", opens_async=on_redis.asyncio_lock_few),
        "python-redis-lock": Known("redis_lock", on_redis.python_redis_lock),
        "pottery Redlock": Known("pottery", on_redis.pottery),
        "tooz (redis)": Known("tooz.drivers.redis", on_redis.tooz),
    },
    "etcd": {
        "python-etcd3 Lock": Known("pyetcd", on_etcd.python_etcd3),
        "aetcd Lock": Known("aetcd", opens_async=on_etcd.aetcd),
        "tooz (etcd3gw)": Known("tooz.drivers.etcd3gw", on_etcd.tooz),
        "etcd's concurrency.Mutex, in Go": Known(program=GO),
    },
    "zookeeper": {
        "kazoo Lock": Known("kazoo", on_zookeeper.kazoo),
        "tooz (zookeeper)": Known("tooz.drivers.zookeeper", on_zookeeper.tooz),
        "Curator's InterProcessMutex, in Java": Known(program=JAVA),
    },
    "sqlite": {
        "filelock": Known("filelock", on_files.filelock),
        "fasteners InterProcessLock": Known("fasteners", on_files.fasteners),
    },
}
"""By the name of the backend."""


def find(who: str, settings: Settings) -> Known:
    """The lock of that name. Raises `Failed` if its library is not installed."""
    known = {**JOBS, **PEERS[settings.backend]}[who]
    if known.module and find_spec(known.module.partition(".")[0]) is None:
        raise Failed('not installed: pip install "distjob-vm[bench]"')
    return known


def importable(module: str) -> bool:
    """Import it, if that works. Why not is said when its lock is opened."""
    try:
        import_module(module)
    except Exception:  # noqa: BLE001  a stranger's library may raise anything
        return False
    return True
