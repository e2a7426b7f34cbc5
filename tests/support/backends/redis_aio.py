"""What tests of the Redis store on asyncio share: a loop that is watched, a store in it."""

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
from support.backends.redis import connected_async
from support.servers import RedisServer

MANY = 200


def on_loop(test: Callable[..., Coroutine[Any, Any, None]], *given: Any) -> None:
    """Run a test in a loop that is watched."""
    run(test(*given), 60.0, debug=True)


@contextlib.asynccontextmanager
async def opened(
    port: int,
    namespace: str,
    timeout: float = 5.0,
    kind: type[RedisSettings] = RedisSettings,
    **more: Any,
) -> AsyncIterator[AsyncStore]:
    url = f"redis://127.0.0.1:{port}/0"
    store = await connected_async(kind(url=url, timeout=timeout, **more), namespace)
    try:
        yield store
    finally:
        await store.close()


@contextlib.asynccontextmanager
async def asking(server: RedisServer) -> AsyncIterator[redis.asyncio.Redis]:
    async with redis.asyncio.Redis(host=server.host, port=server.port, protocol=2) as client:
        yield client


async def result(verb: Coroutine[Any, Any, Any]) -> Any:
    """What a verb returns, or raises."""
    try:
        return await verb
    except BackendUnavailable as error:
        return error


async def at_once(store: AsyncStore, me: str, count: int, value: bytes = b"x") -> list[Any]:
    """Commit to many VMs, each in a task of its own."""
    return await asyncio.gather(
        *(result(store.commit(f"vm-{number}", ABSENT, value, me, ())) for number in range(count))
    )


async def committed(store: AsyncStore, vm: str, me: str, *wake: str) -> int:
    reply = await store.commit(vm, (await store.read(vm)).version, b"x", me, wake)
    assert isinstance(reply, Committed)
    return reply.version
