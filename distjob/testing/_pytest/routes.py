"""One test's route to its store. Cutting it affects all processes of that test, and no others."""

from __future__ import annotations

import secrets
import socket
import sqlite3
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

from distjob._util import clock
from distjob.testing._pytest.servers import Server
from distjob.testing.tcp_proxy import Proxy

_NOTICE_TIMEOUT = 2.0
"""Seconds for clients to notice the start or end of an outage. A frozen client never does."""


class FileRoute:
    """A symbolic link to a new SQLite file in ``folder``."""

    def __init__(self, folder: Path) -> None:
        self._link, self._file = folder / "jobs.db", folder / "store.db"
        self._file.touch()
        self._point_at(self._file)
        self.settings = {
            "backend": "sqlite",
            "sqlite": {"path": str(self._link)},
            "namespace": f"test-{secrets.token_hex(8)}",
            "disposable": True,
        }

    @contextmanager
    def outage(self) -> Iterator[None]:
        """Point the link at another file, which is locked.

        Open clients check the file's identity in each request, and new ones wait for the lock.
        Both raise BackendUnavailable. A lock on the store's own file would not stop reads.
        """
        locked = self._file.with_name("outage.db")
        with closing(sqlite3.connect(locked, check_same_thread=False)) as connection:
            connection.execute("BEGIN EXCLUSIVE")
            self._point_at(locked)
            try:
                yield
            finally:
                self._point_at(self._file)

    def close(self) -> None:
        """Leave the files to pytest, which keeps those of its last runs."""

    def _point_at(self, file: Path) -> None:
        new = self._link.with_suffix(".new")
        new.symlink_to(file)
        new.replace(self._link)  # atomic: a client that found no link would create another store


class ServerRoute(Proxy):
    """A proxy to a new namespace on a server."""

    def __init__(self, server: Server) -> None:
        self._down = threading.Event()
        super().__init__(server.address)
        self.settings = server.settings_for_test(self.address)

    @contextmanager
    def outage(self) -> Iterator[None]:
        """Close all connections, and each new one when its handshake begins.

        The listener stays open. A forked child has a copy of it, which only Linux could shut down,
        and the kernel could give a free port to another test.
        """
        self.stall()  # the proxy's thread now leaves the sockets alone
        with ExitStack() as stack:
            clients = [stack.enter_context(client.dup()) for client in self._clients]
            self._down.set()
            stack.callback(self._down.clear)
            self.cut()
            self.flow()
            _wait_for_close(clients)
            yield
        if self.settings["backend"] == "zookeeper":  # kazoo reconnects after a backoff, not on use
            deadline = clock.monotonic() + _NOTICE_TIMEOUT
            while len(self._clients) < len(clients) and clock.monotonic() < deadline:
                time.sleep(0.01)

    def _should_drop(self, sock: socket.socket, data: bytes) -> bool:
        return self._down.is_set() or super()._should_drop(sock, data)

    def _cut(self, sock: socket.socket) -> None:
        for end in (sock, self._peers[sock]):
            with suppress(OSError):  # the peer has reset the connection
                end.shutdown(socket.SHUT_WR)  # a copy of the socket would keep it open
        super()._cut(sock)


def _wait_for_close(clients: list[socket.socket]) -> None:
    """Wait until the clients close their ends. Until then, a write would be in doubt."""
    deadline = clock.monotonic() + _NOTICE_TIMEOUT
    for client in clients:
        client.settimeout(max(0.0, deadline - clock.monotonic()))
        with suppress(OSError):  # a reset, or the timeout
            while client.recv(1 << 16):
                pass
