"""One asyncio connection on which many requests are outstanding. Replies arrive in their order."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

import msgspec
from redis.exceptions import (
    ConnectionError,  # noqa: A004
    InvalidResponse,
    TimeoutError,  # noqa: A004
)

from distjob_redis.client.wire import Wire, pack_command

GRACE = 0.01
"""Extra seconds before a timeout, to read a reply that arrived while the event loop was blocked."""
FEW_SENDS, QUIET_PERIOD = 4, 0.5
"""For this many sends after this many seconds without one, the last reply cancels the watchdog.

An idle client is then not woken for nothing. A busy one saves the cost of a timer for each request.
"""


class Request(msgspec.Struct, eq=False):
    """One or more commands that are sent together."""

    data: bytes
    reply_count: int
    """The number of replies to wait for."""
    finished: asyncio.Future[None]
    """Resolved when all replies have arrived or the request has failed."""
    sent_at: float = 0.0
    """The event loop time at which the request was sent; 0.0 if it was not sent."""
    replies: list[Any] = []
    failure: BaseException | None = None
    """The error that failed the request. While it is queued: that of an attempt to connect."""

    def fail(self, error: BaseException) -> None:
        """Finish the request with ``error``, unless it is finished."""
        if not self.finished.done():
            is_cancelled = isinstance(error, asyncio.CancelledError)
            self.failure = ConnectionError("the connection was closed") if is_cancelled else error
            self.finished.set_result(None)

    def time_out(self, waited: float) -> None:
        """Fail the request after ``waited`` seconds. An earlier error in `failure` is kept."""
        self.fail(self.failure or TimeoutError(f"no reply within {waited:.1f} s"))


class Pipeline:
    """Matches the replies on ``wire`` to requests, and ends it if one takes ``timeout`` seconds."""

    def __init__(self, wire: Wire, timeout: float) -> None:
        self.wire = wire
        self._timeout = timeout
        self._loop = asyncio.get_running_loop()
        self.sent: deque[Request] = deque()
        self.is_suspect = False
        self.is_draining = False
        """Whether the connection closes after its last reply."""
        self._watchdog: asyncio.TimerHandle | None = None
        self._last_send = 0.0
        self._recent_sends = 0
        """The number of sends since the last `QUIET_PERIOD`."""
        self._timed_out: Request | None = None
        """The request that has exceeded the timeout and is in its grace period."""

    async def run(self) -> None:
        """Read replies until the connection ends. Then fail the outstanding requests, and raise."""
        try:
            await self.wire.run(self._on_reply)
        except BaseException as error:
            while self.sent:
                request = self.sent.popleft()
                if isinstance(error, TimeoutError):  # only the oldest has waited the whole timeout
                    request.time_out(self._loop.time() - request.sent_at)
                else:
                    request.fail(error)
            raise
        finally:
            self._cancel_watchdog()

    def is_ready(self) -> bool:
        """Return whether requests may be sent."""
        return not (self.is_suspect or self.wire.is_closing())

    def needs_replacement(self) -> bool:
        """Return whether the connection is not ready, or redis-py wants to reconnect."""
        return self.is_suspect or self.wire.is_closing() or self.wire.is_outdated()

    def probe(self, on_answer: Callable[[], None]) -> None:
        """Make the connection suspect until it has answered a PING."""
        ping = Request(pack_command(("PING",)), 1, self._loop.create_future())

        def on_finished(_: object) -> None:
            if ping.failure is None:
                self.is_suspect = False
                on_answer()

        ping.finished.add_done_callback(on_finished)
        self.is_suspect = True
        self.send([ping])

    def send(self, requests: Iterable[Request]) -> None:
        """Send ``requests`` in one write."""
        now = self._loop.time()
        data = []
        for request in requests:
            if not request.finished.done():  # never send a request that was cancelled or timed out
                request.sent_at, request.failure = now, None
                data.append(request.data)
                self.sent.append(request)
        if data:
            self.wire.write(b"".join(data))
            self._recent_sends = (
                self._recent_sends + 1 if now < self._last_send + QUIET_PERIOD else 1
            )
            self._last_send = now
            if self._watchdog is None:
                self._watchdog = self._loop.call_at(now + self._timeout, self._check_timeout)

    def _on_reply(self, reply: Any) -> None:
        """Add a reply to the oldest outstanding request, and complete it after its last reply."""
        if not self.sent:
            raise InvalidResponse("received a reply without a pending command")
        request = self.sent[0]
        request.replies.append(reply)
        if len(request.replies) < request.reply_count:
            return
        self.sent.popleft()
        if not request.finished.done():
            request.finished.set_result(None)
        if not self.sent and self._recent_sends <= FEW_SENDS:
            self._cancel_watchdog()
        if self.is_draining:
            self.drain()

    def _cancel_watchdog(self) -> None:
        if self._watchdog is not None:
            self._watchdog.cancel()
            self._watchdog = None

    def drain(self) -> None:
        """Close the connection once no replies are outstanding."""
        self.is_draining = True
        if not self.sent:
            self.wire.fail(ConnectionError("the connection was closed in order to reconnect"))

    def _check_timeout(self) -> None:
        """Fail the connection if the oldest outstanding request has timed out."""
        self._watchdog = None
        if not self.sent:
            return
        oldest = self.sent[0]
        next_check = oldest.sent_at + self._timeout
        if next_check <= self._loop.time():
            if self._timed_out is oldest:
                self.wire.fail(TimeoutError("the oldest request has timed out"))
                return
            self._timed_out = oldest
            next_check = self._loop.time() + GRACE
        self._watchdog = self._loop.call_at(next_check, self._check_timeout)
