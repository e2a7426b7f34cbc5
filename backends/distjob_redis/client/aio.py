"""The asyncio connections to one Redis server: a command pipeline and subscriptions.

All calls share one pipelined connection. A command waits in the outbox until the next iteration of
the event loop, and is then sent with all others that have been queued. Replies arrive in the order
of the commands. No command is ever sent twice: when the connection is lost, the commands already
sent fail, and those still in the outbox are sent on the next connection.

Session renewals have a second pipeline, so that other calls cannot delay them. Each subscription
has its own connection and reader task.
"""

from __future__ import annotations

import asyncio
import builtins
from collections import deque
from collections.abc import Sequence
from math import inf
from typing import Any

import msgspec
from redis.exceptions import (
    ConnectionError,  # noqa: A004
    InvalidResponse,
    RedisError,
    TimeoutError,  # noqa: A004
)

from distjob._util.deadline import left, wait_until
from distjob.backend.connection import StoreError
from distjob_redis.client.server import TOO_LATE, Command, Server
from distjob_redis.client.wire import PublicApiWire, open_wire, pack_command
from distjob_redis.subscription import Channel

GRACE = 0.01
"""Extra seconds before a timeout, to read a reply that arrived while the event loop was blocked."""
FEW_SENDS, QUIET_PERIOD = 4, 0.5
"""For this many sends after this many seconds without one, the last reply cancels the watchdog.

An idle client is then not woken for nothing. A busy one saves the cost of a timer for each request.
"""
MAX_UNREAD_BYTES = 32 << 20
"""The limit for unread messages. It equals Redis's default output buffer limit for subscribers."""

_CONNECTION_CLOSED = ConnectionError("the connection was closed")


class AsyncChannel(Channel):
    """A subscription that is read by its own task, which wakes the receiver for each reply."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._wire: PublicApiWire | None = None
        self._task: asyncio.Task[None] | None = None
        self._unread: list[Any] = []
        self._unread_bytes = 0
        """The total size of the unread messages."""

    async def prod(self) -> None:
        """Ping the server."""
        if self._wire is not None:
            self._wire.write(pack_command(("PING",)))

    async def close(self) -> None:
        task, self._task = self._task, None
        self._messages = []
        if task is not None and not task.done():
            task.cancel()
            await asyncio.wait([task])

    async def _connect(self) -> None:
        seconds = left(inf)
        try:
            async with asyncio.timeout(None if seconds == inf else seconds):
                wire = self._wire = await self._server.open_connection()
        except builtins.TimeoutError as error:
            raise self._server.to_fault(TimeoutError(TOO_LATE)) from error
        except (RedisError, OSError) as error:
            raise self._server.to_fault(error) from error
        self._unread, self._unread_bytes = [], 0
        self._task = asyncio.create_task(self._read_loop(wire), name="distjob-redis subscription")
        self._task.add_done_callback(self._on_task_done)
        wire.write(pack_command(self._command))

    def _read(self) -> list[Any]:
        replies, self._unread, self._unread_bytes = self._unread, [], 0
        try:
            if self._task is not None and self._task.done():
                if replies:
                    # Return the replies first, and wake the receiver again so that its next call
                    # raises the error. It has already consumed the signal for the task's end.
                    self._runtime.wakeup.set()
                else:
                    self._task.result()
            for reply in replies:
                if isinstance(reply, RedisError):
                    raise reply
        except (RedisError, OSError) as error:
            raise self._server.to_fault(error) from error
        return replies

    async def _read_loop(self, wire: PublicApiWire) -> None:
        try:
            await wire.run(lambda reply: self._on_reply(wire, reply), pushes=True)
        finally:
            await wire.close()

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled():
            task.exception()  # mark it as retrieved, in case the channel is never read again
        self._runtime.wakeup.set()

    def _on_reply(self, wire: PublicApiWire, reply: Any) -> None:
        self._unread.append(reply)
        if isinstance(reply, list) and isinstance(reply[-1], bytes):
            self._unread_bytes += len(reply[-1])
        if self._unread_bytes > MAX_UNREAD_BYTES:
            wire.fail(ConnectionError(f"more than {MAX_UNREAD_BYTES} bytes of messages are unread"))
        self._runtime.wakeup.set()


class _Request(msgspec.Struct, eq=False):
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
    """The error that failed the request."""


class AsyncServer(Server):
    """A server for the tasks of the event loop in which it was created.

    One background task runs while it is connected.
    """

    channel = AsyncChannel

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._loop = asyncio.get_running_loop()
        self._outbox: list[_Request] = []
        self._sent: deque[_Request] = deque()
        self._wire: PublicApiWire | None = None
        self._used = False
        """Whether a command has been sent on the current connection."""
        self._draining = False
        """Whether the connection accepts no more commands and closes after its last reply."""
        self._task: asyncio.Task[None] | None = None
        self._watchdog: asyncio.TimerHandle | None = None
        self._last_send = 0.0
        self._recent_sends = 0
        """The number of sends since the last `QUIET_PERIOD`."""
        self._timed_out: _Request | None = None
        """The request that has exceeded the timeout and is in its grace period."""
        self._closed = False

    async def send(self, commands: Sequence[Command], *, is_write: bool) -> list[Any]:
        finished = self._loop.create_future()
        request = _Request(b"".join(map(pack_command, commands)), len(commands), finished)
        if not self._outbox:  # otherwise a flush is scheduled, or a connection is being opened
            self._loop.call_soon(self._flush)
        self._outbox.append(request)
        timer = None
        # The watchdog limits only the wait for a reply. Connecting has several steps before that.
        is_connected = self._wire is not None and not self._draining
        if (seconds := left(inf)) < (self.timeout if is_connected else inf):
            timer = self._loop.call_later(max(0.0, seconds), self._expire_request, request, seconds)
        try:
            await finished
        finally:
            if timer is not None:
                timer.cancel()
        if (failure := request.failure) is not None:
            if isinstance(failure, RedisError | OSError):
                raise self.to_fault(failure, is_write=is_write and request.sent_at > 0) from failure
            raise failure
        for reply in request.replies:
            if isinstance(reply, RedisError):
                return self.convert_errors(request.replies, is_write=is_write)
        return request.replies

    async def open_connection(self) -> PublicApiWire:
        """Open a new connection. Raises `RedisError`, `OSError` or `StoreError`."""
        try:
            return await open_wire(self._pool, self.address, self._check_connection)
        except (RedisError, OSError) as error:
            await self.diagnose(error)
            raise

    def drop_own_connections(self) -> None:
        self._drain()

    async def close_own_connections(self) -> None:
        self._closed = True
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
        # Open subscriptions close their own connections.
        await self._pool.disconnect(inuse_connections=False)

    def _expire_request(self, request: _Request, seconds: float) -> None:
        """Fail one request at its caller's deadline. The connection stays open for the others."""
        if not request.finished.done():
            request.failure = TimeoutError(f"no reply within {seconds:.1f} s")
            request.finished.set_result(None)

    def _flush(self) -> None:
        """Send the requests in the outbox, or open a connection if there is none."""
        wire = self._wire
        if wire is None:
            self._connect()
            return
        if wire.is_closing():
            return  # the outbox is sent on the next connection
        if self._used:
            if wire.is_outdated():
                self._drain()
            if self._draining:
                return
            if not self._sent and wire.has_pending_input():
                # Unexpected input is probably EOF. Retry after it has been read.
                self._loop.call_soon(self._flush)
                return
        self._send(wire)

    def _send(self, wire: PublicApiWire) -> None:
        now = self._loop.time()
        data = []
        for request in self._outbox:
            if not request.finished.done():  # never send a request that was cancelled or timed out
                request.sent_at = now
                data.append(request.data)
                self._sent.append(request)
        self._outbox.clear()
        if data:
            wire.write(b"".join(data))
            self._used = True
            self._recent_sends = (
                self._recent_sends + 1 if now < self._last_send + QUIET_PERIOD else 1
            )
            self._last_send = now
            if self._watchdog is None:
                self._watchdog = self._loop.call_at(now + self.timeout, self._check_timeout)

    def _on_reply(self, reply: Any) -> None:
        """Add a reply to the oldest outstanding request, and complete it after its last reply."""
        if not self._sent:
            raise InvalidResponse("received a reply without a pending command")
        request = self._sent[0]
        request.replies.append(reply)
        if len(request.replies) < request.reply_count:
            return
        self._sent.popleft()
        if not request.finished.done():
            request.finished.set_result(None)
        if not self._sent and self._recent_sends <= FEW_SENDS:
            self._cancel_watchdog()
        if self._draining:
            self._drain()

    def _cancel_watchdog(self) -> None:
        if self._watchdog is not None:
            self._watchdog.cancel()
            self._watchdog = None

    def _drain(self) -> None:
        """Stop sending on the connection, and close it once no replies are outstanding."""
        if self._wire is not None:
            self._draining = True
            if not self._sent:
                self._wire.fail(ConnectionError("the connection was closed in order to reconnect"))

    def _check_timeout(self) -> None:
        """Fail the connection if the oldest outstanding request has timed out."""
        self._watchdog = None
        if not self._sent or self._wire is None:
            return
        oldest = self._sent[0]
        next_check = oldest.sent_at + self.timeout
        if next_check <= self._loop.time():
            if self._timed_out is oldest:
                self._wire.fail(TimeoutError(f"no reply within {self.timeout:g} s"))
                return
            self._timed_out = oldest
            next_check = self._loop.time() + GRACE
        self._watchdog = self._loop.call_at(next_check, self._check_timeout)

    def _connect(self) -> None:
        if self._closed:
            self._fail(self._outbox, ConnectionError("the client is closed"))
        elif self._outbox and (self._task is None or self._task.done()):
            self._task = self._loop.create_task(
                self._run_connection(), name=f"distjob-redis {self.name}"
            )
            self._task.add_done_callback(self._on_task_done)

    async def _run_connection(self) -> None:
        """Connect and read replies. Reconnect if requests are queued when the connection ends."""
        wait_until(inf)  # this task has inherited the deadline of the call that started it
        while self._outbox:
            try:
                wire = await self.open_connection()
            except (RedisError, OSError, StoreError) as error:
                self._fail(self._outbox, error)
                break
            self._wire, self._used, self._draining = wire, False, False
            try:
                self._send(wire)
                await wire.run(self._on_reply)
            # Fail the sent requests now: replies on the next connection belong to other requests.
            except BaseException as error:
                self._fail(
                    self._sent,
                    _CONNECTION_CLOSED if isinstance(error, asyncio.CancelledError) else error,
                )
                if not isinstance(error, RedisError | OSError):
                    raise
                if not self._draining:
                    self.connection_lost(timed_out=isinstance(error, TimeoutError))
            finally:
                self._wire = None
                self._cancel_watchdog()
                await wire.close()
        self._task = None

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        """Fail the queued requests if the connection task was cancelled or crashed."""
        if task is self._task:
            self._task = None
            error = None if task.cancelled() else task.exception()
            self._fail(self._outbox, error or _CONNECTION_CLOSED)

    def _fail(self, requests: list[_Request] | deque[_Request], error: BaseException) -> None:
        for request in requests:
            if not request.finished.done():
                request.failure = error
                request.finished.set_result(None)
        requests.clear()
