"""Locks of others on Redis. Each has one client, made as distjob makes its own."""

from __future__ import annotations

import uuid
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import Any

from distjob.bench.comparison import Failed
from distjob.bench.locks.lock import TTL, AsyncLock, Lock, Opens, OpensAsync
from distjob.config import Settings


def _locks(make: Callable[[Any, str], Any]) -> Opens:
    """Of what has ``acquire`` and ``release``, made of a client of redis-py and a name."""

    @contextmanager
    def opened(settings: Settings, names: Sequence[str]) -> Iterator[Sequence[Lock]]:
        from distjob.bench.baselines.on_redis import client_of

        with client_of(settings.section) as client:
            locks = [make(client, name) for name in names]
            yield [Lock(lock.acquire, lock.release) for lock in locks]

    return opened


def _redlock(client: Any, name: str) -> Any:
    from pottery import Redlock

    return Redlock(key=name, masters={client}, auto_release_time=TTL)


def _redis_lock(client: Any, name: str) -> Any:
    import redis_lock

    return redis_lock.Lock(client, name, expire=TTL)


redis_py = _locks(lambda client, name: client.lock(name, timeout=TTL))
redis_py_fast = _locks(lambda client, name: client.lock(name, timeout=TTL, sleep=0.01))
python_redis_lock = _locks(_redis_lock)
pottery = _locks(_redlock)


@contextmanager
def tooz(settings: Settings, names: Sequence[str]) -> Iterator[Sequence[Lock]]:
    """Its driver for Redis."""
    from tooz import coordination

    from distjob_redis.url import taken_apart

    url = taken_apart(settings.section.url)
    if url.path or url.tls or url.user or settings.section.sentinel or settings.section.cluster:
        raise Failed("is measured on one server only, by TCP, without TLS and user")
    login = f":{url.password}@" if url.password else ""
    place = f"redis://{login}{url.host}:{url.port}?db={url.db}&namespace={settings.namespace}"
    client = coordination.get_coordinator(place, uuid.uuid4().hex.encode())
    client.start()
    try:
        locks = [client.get_lock(name.encode()) for name in names]
        yield [Lock(lock.acquire, lock.release) for lock in locks]
    finally:
        client.stop()


def _asyncio(connections: int | None) -> OpensAsync:
    @asynccontextmanager
    async def opened(
        settings: Settings, names: Sequence[str]
    ) -> AsyncIterator[Sequence[AsyncLock]]:
        from redis.asyncio import BlockingConnectionPool, ConnectionPool, Redis

        url = settings.section.url
        if settings.section.sentinel or settings.section.cluster:
            raise Failed("is measured on one server only")
        pool: Any = ConnectionPool.from_url(url, max_connections=len(names) + 10)
        if connections:
            pool = BlockingConnectionPool.from_url(url, max_connections=connections, timeout=600)
        async with Redis.from_pool(pool) as client:
            locks = [client.lock(name, timeout=TTL) for name in names]
            yield [AsyncLock(lock.acquire, lock.release) for lock in locks]

    return opened


asyncio_lock = _asyncio(None)
"""It needs a connection for each command that is under way."""
asyncio_lock_few = _asyncio(50)
"""Its commands queue for these."""
