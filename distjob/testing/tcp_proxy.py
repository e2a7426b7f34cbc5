"""A TCP proxy on loopback that drops or delays requests, replies and connections on command.

One thread forwards all bytes and also executes the commands, so a command is in effect when its
method returns. The proxy knows no protocol: the data of one ``recv`` from a client counts as one
request.
"""

from __future__ import annotations

import contextlib
import queue
import selectors
import socket
import struct
import threading
from collections.abc import Callable
from types import TracebackType
from typing import Self

_RESET = struct.pack("ii", 1, 0)  # SO_LINGER with a zero timeout: closing sends a TCP reset.


class Proxy:
    """Forwards connections from 127.0.0.1:``port`` to a server until it is closed.

    Args:
        target: The server's host and port.
    """

    def __init__(self, target: tuple[str, int]) -> None:
        self._target = target
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self._wakeup_writer, self._wakeup_reader = socket.socketpair()
        self._commands: queue.SimpleQueue[tuple[Callable[[], None], threading.Event]]
        self._commands = queue.SimpleQueue()
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._wakeup_reader, selectors.EVENT_READ)
        self._selector.register(self._listener, selectors.EVENT_READ)
        self._peers: dict[socket.socket, socket.socket] = {}
        self._clients: set[socket.socket] = set()
        self._muted_servers: set[socket.socket] = set()
        """Connections to the server whose replies are dropped."""
        self._drop_request_pattern: bytes | None = None
        self._drop_reply_pattern: bytes | None = None
        self._keep_open = False
        """Whether a connection stays open after its reply was dropped, so that it appears to hang.
        """
        self._stalled = False
        self._stall_at: tuple[int, threading.Event] | None = None
        """The value of `requests` at which the next request causes a stall, and its event."""
        self._closed = False
        self._hold_pattern: bytes | None = None
        self.delay = 0.0
        """Seconds for which the proxy pauses before it forwards the data that has arrived."""
        self.requests = 0
        """The number of requests that clients have sent."""
        self.most_connections = 0
        """The highest number of clients that were connected at one time."""
        self.reply_bytes = 0
        """The number of bytes that the server has sent."""
        self.request_starts: list[bytes] = []
        """The first bytes of each request."""
        self._held: list[tuple[socket.socket, socket.socket, bytes]] = []
        """The delayed requests, as (client socket, server socket, data)."""
        self.holding = threading.Event()
        """Set when `hold_next_request` has caught its request."""
        self.dropped = threading.Event()
        """Set when a request or reply has been dropped."""
        self._thread = threading.Thread(target=self._run, name="proxy", daemon=True)
        self._thread.start()

    def drop_next_reply(self, to: bytes = b"") -> None:
        """Forward the next request that contains ``to``, drop its reply and disconnect."""

        def arm() -> None:
            self._drop_reply_pattern, self._keep_open = to, False

        self._execute(arm)

    def swallow_replies(self, to: bytes = b"") -> None:
        """Forward the next request that contains ``to``, then drop all replies on its connection.

        The connection stays open until `cut` is called.
        """

        def arm() -> None:
            self._drop_reply_pattern, self._keep_open = to, True

        self._execute(arm)

    def drop_next_request(self, holding: bytes = b"") -> None:
        """Drop the next request that contains ``holding`` and close its connection."""

        def arm() -> None:
            self._drop_request_pattern = holding

        self._execute(arm)

    @property
    def address(self) -> str:
        """The "host:port" to which clients connect."""
        return f"127.0.0.1:{self.port}"

    def hold_next_request(self, holding: bytes = b"") -> None:
        """Delay the next request containing ``holding`` until `release`. Its connection hangs."""

        def arm() -> None:
            self._hold_pattern = holding

        self._execute(arm)

    def release(self) -> None:
        """Send the delayed requests to the server. Later data on their connections is lost."""

        def release() -> None:
            for _, server, data in self._held:
                server.sendall(data)

        self._execute(release)

    def stall(self) -> None:
        """Stop forwarding and accepting, but keep connections open, as in a network partition."""

        def stop() -> None:
            self._stalled = True

        self._execute(stop)

    def stall_after(self, requests: int) -> threading.Event:
        """Forward ``requests`` more requests and their replies, and `stall` before the next one.

        Returns:
            An event that is set when the stall begins.
        """
        stalled = threading.Event()

        def arm() -> None:
            self._stall_at = self.requests + requests, stalled

        self._execute(arm)
        return stalled

    def flow(self) -> None:
        """Resume after `stall`. Data that was sent in the meantime is delivered late."""

        def resume() -> None:
            self._stalled, self._stall_at = False, None

        self._execute(resume)

    def cut(self) -> None:
        """Close all connections, but accept new ones. Delayed requests can still be released."""
        self._execute(self._cut_all)

    def reset(self) -> None:
        """Like `cut`, but with a TCP reset in place of an orderly close."""

        def reset() -> None:
            for sock in self._peers:
                with contextlib.suppress(OSError):  # the peer may have reset it already
                    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
            self._cut_all()

        self._execute(reset)

    def refuse(self) -> None:
        """Close all connections and refuse new ones."""

        def refuse() -> None:
            self._cut_all()
            self._selector.unregister(self._listener)
            self._listener.close()

        self._execute(refuse)

    def accept(self) -> None:
        """Accept connections again after `refuse`, on the same port."""

        def accept() -> None:
            self._listener = socket.create_server(("127.0.0.1", self.port))
            self._selector.register(self._listener, selectors.EVENT_READ)

        self._execute(accept)

    def close(self) -> None:
        """Close all connections and stop the proxy's thread."""

        def end() -> None:
            self._cut_all()
            self._closed = True

        self._execute(end)
        self._thread.join()
        for client, server, _ in self._held:
            client.close()
            server.close()
        for sock in (self._listener, self._wakeup_writer, self._wakeup_reader):
            sock.close()
        self._selector.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def _execute(self, command: Callable[[], None]) -> None:
        """Run ``command`` in the proxy's thread and wait until it has finished."""
        done = threading.Event()
        self._commands.put((command, done))
        self._wakeup_writer.send(b"!")
        done.wait()

    def _run(self) -> None:
        while not self._closed:
            ready = [key.fileobj for key, _ in self._selector.select()]
            if self._wakeup_reader in ready or self._stalled:
                self._wakeup_reader.recv(1)
                command, done = self._commands.get()
                command()
                done.set()
                continue
            if self.delay:
                threading.Event().wait(self.delay)
            for sock in ready:
                if sock is self._listener:
                    self._accept_client()
                elif sock in self._clients and self._begin_stall():
                    break
                elif isinstance(sock, socket.socket) and sock in self._peers:
                    self._forward(sock)

    def _begin_stall(self) -> bool:
        """Stall if `stall_after` allows no further request, and return whether it is so."""
        if self._stall_at is not None and self.requests >= self._stall_at[0]:
            self._stalled = True
            self._stall_at[1].set()
        return self._stalled

    def _accept_client(self) -> None:
        """Accept a client and connect it to the server."""
        client, _ = self._listener.accept()
        try:
            server = socket.create_connection(self._target)
        except OSError:
            client.close()
            return
        self._clients.add(client)
        self.most_connections = max(self.most_connections, len(self._clients))
        self._peers |= {client: server, server: client}
        for sock in (client, server):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._selector.register(sock, selectors.EVENT_READ)

    def _forward(self, sock: socket.socket) -> None:
        """Read from ``sock``, then forward, drop or delay the data."""
        try:
            data = sock.recv(1 << 16)
        except OSError:
            data = b""
        if data and sock in self._clients:
            self.requests += 1
            self.request_starts.append(data[:64])
        else:
            self.reply_bytes += len(data)
        drop = bool(data) and self._should_drop(sock, data)
        if not data or (drop and not (self._keep_open and sock in self._muted_servers)):
            self._cut(sock)
        if not data or drop:
            return
        if self._hold_pattern is not None and sock in self._clients and self._hold_pattern in data:
            self._hold_pattern = None
            self._held.append((sock, self._peers[sock], data))
            self._detach(sock)
            self.holding.set()
            return
        with contextlib.suppress(OSError):  # a broken peer is closed when it is next read
            self._peers[sock].sendall(data)

    def _should_drop(self, sock: socket.socket, data: bytes) -> bool:
        """Return whether ``data`` from ``sock`` must be dropped. A pattern matches only once."""
        drop = False
        if sock not in self._clients:
            drop = sock in self._muted_servers
        elif self._drop_request_pattern is not None and self._drop_request_pattern in data:
            self._drop_request_pattern, drop = None, True
        elif self._drop_reply_pattern is not None and self._drop_reply_pattern in data:
            self._drop_reply_pattern = None
            self._muted_servers.add(self._peers[sock])
        if drop:
            self.dropped.set()
        return drop

    def _cut(self, sock: socket.socket) -> None:
        """Close ``sock`` and its peer."""
        for end in self._detach(sock):
            end.close()

    def _detach(self, sock: socket.socket) -> tuple[socket.socket, socket.socket]:
        """Stop forwarding between ``sock`` and its peer, and return both sockets, still open."""
        ends = sock, self._peers[sock]
        for end in ends:
            self._selector.unregister(end)
            del self._peers[end]
            self._clients.discard(end)
            self._muted_servers.discard(end)
        return ends

    def _cut_all(self) -> None:
        for client in list(self._clients):
            self._cut(client)
        for client, _, _ in self._held:
            client.close()
