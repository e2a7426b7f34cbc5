"""A resolver for this process, which knows one name and gives only addresses of the tests."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

NAME = "store.test"


class FakeResolver:
    """Replaces `socket.getaddrinfo`. `NAME` resolves to ``addresses``, whatever the port."""

    def __init__(self) -> None:
        self.addresses: list[tuple[str, int]] = []
        self.lookups = 0
        self.answering = threading.Event()
        """While this is clear, lookups block, as if no DNS server answered."""
        self.answering.set()
        self._real = socket.getaddrinfo

    def __call__(self, host, port, family=0, type=0, proto=0, flags=0):  # noqa: A002
        if host != NAME:
            return self._real(host, port, family, type, proto, flags | socket.AI_NUMERICHOST)
        answering = self.answering
        self.lookups += 1
        answering.wait()
        return [info for to in self.addresses for info in self._real(*to, family, type, proto)]


@contextmanager
def silent_address() -> Iterator[tuple[str, int]]:
    """Provide a loopback address that drops every SYN, because its backlog is full."""
    with ExitStack() as closing:
        address = closing.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        for _ in range(3):
            filler = closing.enter_context(socket.socket())
            filler.settimeout(0)
            with suppress(BlockingIOError):
                filler.connect(address.getsockname())
        yield address.getsockname()
