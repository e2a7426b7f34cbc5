"""Locks of others on ZooKeeper, in Python."""

from __future__ import annotations

import uuid
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from distjob.bench.comparison import Failed
from distjob.bench.locks.lock import Lock
from distjob.config import Settings


def plain(settings: Settings) -> str:
    """The servers as kazoo takes them. Raises `Failed` if they want TLS, or a user."""
    if settings.section.tls or settings.section.user:
        raise Failed("is measured without TLS and user only")
    hosts: str = settings.section.hosts
    return hosts


@contextmanager
def kazoo(settings: Settings, names: Sequence[str]) -> Iterator[Sequence[Lock]]:
    """Its recipe."""
    from kazoo.client import KazooClient

    client = KazooClient(hosts=plain(settings), timeout=10.0)
    client.start(timeout=30.0)
    try:
        locks = [client.Lock(f"/{settings.namespace}/{name}") for name in names]
        yield [Lock(lock.acquire, lock.release) for lock in locks]
    finally:
        client.stop()
        client.close()


@contextmanager
def tooz(settings: Settings, names: Sequence[str]) -> Iterator[Sequence[Lock]]:
    """Its driver, which has kazoo's recipe below it."""
    from tooz import coordination

    place = f"kazoo://{plain(settings)}?namespace={settings.namespace}"
    client = coordination.get_coordinator(place, uuid.uuid4().hex.encode())
    client.start()
    try:
        locks = [client.get_lock(name.encode()) for name in names]
        yield [Lock(lock.acquire, lock.release) for lock in locks]
    finally:
        client.stop()
