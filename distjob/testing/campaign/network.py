"""TCP fault proxies between a campaign's workers and the servers, one for each pair.

A proxy can stall, delay, reset or refuse connections. Stalled data is not lost: it arrives late,
even if the worker that sent it has timed out or died. The proxies do not parse the data. They all
run on one event loop in a background thread.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
from collections.abc import Callable, Iterable, Mapping

from distjob.testing.sync_adapter import LoopThread

DELAY = 0.4
"""Seconds of delay that a slow link adds in each direction."""
_CHUNK_SIZE = 1 << 16
_RESET = struct.pack("ii", 1, 0)  # SO_LINGER with a zero timeout: closing sends a TCP reset.


class Link:
    """A proxy on a loopback port that forwards to ``target``. Use it only on its event loop."""

    def __init__(self, target: tuple[str, int]) -> None:
        self.target = target
        self.port = 0
        self._delay = 0.0
        self._refusing = False
        self._forwarding = asyncio.Event()
        self._forwarding.set()
        self._writers: set[asyncio.StreamWriter] = set()
        self._server: asyncio.Server | None = None

    async def open(self) -> None:
        """Start listening on a free port, and store its number in `port`."""
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.port = self._server.sockets[0].getsockname()[1]

    async def close(self) -> None:
        """Reset all connections and stop listening."""
        self.resume()
        self.refuse()
        if self._server is not None:
            self._server.close()

    def stall(self) -> None:
        """Stop forwarding. Data is buffered until `resume`."""
        self._forwarding.clear()

    def resume(self) -> None:
        """Continue forwarding after `stall`."""
        self._forwarding.set()

    def add_delay(self) -> None:
        """Delay all data by `DELAY` seconds."""
        self._delay = DELAY

    def remove_delay(self) -> None:
        """Stop delaying new data."""
        self._delay = 0.0

    def refuse(self) -> None:
        """Reset all connections, and close each new one at once."""
        self._refusing = True
        self.reset()

    def accept(self) -> None:
        """Accept new connections again after `refuse`."""
        self._refusing = False

    def reset(self) -> None:
        """Reset all connections."""
        for writer in self._writers:
            sock = writer.get_extra_info("socket")
            with contextlib.suppress(OSError):
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
            writer.transport.abort()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Connect one client to the target, and forward in both directions until they close."""
        self._writers.add(writer)
        server_writer = None
        try:
            if self._refusing:
                return
            await self._forwarding.wait()
            server_reader, server_writer = await asyncio.open_connection(*self.target)
            self._writers.add(server_writer)
            directions = self._forward(reader, server_writer), self._forward(server_reader, writer)
            await asyncio.gather(*directions, return_exceptions=True)
        except OSError:
            return  # The server is unreachable.
        finally:
            for stream in filter(None, (writer, server_writer)):
                self._writers.discard(stream)
                stream.close()

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Copy data in one direction until the stream ends, applying the delay and any stall."""
        loop = asyncio.get_running_loop()
        queue: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()

        async def deliver() -> None:
            while True:
                due, data = await queue.get()
                await asyncio.sleep(due - loop.time())
                await self._forwarding.wait()
                if not data:
                    return
                writer.write(data)
                await writer.drain()

        delivery = asyncio.create_task(deliver())
        data = b"-"  # Any non-empty value, to enter the loop.
        while data and not delivery.done():
            with contextlib.suppress(OSError):
                data = b""
                data = await reader.read(_CHUNK_SIZE)
            queue.put_nowait((loop.time() + self._delay, data))
        try:
            await delivery
        finally:
            writer.close()


class Links:
    """The fault proxies of all workers, by worker name and server address."""

    def __init__(self) -> None:
        self._thread = LoopThread()
        self._links: dict[tuple[str, str], Link] = {}
        self._removed: set[str] = set()

    def add_worker(self, worker: str, servers: Iterable[str]) -> Mapping[str, str]:
        """Open a proxy to each server for ``worker``. Return the proxy addresses by server."""
        return {server: f"127.0.0.1:{self._open_link(worker, server)}" for server in servers}

    def _open_link(self, worker: str, server: str) -> int:
        """Open one proxy and return its port."""
        host, _, port = server.rpartition(":")

        async def open_link() -> Link:
            link = Link((host, int(port)))
            await link.open()
            return link

        link = self._links[worker, server] = self._thread.run(open_link())
        return link.port

    def remove_worker(self, worker: str) -> None:
        """Exclude a dead worker from future faults. Data that it has sent is still delivered."""
        self._removed.add(worker)

    def workers(self) -> list[str]:
        """Return the names of the workers that have not been removed."""
        return sorted({name for name, _ in self._links} - self._removed)

    def select(self, worker: str = "", server: str = "") -> list[Link]:
        """Return the links of live workers, optionally only of one worker or to one server."""
        return [
            link
            for (name, address), link in list(self._links.items())
            if worker in ("", name) and server in ("", address) and name not in self._removed
        ]

    def apply(self, links: Iterable[Link], action: Callable[[Link], object]) -> None:
        """Call ``action`` on each link in the event loop's thread, and wait until that is done."""

        async def apply_all() -> None:
            for link in links:
                action(link)

        self._thread.run(apply_all())

    def close(self) -> None:
        """Close all proxies and stop the thread."""

        async def close_all() -> None:
            for link in self._links.values():
                await link.close()

        self._thread.run(close_all())
        self._thread.close()
