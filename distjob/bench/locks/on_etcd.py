"""The etcd locks of other Python libraries. They are measured without TLS or authentication."""

from __future__ import annotations

import uuid
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from functools import partial

from distjob.bench.comparison import MeasurementFailed
from distjob.bench.locks.jobs import ACQUIRE_TIMEOUT
from distjob.bench.locks.lock import TTL, AsyncLock, Lock
from distjob.config import Settings


def plaintext_servers(settings: Settings) -> Sequence[str]:
    """Return the members as "host:port". Raise `MeasurementFailed` if TLS or a user is set."""
    if settings.section.secure or settings.section.user:
        raise MeasurementFailed("this lock can only be measured without TLS and authentication")
    names: Sequence[str] = settings.section.names
    return names


@contextmanager
def python_etcd3(settings: Settings, names: Sequence[str]) -> Iterator[Sequence[Lock]]:
    """Yield python-etcd3 locks, using the fork etcd-sdk-python, which supports current protobuf."""
    import pyetcd

    host, _, port = plaintext_servers(settings)[0].rpartition(":")
    client = pyetcd.client(host=host, port=int(port))
    try:
        locks = [client.lock(name, ttl=TTL) for name in names]
        yield [Lock(partial(lock.acquire, timeout=ACQUIRE_TIMEOUT), lock.release) for lock in locks]
    finally:
        client.close()


@asynccontextmanager
async def aetcd(settings: Settings, names: Sequence[str]) -> AsyncIterator[Sequence[AsyncLock]]:
    """Yield locks of aetcd, the asyncio port of python-etcd3."""
    from unittest.mock import patch

    from google.protobuf import descriptor_pool

    # aetcd and pyetcd register the same protobuf message names, so they need separate pools.
    with patch.object(descriptor_pool, "Default", return_value=descriptor_pool.DescriptorPool()):
        from aetcd import Client

    host, _, port = plaintext_servers(settings)[0].rpartition(":")
    async with Client(host=host, port=int(port)) as client:
        locks = [client.lock(name.encode(), ttl=TTL) for name in names]
        yield [
            AsyncLock(partial(lock.acquire, timeout=ACQUIRE_TIMEOUT), lock.release)
            for lock in locks
        ]


@contextmanager
def tooz(settings: Settings, names: Sequence[str]) -> Iterator[Sequence[Lock]]:
    """Yield locks of tooz's etcd driver, which uses HTTP."""
    from tooz import coordination

    url = f"etcd3+http://{plaintext_servers(settings)[0]}"
    client = coordination.get_coordinator(url, uuid.uuid4().hex.encode())
    client.start()
    try:
        locks = [client.get_lock(name.encode()) for name in names]
        yield [Lock(lock.acquire, lock.release) for lock in locks]
    finally:
        client.stop()
