"""The Redis locks of other libraries. The locks of one factory call share one client."""

from __future__ import annotations

import uuid
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import Any
from urllib.parse import quote

from distjob._util.url import split_url
from distjob.bench.comparison import MeasurementFailed
from distjob.bench.locks.lock import TTL, AsyncLock, AsyncLockFactory, Lock, LockFactory
from distjob.config import Settings


def _lock_factory(create_lock: Callable[[Any, str], Any]) -> LockFactory:
    """Return a lock factory that calls ``create_lock`` with a redis-py client and each name."""

    @contextmanager
    def factory(settings: Settings, names: Sequence[str]) -> Iterator[Sequence[Lock]]:
        from distjob.bench.baselines.on_redis import create_client

        with create_client(settings.section) as client:
            locks = [create_lock(client, name) for name in names]
            yield [Lock(lock.acquire, lock.release) for lock in locks]

    return factory


def _redlock(client: Any, name: str) -> Any:
    from pottery import Redlock

    return Redlock(key=name, masters={client}, auto_release_time=TTL)


def _redis_lock(client: Any, name: str) -> Any:
    import redis_lock

    return redis_lock.Lock(client, name, expire=TTL)


redis_py = _lock_factory(lambda client, name: client.lock(name, timeout=TTL))
redis_py_fast = _lock_factory(lambda client, name: client.lock(name, timeout=TTL, sleep=0.01))
python_redis_lock = _lock_factory(_redis_lock)
pottery = _lock_factory(_redlock)


@contextmanager
def tooz(settings: Settings, names: Sequence[str]) -> Iterator[Sequence[Lock]]:
    """Yield locks of tooz's Redis driver."""
    from tooz import coordination

    from distjob_redis.settings import connection_of

    url = connection_of(settings.section)
    if url.path or url.tls or url.user or settings.section.sentinel or settings.section.cluster:
        raise MeasurementFailed(
            "this lock can only be measured on a single TCP server without TLS or a user"
        )
    login = f":{quote(url.password, safe='')}@" if url.password else ""
    tooz_url = f"redis://{login}{url.host}:{url.port}?db={url.db}&namespace={settings.namespace}"
    client = coordination.get_coordinator(tooz_url, uuid.uuid4().hex.encode())
    client.start()
    try:
        locks = [client.get_lock(name.encode()) for name in names]
        yield [Lock(lock.acquire, lock.release) for lock in locks]
    finally:
        client.stop()


def _async_lock_factory(connections: int | None) -> AsyncLockFactory:
    """Return a factory for redis.asyncio locks, with at most ``connections`` connections if set."""

    @asynccontextmanager
    async def factory(
        settings: Settings, names: Sequence[str]
    ) -> AsyncIterator[Sequence[AsyncLock]]:
        from redis.asyncio import BlockingConnectionPool, ConnectionPool, Redis

        from distjob_redis.url import SCHEMES

        parts = split_url(settings.section.url)
        if parts is None or settings.section.sentinel or settings.section.cluster:
            raise MeasurementFailed("this lock can only be measured on a single server")
        # redis-py refuses some characters in a password unless they are percent-encoded.
        login = quote(parts.login, safe=":@%")
        url = parts._replace(scheme=SCHEMES[parts.scheme], login=login).with_hosts(parts.hosts)
        pool: Any = ConnectionPool.from_url(url, max_connections=len(names) + 10)
        if connections:
            pool = BlockingConnectionPool.from_url(url, max_connections=connections, timeout=600)
        async with Redis.from_pool(pool) as client:
            locks = [client.lock(name, timeout=TTL) for name in names]
            yield [AsyncLock(lock.acquire, lock.release) for lock in locks]

    return factory


asyncio_lock = _async_lock_factory(None)
"""Uses one connection for each command in flight."""
asyncio_lock_pooled = _async_lock_factory(50)
"""Commands wait for one of 50 connections."""
