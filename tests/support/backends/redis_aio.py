"""Helpers for tests of the asyncio Redis store."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any

import redis.asyncio

from distjob.errors import BackendUnavailable
from distjob.store import ABSENT, AsyncStore, Committed
from distjob_redis import RedisSettings
from support.aio import run
from support.backends.redis import open_async_store
from support.servers import RedisServer

TASK_COUNT = 200


def run_on_loop(test: Callable[..., Coroutine[Any, Any, None]], *args: Any) -> None:
    """Run a coroutine function on a new event loop in debug mode, with a time limit."""
    run(test(*args), 60.0, debug=True)


@contextlib.asynccontextmanager
async def async_store(
    port: int,
    namespace: str,
    timeout: float = 5.0,
    kind: type[RedisSettings] = RedisSettings,
    **extra: Any,
) -> AsyncIterator[AsyncStore]:
    """Yield an asyncio store for the local ``port``, and close it afterwards."""
    url = f"redis://127.0.0.1:{port}/0"
    store = await open_async_store(kind(url=url, timeout=timeout, **extra), namespace)
    try:
        yield store
    finally:
        await store.close()


@contextlib.asynccontextmanager
async def raw_client(server: RedisServer) -> AsyncIterator[redis.asyncio.Redis]:
    """Yield a plain asyncio redis-py client for ``server``."""
    async with redis.asyncio.Redis(host=server.host, port=server.port, protocol=2) as client:
        yield client


async def result_or_error(operation: Coroutine[Any, Any, Any]) -> Any:
    """Return the operation's result, or the `BackendUnavailable` that it raises."""
    try:
        return await operation
    except BackendUnavailable as error:
        return error


async def commit_concurrently(
    store: AsyncStore, session: str, count: int, value: bytes = b"x"
) -> list[Any]:
    """Commit to ``count`` VMs concurrently, and return the replies or errors."""
    return await asyncio.gather(
        *(
            result_or_error(store.commit(f"vm-{number}", ABSENT, value, session, ()))
            for number in range(count)
        )
    )


async def committed(store: AsyncStore, vm: str, session: str, *wake: str) -> int:
    """Commit a value to ``vm``, wake the sessions ``wake``, and return the new version."""
    reply = await store.commit(vm, (await store.read(vm)).version, b"x", session, wake)
    assert isinstance(reply, Committed)
    return reply.version
