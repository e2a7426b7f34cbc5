"""Helpers for asyncio tests: a checked event loop, clients, and waiting for a queue."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from typing import Any

from distjob.aio import AsyncClient
from distjob.testing.memory import AsyncMemoryStore, MemoryServer

EVENT_TIMEOUT = 20.0
"""Seconds after which a wait in a test counts as a hang."""


def run(
    steps: Coroutine[Any, Any, None], seconds: float = EVENT_TIMEOUT, *, debug: bool = False
) -> None:
    """Run ``steps`` in a new event loop, with a timeout of ``seconds``.

    Fail if a task is left over or the loop's exception handler was called.
    """

    async def run_and_check() -> None:
        errors: list[Any] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
        async with asyncio.timeout(seconds):
            await steps
        gc.collect()
        await settle()
        leaked = asyncio.all_tasks() - {asyncio.current_task()}
        assert not leaked, leaked
        assert not errors, errors

    asyncio.run(run_and_check(), debug=debug)


async def settle() -> None:
    """Yield to the event loop a few times, so that ready tasks and callbacks run."""
    for _ in range(5):
        await asyncio.sleep(0)


@asynccontextmanager
async def client_of(server: MemoryServer, **settings: Any) -> AsyncIterator[AsyncClient]:
    """Yield an open client that is connected to ``server``."""
    store = await AsyncMemoryStore.connect(server)
    async with AsyncClient(store, **settings) as client:
        yield client


async def wait_for_waiters(client: AsyncClient, vm: str, count: int = 1) -> None:
    """Wait until the queue of ``vm`` has at least ``count`` waiters."""
    while len((await client.status(vm)).waiters) < count:
        await asyncio.sleep(0.001)


def end_sessions(server: MemoryServer) -> None:
    """Close all sessions on ``server``, as if they had expired."""
    with server.changed:
        for session in list(server._sessions):
            server.close_session(session)
        server.changed.notify_all()
