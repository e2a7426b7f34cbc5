"""A network between this process and a store: one name and one loopback relay for each server.

The resolver also maps each server's own address to its relay. So a client uses the relays for the
addresses that a sentinel or a cluster node announces, too.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress

from distjob.testing.sync_adapter import LoopThread


async def close_listener(listener: asyncio.Server) -> None:
    """Close ``listener``. asyncio leaks a connection that it has accepted just before `close`."""
    for sock in listener.sockets:
        listener.get_loop().remove_reader(sock.fileno())
    for _ in range(3):  # such a connection gets its transport, its task, and its task's first step
        await asyncio.sleep(0)
    listener.close()


class Relay:
    """Forwards connections to one server."""

    def __init__(self, network: Network, target: tuple[str, int]) -> None:
        self.target = target
        self.address = ("", 0)
        self.accepted = 0
        self.clients: set[asyncio.StreamWriter] = set()
        self._network = network
        self._listener: asyncio.Server | None = None

    def listen(self, tls: ssl.SSLContext | None = None, ip: str = "127.0.0.1") -> None:
        """Move to a new address. Open connections stay."""
        start = asyncio.start_server(self._serve, ip, 0, ssl=tls, backlog=1000)
        listener = self._network.thread.run(start)
        self.refuse()
        self._listener, self.address = listener, listener.sockets[0].getsockname()[:2]

    def refuse(self) -> None:
        """Refuse new connections. Open ones stay."""
        if self._listener is not None:
            self._network.thread.run(close_listener(self._listener))

    def cut(self) -> None:
        """Close the open connections."""
        self._call(lambda: [client.transport.abort() for client in self.clients])

    def _call(self, function: Callable[[], object]) -> None:
        async def call() -> None:
            function()

        self._network.thread.run(call())

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.accepted += 1
        self.clients.add(writer)
        try:
            replies, server = await asyncio.open_connection(*self.target)
            await asyncio.gather(self._forward(reader, server), self._forward(replies, writer))
        finally:
            writer.transport.abort()
            self.clients.discard(writer)

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while data := await reader.read(1 << 20):
                await asyncio.sleep(self._network.delay)
                if not writer.is_closing():
                    writer.write(data)
        writer.transport.abort()


class Network:
    """The relays for ``servers``, and a replacement for `socket.getaddrinfo` that asks no DNS."""

    def __init__(self, servers: Sequence[tuple[str, int]]) -> None:
        self.thread = LoopThread()
        self.delay = 0.0
        """The seconds that data takes in each direction."""
        self.on_lookup: Callable[[str], object] = lambda _: None
        """Called with each name that is looked up. It may block or raise."""
        self.closed = threading.Event()
        self.relays = [Relay(self, server) for server in servers]
        self.names = {f"node{index}.test": relay for index, relay in enumerate(self.relays)}
        self._real = socket.getaddrinfo
        for relay in self.relays:
            relay.listen()

    def getaddrinfo(self, host, port, family=0, type=0, proto=0, flags=0):  # noqa: A002
        name = host.encode("idna").decode().lower().removesuffix(".")
        if relay := self.names.get(name):
            self.on_lookup(name)
        else:
            relay = next((relay for relay in self.relays if relay.target == (host, port)), None)
        address = relay.address if relay else (host, port)
        return self._real(*address, family, type, proto, flags | socket.AI_NUMERICHOST)

    def break_dns(self, how: str) -> None:
        """Make each later lookup fail, at once if ``how`` is "fails", or else after the test."""

        def look_up(_: str) -> None:
            if how != "fails":
                self.closed.wait()
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")

        self.on_lookup = look_up

    def cut(self) -> None:
        """Close all connections."""
        for relay in self.relays:
            relay.cut()

    def close(self) -> None:
        async def finish() -> None:
            if tasks := asyncio.all_tasks() - {asyncio.current_task()}:
                await asyncio.wait(tasks, timeout=10)

        self.closed.set()
        for relay in self.relays:
            relay.refuse()
        self.cut()
        self.thread.run(finish())
        self.thread.close()
