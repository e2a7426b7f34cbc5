"""Close the connections of clients that send no request or do not read the response.

uvicorn waits for such a client without a time limit, and accepts connections until the process has
no file descriptors left. Here the server waits at most `CLIENT_TIMEOUT` seconds for a client. At
the connection limit it closes the connection that it has been waiting for longest, so that a new
request, such as a health check, is still answered.
"""

from __future__ import annotations

import asyncio
import resource
import socket
from typing import Any, ClassVar

import h11
from uvicorn.protocols.http.h11_impl import H11Protocol

CLIENT_TIMEOUT = 10.0
"""Seconds in which a client must send a whole request, or read the next part of a response."""
ACCEPT_BATCH = 16
"""The number of connections that asyncio may accept before they are counted."""
_SEND_BUFFER_BYTES = 65_536
"""The kernel's buffer for each connection. By default it grows to 4 MiB for a stalled reader."""
_WANTED_DESCRIPTORS = 2_048
_RESERVED_DESCRIPTORS = 256
"""File descriptors for the store, and for connections that are being accepted or closed."""


def raise_descriptor_limit() -> int:
    """Raise the soft limit of open files if it is low, and return the connection limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    usable = _WANTED_DESCRIPTORS
    if hard != resource.RLIM_INFINITY:
        usable = min(usable, hard)
    if soft != resource.RLIM_INFINITY and soft < usable:
        resource.setrlimit(resource.RLIMIT_NOFILE, (usable, hard))
    return max(usable - _RESERVED_DESCRIPTORS, usable // 2)


def limited_protocol(limit: int) -> type[asyncio.Protocol]:
    """Return a class for uvicorn's ``http`` option that allows ``limit`` connections."""
    return type("LimitedProtocol", (_LimitedProtocol,), {"_limit": limit, "_timers": {}})


class _LimitedProtocol(H11Protocol):
    """One HTTP connection, with a timer that runs while the server waits for the client."""

    _limit: ClassVar[int]
    _timers: ClassVar[dict[_LimitedProtocol, asyncio.TimerHandle]]
    """The running timers of all the server's connections, oldest first."""

    def connection_made(self, transport: Any) -> None:
        super().connection_made(transport)
        # An option of the listener would not reach the connections that are already in its queue.
        sock = transport.get_extra_info("socket")
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BUFFER_BYTES)
        transport.set_write_buffer_limits(0)  # Any unsent byte calls pause_writing().
        self._update_timer()
        if len(self.connections) > self._limit:
            next(iter(self._timers)).drop()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._stop_timer()

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        self._update_timer()

    def on_response_complete(self) -> None:
        super().on_response_complete()
        self._update_timer()

    def pause_writing(self) -> None:
        super().pause_writing()
        self._update_timer()

    def resume_writing(self) -> None:
        super().resume_writing()
        self._stop_timer()
        self._update_timer()

    def drop(self) -> None:
        """Close the connection at once, and discard the data that the client has not read."""
        self._stop_timer()
        self.transport.abort()

    def _update_timer(self) -> None:
        """Run the timer while the client must act. Part of a request does not restart it."""
        if not (self.flow.write_paused or self.conn.their_state in (h11.IDLE, h11.SEND_BODY)):
            self._stop_timer()
        elif self not in self._timers and self in self.connections:
            self._timers[self] = self.loop.call_later(CLIENT_TIMEOUT, self.drop)

    def _stop_timer(self) -> None:
        if timer := self._timers.pop(self, None):
            timer.cancel()
