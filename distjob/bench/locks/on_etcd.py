"""Locks of others on etcd, in Python. They are measured without TLS and users."""

from __future__ import annotations

import uuid
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from functools import partial

from distjob.bench.comparison import Failed
from distjob.bench.locks.jobs import PATIENCE
from distjob.bench.locks.lock import TTL, AsyncLock, Lock
from distjob.config import Settings


def plain(settings: Settings) -> Sequence[str]:
    """The members as host:port. Raises `Failed` if they are reached by TLS, or as a user."""
    if settings.section.secure or settings.section.user:
        raise Failed("is measured without TLS and user only")
    names: Sequence[str] = settings.section.names
    return names


@contextmanager
def python_etcd3(settings: Settings, names: Sequence[str]) -> Iterator[Sequence[Lock]]:
    """Its Lock, by the fork etcd-sdk-python, which goes with today's protobuf."""
    import pyetcd

    host, _, port = plain(settings)[0].rpartition(":")
    client = pyetcd.client(host=host, port=int(port))
    try:
        locks = [client.lock(name, ttl=TTL) for name in names]
        yield [Lock(partial(lock.acquire, timeout=PATIENCE), lock.release) for lock in locks]
    finally:
        client.close()


@asynccontextmanager
async def aetcd(settings: Settings, names: Sequence[str]) -> AsyncIterator[Sequence[AsyncLock]]:
    """The Lock of aetcd, which is python-etcd3 made over for asyncio."""
    from unittest.mock import patch

    from google.protobuf import descriptor_pool

    # It gives etcd's messages the names that pyetcd gives them, and a pool takes each name once.
    with patch.object(descriptor_pool, "Default", return_value=descriptor_pool.DescriptorPool()):
        from aetcd import Client

    host, _, port = plain(settings)[0].rpartition(":")
    async with Client(host=host, port=int(port)) as client:
        locks = [client.lock(name.encode(), ttl=TTL) for name in names]
        yield [AsyncLock(partial(lock.acquire, timeout=PATIENCE), lock.release) for lock in locks]


@contextmanager
def tooz(settings: Settings, names: Sequence[str]) -> Iterator[Sequence[Lock]]:
    """Its driver for etcd, which asks by HTTP."""
    from tooz import coordination

    place = f"etcd3+http://{plain(settings)[0]}"
    client = coordination.get_coordinator(place, uuid.uuid4().hex.encode())
    client.start()
    try:
        locks = [client.get_lock(name.encode()) for name in names]
        yield [Lock(lock.acquire, lock.release) for lock in locks]
    finally:
        client.stop()
