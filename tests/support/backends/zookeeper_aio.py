"""Helpers for the tests of the ZooKeeper store on asyncio."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from typing import Any, TypeVar

from distjob.backend.wrappers import OpenStore
from distjob.config import opening
from distjob.errors import BackendUnavailable
from distjob.store import ABSENT, Committed
from distjob_zookeeper import ZookeeperSettings
from support.aio import run
from support.backends.zookeeper import TTL, kazoo_of

T = TypeVar("T")
EVENT_TIMEOUT = 20.0


def run_scenario(steps: Coroutine[Any, Any, None]) -> None:
    """Run the coroutine ``steps`` with `support.aio.run` and a timeout of 60 seconds."""
    run(steps, 60.0)


async def connect(hosts: str, namespace: str, ttl: float = TTL, **settings: Any) -> OpenStore:
    """Open an asyncio store, which the caller must close."""
    section = ZookeeperSettings(hosts=hosts, **settings)
    store = await opening.connect_async("zookeeper", section, namespace, ttl)
    assert isinstance(store, OpenStore)
    return store


@contextlib.asynccontextmanager
async def connected(
    hosts: str, namespace: str, ttl: float = TTL, **settings: Any
) -> AsyncIterator[OpenStore]:
    """Open an asyncio store for the duration of the block."""
    store = await connect(hosts, namespace, ttl, **settings)
    try:
        yield store
    finally:
        await store.close()


async def committed(store: OpenStore, vm: str, author: str, *wake: str) -> int:
    """Write ``b"x"`` as the VM's record, wake the sessions ``wake``, and return the new version."""
    reply = await store.commit(vm, (await store.read(vm)).version, b"x", author, wake)
    assert isinstance(reply, Committed)
    return reply.version


async def try_until(call: Callable[[], Awaitable[T]]) -> T:
    """Retry ``call`` while it raises `BackendUnavailable`, and return its result."""
    async with asyncio.timeout(EVENT_TIMEOUT):
        while True:
            try:
                return await call()
            except BackendUnavailable:
                await asyncio.sleep(0.05)


async def start_commits(store: OpenStore, own_session: str, vms: int) -> list[asyncio.Task[Any]]:
    """Start ``vms`` commits in ``own_session``, and return their tasks once all are in flight.

    The proxy must be stalled, so that no commit gets a response. Each commit wakes the session, so
    that it is not sent in a group.
    """
    tasks = [
        asyncio.create_task(store.commit(f"vm-{number}", ABSENT, b"x", own_session, [own_session]))
        for number in range(vms)
    ]
    client = kazoo_of(store)
    async with asyncio.timeout(EVENT_TIMEOUT):
        while len(client._pending) < vms:
            await asyncio.sleep(0.01)
    return tasks
