"""The asyncio pipeline matches replies only to requests sent on the same connection."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from distjob.backend.connection import StoreError
from distjob_redis.client.aio import AsyncServer
from distjob_redis.client.pipeline import FEW_SENDS

WAIT_TIMEOUT = 20.0


class FakeWire:
    """A fake connection that delivers the replies put into ``replies``."""

    def __init__(self, on_close: Callable[[], None]) -> None:
        self.on_close = on_close
        self.written = asyncio.Event()
        self.replies: asyncio.Queue[bytes] = asyncio.Queue()

    def write(self, _: bytes) -> None:
        self.written.set()

    def is_closing(self) -> bool:
        return False

    is_outdated = has_pending_input = is_closing

    async def run(self, on_reply: Callable[[Any], None]) -> None:
        while True:
            on_reply(await self.replies.get())

    async def close(self) -> None:
        self.on_close()
        await asyncio.sleep(0)  # a request made now arrives during the connection task's last step


def test_request_on_cancelled_connection_gets_no_reply_from_the_next() -> None:
    """Loop shutdown cancels the reader task, and a new request arrives at that moment."""

    async def main() -> None:
        pool = SimpleNamespace(
            connection_kwargs={"socket_timeout": 3600.0}, disconnect=lambda **_: asyncio.sleep(0)
        )
        server = AsyncServer(SimpleNamespace(connection_pool=pool))
        second_requests: list[asyncio.Task[Any]] = []

        def send_second() -> None:
            request = server.exchange([("SECOND",)])
            second_requests.append(asyncio.create_task(request))

        wires = [FakeWire(send_second), FakeWire(lambda: None)]
        unused_wires = iter(wires)

        async def open_connection() -> Any:
            return next(unused_wires)

        server.open_connection = open_connection  # type: ignore[method-assign]
        first = asyncio.create_task(server.exchange([("FIRST",)], is_write=True))
        await wires[0].written.wait()
        [reader] = server._tasks
        reader.cancel()
        wires[1].replies.put_nowait(b"to the second")
        with pytest.raises(StoreError) as caught:
            await asyncio.wait_for(first, WAIT_TIMEOUT)
        # `applied` says whether the write was applied.
        assert caught.value.applied == "unknown"
        assert await asyncio.wait_for(second_requests[0], WAIT_TIMEOUT) == [b"to the second"]
        await server.close()

    asyncio.run(main())


@pytest.mark.parametrize(("requests", "timer_remains"), [(FEW_SENDS, False), (FEW_SENDS + 1, True)])
def test_only_a_busy_connection_keeps_its_timer_after_the_last_reply(
    monkeypatch: pytest.MonkeyPatch, requests: int, timer_remains: bool
) -> None:
    monkeypatch.setattr("distjob_redis.client.pipeline.QUIET_PERIOD", math.inf)

    async def main() -> None:
        pool = SimpleNamespace(
            connection_kwargs={"socket_timeout": 3600.0}, disconnect=lambda **_: asyncio.sleep(0)
        )
        server, wire = AsyncServer(SimpleNamespace(connection_pool=pool)), FakeWire(lambda: None)
        server.open_connection = lambda: asyncio.sleep(0, wire)  # type: ignore[method-assign]
        for _ in range(requests):
            request = asyncio.create_task(server.exchange([("PING",)]))
            await wire.written.wait()
            wire.written.clear()
            assert server.pipeline._watchdog is not None
            wire.replies.put_nowait(b"PONG")
            assert await request == [b"PONG"]
        assert (server.pipeline._watchdog is not None) is timer_remains
        await server.close()

    asyncio.run(main())
