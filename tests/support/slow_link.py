"""A TCP proxy that makes a server distant, or limits its capacity.

`distjob.testing.tcp_proxy.Proxy` pauses as a whole, so its delays add up. Here each reply has the
same delay, however many are under way.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from typing import Self

from distjob._util import clock
from distjob.testing.sync_adapter import LoopThread
from support.network import close_listener

PACKET = 1400
"""The bytes that a connection may send in its turn."""
CATCH_UP = 0.05
"""Seconds of unused capacity that the link saves, so that a late timer does not lower its rate."""


class SlowLink:
    """Forwards connections from `address` to the "host:port" of ``server``."""

    def __init__(self, server: str) -> None:
        self.delay = 0.0
        """Seconds for which each reply is held."""
        self.rate: float | None = None
        """Bytes per second towards the server. The connections take turns."""
        self.request_bytes = 0
        self.delayed_replies = 0
        self._host, _, self._port = server.rpartition(":")
        self._free_at = 0.0
        self._thread = LoopThread()
        self._connections: set[asyncio.Task[None]] = set()
        start = asyncio.start_server(self._serve, "127.0.0.1", 0, backlog=1000)
        self._listener = self._thread.run(start)
        self.address = f"127.0.0.1:{self._listener.sockets[0].getsockname()[1]}"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._thread.run(close_listener(self._listener))
        self._thread.close()

    async def _serve(self, requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        self._connections.add(task := asyncio.current_task())  # the loop's reference is weak
        task.add_done_callback(self._connections.discard)
        with closing(client), suppress(OSError):
            replies, server = await asyncio.open_connection(self._host, self._port)
            unsent, held = asyncio.Queue(), asyncio.Queue()
            with closing(server):
                async with asyncio.TaskGroup() as tasks:
                    tasks.create_task(self._receive(requests, unsent))
                    tasks.create_task(self._send_requests(unsent, server, requests))
                    tasks.create_task(self._receive(replies, held))
                    tasks.create_task(self._send_replies(held, client))

    async def _receive(self, reader: asyncio.StreamReader, queue: asyncio.Queue) -> None:
        """Queue all data with its time of arrival, and None after the last."""
        with suppress(OSError):
            while data := await reader.read(1 << 18):
                queue.put_nowait((clock.monotonic(), data))
        queue.put_nowait(None)

    async def _send_requests(
        self, queue: asyncio.Queue, server: asyncio.StreamWriter, source: asyncio.StreamReader
    ) -> None:
        with closing(server):
            while item := await queue.get():
                _, data = item
                size = PACKET if self.rate else len(data)
                for start in range(0, len(data), size):
                    packet = data[start : start + size]
                    if rate := self.rate:
                        if source.at_eof() or source.exception():
                            return  # A closed connection's backlog costs no capacity.
                        await self._occupy(len(packet) / rate)
                    if server.is_closing():
                        return
                    self.request_bytes += len(packet)
                    server.write(packet)

    async def _occupy(self, seconds: float) -> None:
        """Reserve the link's next free ``seconds``, and wait until they have passed."""
        now = clock.monotonic()
        self._free_at = max(self._free_at, now - CATCH_UP) + seconds
        await asyncio.sleep(self._free_at - now)

    async def _send_replies(self, queue: asyncio.Queue, client: asyncio.StreamWriter) -> None:
        with closing(client):
            while item := await queue.get():
                arrived_at, data = item
                if delay := self.delay:
                    self.delayed_replies += 1
                    await asyncio.sleep(arrived_at + delay - clock.monotonic())
                if client.is_closing():
                    return
                client.write(data)


@contextmanager
def slow_replies(links: Sequence[SlowLink], seconds: float) -> Iterator[None]:
    """Delay each reply on ``links`` during the block."""
    for link in links:
        link.delay = seconds
    try:
        yield
    finally:
        for link in links:
            link.delay = 0.0
