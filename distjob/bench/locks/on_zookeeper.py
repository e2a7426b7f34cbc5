"""The ZooKeeper locks of other Python libraries."""

from __future__ import annotations

import uuid
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from distjob.bench.comparison import MeasurementFailed
from distjob.bench.locks.lock import Lock
from distjob.config import Settings


def plaintext_servers(settings: Settings) -> str:
    """Return kazoo's host string. Raise `MeasurementFailed` if TLS or a user is set."""
    if settings.section.tls or settings.section.user:
        raise MeasurementFailed("this lock can only be measured without TLS and authentication")
    hosts: str = settings.section.hosts
    return hosts


@contextmanager
def kazoo(settings: Settings, names: Sequence[str]) -> Iterator[Sequence[Lock]]:
    """Yield locks of kazoo's lock recipe."""
    from kazoo.client import KazooClient

    client = KazooClient(hosts=plaintext_servers(settings), timeout=10.0)
    client.start(timeout=30.0)
    try:
        locks = [client.Lock(f"/{settings.namespace}/{name}") for name in names]
        yield [Lock(lock.acquire, lock.release) for lock in locks]
    finally:
        client.stop()
        client.close()


@contextmanager
def tooz(settings: Settings, names: Sequence[str]) -> Iterator[Sequence[Lock]]:
    """Yield locks of tooz's ZooKeeper driver, which wraps kazoo's lock recipe."""
    from tooz import coordination

    url = f"kazoo://{plaintext_servers(settings)}?namespace={settings.namespace}"
    client = coordination.get_coordinator(url, uuid.uuid4().hex.encode())
    client.start()
    try:
        locks = [client.get_lock(name.encode()) for name in names]
        yield [Lock(lock.acquire, lock.release) for lock in locks]
    finally:
        client.stop()
