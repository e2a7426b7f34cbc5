"""The network between players and servers: a way for each pair, which can hang, break and be slow.

What hangs is not lost: it arrives late, also what a player sent that has given up since, or died.
One event loop, in a thread, moves all bytes. Knows no protocol.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
from collections.abc import Callable, Iterable, Mapping

from distjob.testing.sync_adapter import LoopThread

SLOW = 0.4
"""Seconds, each way."""
_CHUNK = 1 << 16
_RESET = struct.pack("ii", 1, 0)


class Way:
    """Leads connections to ``target``. To be used in its event loop."""

    def __init__(self, target: tuple[str, int]) -> None:
        self.target = target
        self.port = 0
        self._delay = 0.0
        self._refuses = False
        self._flows = asyncio.Event()
        self._flows.set()
        self._writers: set[asyncio.StreamWriter] = set()
        self._server: asyncio.Server | None = None

    async def open(self) -> None:
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.port = self._server.sockets[0].getsockname()[1]

    async def close(self) -> None:
        self.flow()
        self.refuse()
        if self._server is not None:
            self._server.close()

    def hang(self) -> None:
        """Let nothing through; it will arrive late."""
        self._flows.clear()

    def flow(self) -> None:
        """End `hang`."""
        self._flows.set()

    def slow(self) -> None:
        """Have each byte on its way for `SLOW` seconds."""
        self._delay = SLOW

    def fast(self) -> None:
        """End `slow`."""
        self._delay = 0.0

    def refuse(self) -> None:
        """Reset all connections, and each new one."""
        self._refuses = True
        self.cut()

    def accept(self) -> None:
        """End `refuse`."""
        self._refuses = False

    def cut(self) -> None:
        """Reset all connections."""
        for writer in self._writers:
            wire = writer.get_extra_info("socket")
            with contextlib.suppress(OSError):
                wire.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
            writer.transport.abort()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writers.add(writer)
        far = None
        try:
            if self._refuses:
                return
            await self._flows.wait()
            there, far = await asyncio.open_connection(*self.target)
            self._writers.add(far)
            both = self._lead(reader, far), self._lead(there, writer)
            await asyncio.gather(*both, return_exceptions=True)
        except OSError:
            return  # the server is away
        finally:
            for one in filter(None, (writer, far)):
                self._writers.discard(one)
                one.close()

    async def _lead(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        loop = asyncio.get_running_loop()
        queue: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()

        async def deliver() -> None:
            while True:
                due, data = await queue.get()
                await asyncio.sleep(due - loop.time())
                await self._flows.wait()
                if not data:
                    return
                writer.write(data)
                await writer.drain()

        delivery = asyncio.create_task(deliver())
        data = b"-"
        while data and not delivery.done():
            with contextlib.suppress(OSError):
                data = b""
                data = await reader.read(_CHUNK)
            queue.put_nowait((loop.time() + self._delay, data))
        try:
            await delivery
        finally:
            writer.close()


class Links:
    """The ways of all players, by player and the address of the server."""

    def __init__(self) -> None:
        self._thread = LoopThread()
        self._ways: dict[tuple[str, str], Way] = {}
        self._gone: set[str] = set()

    def join(self, player: str, servers: Iterable[str]) -> Mapping[str, str]:
        """Ways for ``player`` to ``servers``: where it has to connect to instead of each."""
        return {server: f"127.0.0.1:{self._opened(player, server)}" for server in servers}

    def _opened(self, player: str, server: str) -> int:
        host, _, port = server.rpartition(":")

        async def make() -> Way:
            way = Way((host, int(port)))
            await way.open()
            return way

        way = self._ways[player, server] = self._thread.run(make())
        return way.port

    def leave(self, player: str) -> None:
        """It is no more; what it has sent arrives all the same."""
        self._gone.add(player)

    def players(self) -> list[str]:
        """Who is there."""
        return sorted({who for who, _ in self._ways} - self._gone)

    def of(self, player: str = "", server: str = "") -> list[Way]:
        """The ways of this player, or to this server; all if neither is named."""
        return [
            way
            for (who, where), way in list(self._ways.items())
            if player in ("", who) and server in ("", where) and who not in self._gone
        ]

    def do(self, ways: Iterable[Way], what: Callable[[Way], object]) -> None:
        """Do ``what`` to each, in the loop's thread; it is done when this returns."""

        async def act() -> None:
            for way in ways:
                what(way)

        self._thread.run(act())

    def close(self) -> None:
        """End all connections, and the thread."""

        async def end() -> None:
            for way in self._ways.values():
                await way.close()

        self._thread.run(end())
        self._thread.close()
