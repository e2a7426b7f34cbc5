"""Replies on asyncio belong to who has asked on that connection, however it has ended."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from distjob.backend.source import Fault
from distjob_redis.client.aio import AsyncServer

PATIENCE = 20.0


class Wire:
    """Answers when it is told to; ``closing`` is called when it is closed."""

    def __init__(self, closing: Callable[[], None]) -> None:
        self.closing = closing
        self.written = asyncio.Event()
        self.replies: asyncio.Queue[bytes] = asyncio.Queue()

    def write(self, _: bytes) -> None:
        self.written.set()

    def is_closing(self) -> bool:
        return False

    is_outdated = has_pending_input = is_closing

    async def run(self, take: Callable[[Any], None]) -> None:
        while True:
            take(await self.replies.get())

    async def close(self) -> None:
        self.closing()
        await asyncio.sleep(0)  # whoever asks now does so in the last step of the task


def test_who_was_cut_off_takes_no_reply_from_the_next_connection() -> None:
    """The end of a loop cancels the task that reads, and at that moment somebody asks anew."""

    async def main() -> None:
        pool = SimpleNamespace(connection_kwargs={}, disconnect=lambda **_: asyncio.sleep(0))
        server = AsyncServer(SimpleNamespace(connection_pool=pool))
        later: list[asyncio.Task[Any]] = []

        def ask_again() -> None:
            steps = server.exchange([("SECOND",)])
            later.append(asyncio.create_task(steps))

        wires = [Wire(ask_again), Wire(lambda: None)]
        coming = iter(wires)

        async def connected() -> Any:
            return next(coming)

        server.open_connection = connected  # type: ignore[method-assign]
        first = asyncio.create_task(server.exchange([("FIRST",)], is_write=True))
        await wires[0].written.wait()
        assert server._task is not None
        server._task.cancel()
        wires[1].replies.put_nowait(b"to the second")
        with pytest.raises(Fault) as cut:
            await asyncio.wait_for(first, PATIENCE)
        assert cut.value.made == "unknown"
        assert await asyncio.wait_for(later[0], PATIENCE) == [b"to the second"]
        await server.close()

    asyncio.run(main())
