"""What tests on asyncio share: a loop that is watched, a client in it, others that wait."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from typing import Any

from distjob.aio import AsyncClient
from distjob.testing.memory import AsyncMemoryStore, MemoryServer

PATIENCE = 20.0


def run(
    steps: Coroutine[Any, Any, None], seconds: float = PATIENCE, *, debug: bool = False
) -> None:
    """In a loop of its own, in which nothing may be left, and which must not have complained."""

    async def watched() -> None:
        complaints: list[Any] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, told: complaints.append(told))
        async with asyncio.timeout(seconds):
            await steps
        gc.collect()
        await settle()
        left = asyncio.all_tasks() - {asyncio.current_task()}
        assert not left, left
        assert not complaints, complaints

    asyncio.run(watched(), debug=debug)


async def settle() -> None:
    for _ in range(5):
        await asyncio.sleep(0)


@asynccontextmanager
async def client_of(server: MemoryServer, **settings: Any) -> AsyncIterator[AsyncClient]:
    store = await AsyncMemoryStore.connect(server)
    async with AsyncClient(store, **settings) as client:
        yield client


async def in_line(client: AsyncClient, vm: str, count: int = 1) -> None:
    while len((await client.status(vm)).waiters) < count:
        await asyncio.sleep(0.001)


def end_sessions(server: MemoryServer) -> None:
    with server.changed:
        for session in list(server._sessions):
            server.close_session(session)
        server.changed.notify_all()
