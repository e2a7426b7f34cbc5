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
from collections.abc import Sequence
from math import inf
from typing import Any

from redis.exceptions import (
    ConnectionError,  # noqa: A004
    RedisError,
    TimeoutError,  # noqa: A004
)

from distjob._util import timeouts
from distjob._util.deadline import left, wait_until
from distjob_redis.client.attempts import Attempts
from distjob_redis.client.pipeline import Pipeline, Request
from distjob_redis.client.server import TOO_LATE, Command, Server
from distjob_redis.client.wire import Wire, open_wire, pack_command
from distjob_redis.subscription import Channel

MAX_UNREAD_BYTES = 32 << 20
"""The limit for unread messages. It equals Redis's default output buffer limit for subscribers."""


class AsyncChannel(Channel):
    """A subscription that is read by its own task, which wakes the receiver for each reply."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._wire: Wire | None = None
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
            async with timeouts.timeout(None if seconds == inf else seconds):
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

    async def _read_loop(self, wire: Wire) -> None:
        try:
            await wire.run(lambda reply: self._on_reply(wire, reply))
        finally:
            await wire.close()

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled():
            task.exception()  # mark it as retrieved, in case the channel is never read again
        self._runtime.wakeup.set()

    def _on_reply(self, wire: Wire, reply: Any) -> None:
        self._unread.append(reply)
        if isinstance(reply, list) and isinstance(reply[-1], bytes):
            self._unread_bytes += len(reply[-1])
        if self._unread_bytes > MAX_UNREAD_BYTES:
            wire.fail(ConnectionError(f"more than {MAX_UNREAD_BYTES} bytes of messages are unread"))
        self._runtime.wakeup.set()


class AsyncServer(Server):
    """A server for the tasks of the event loop in which it was created.

    One background task runs for each connection.
    """

    channel = AsyncChannel

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._loop = asyncio.get_running_loop()
        self._outbox: list[Request] = []
        self.pipeline: Pipeline | None = None
        """The connection for new requests. Earlier ones may still be draining."""
        self._attempts = Attempts(self.timeout)
        self._tasks: set[asyncio.Task[None]] = set()
        self._opening: set[asyncio.Task[None] | None] = set()
        """The tasks that have no connection yet."""
        self._closed = False

    async def send(self, commands: Sequence[Command], *, is_write: bool) -> list[Any]:
        finished = self._loop.create_future()
        request = Request(b"".join(map(pack_command, commands)), len(commands), finished)
        last = self._outbox[-1] if self._outbox else None
        if last is None or last.failure or last.finished.done():  # otherwise a flush will follow
            self._loop.call_soon(self.flush)
        self._outbox.append(request)
        timer = None
        # The watchdog limits only the wait for a reply. Connecting has several steps before that.
        is_connected = self.pipeline is not None and not self.pipeline.is_suspect
        if (seconds := left(inf)) < (self.timeout if is_connected else inf):
            # Only this request fails at its caller's deadline. The connection stays open.
            seconds = max(0.0, seconds)
            timer = self._loop.call_later(seconds, request.time_out, seconds)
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

    async def open_connection(self) -> Wire:
        """Open a new connection. Raises `RedisError`, `OSError` or `StoreError`."""
        try:
            return await open_wire(self._pool, self.address, self._check_connection)
        except (RedisError, OSError) as error:
            await self.diagnose(error)
            raise

    def drop_own_connections(self) -> None:
        pipeline, self.pipeline = self.pipeline, None
        if pipeline is not None:
            pipeline.drain()

    def probe_own_connections(self) -> None:
        if self.pipeline is not None and self.pipeline.is_ready():
            self.pipeline.probe(self._flush_both)

    async def close_own_connections(self) -> None:
        self._closed = True
        self.flush()
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)
        # Open subscriptions close their own connections.
        await self._pool.disconnect(inuse_connections=False)

    def flush(self) -> None:
        """Send the requests in the outbox, if a connection can take them."""
        if self._closed:
            while self._outbox:
                self._outbox.pop().fail(ConnectionError("the client is closed"))
        if not self._outbox:
            return
        pipeline = self.pipeline
        if pipeline is None or pipeline.needs_replacement():
            pipeline = self._connect_or_borrow()
        if pipeline is None:
            return
        if not pipeline.sent and pipeline.wire.has_pending_input():
            # Unexpected input is probably EOF. Retry after it has been read.
            self._loop.call_soon(self.flush)
        else:
            pipeline.send(self._outbox)
            self._outbox.clear()

    def _flush_both(self) -> None:
        self.flush()
        self.twin.flush()

    def _any_pipeline(self) -> Pipeline | None:
        """Return a connection that works, even if it is the twin's or has old credentials."""
        return next((p for p in (self.pipeline, self.twin.pipeline) if p and p.is_ready()), None)

    def _connect_or_borrow(self) -> Pipeline | None:
        """Start to connect if that is due, and return a connection to use in the meantime."""
        if self.pipeline is None and self.twin.pipeline is None:
            for request in self._outbox:
                if request.failure is not None:
                    request.fail(request.failure)
        self._outbox = [request for request in self._outbox if not request.finished.done()]
        other = self._any_pipeline()
        is_wanted = any(request.failure is None for request in self._outbox)
        if is_wanted and self._attempts.is_due(is_served=other is not None):
            self._attempts.begin()
            task = self._loop.create_task(self._run_connection(), name=f"distjob-redis {self.name}")
            self._tasks.add(task)
            self._opening.add(task)
            task.add_done_callback(self._on_task_done)
        if other is not None and (delay := self._attempts.until_borrowing()) > 0:
            self._loop.call_later(delay, self.flush)
            return None
        return other

    async def _run_connection(self) -> None:
        """Connect, and read replies until the connection ends."""
        wait_until(inf)  # this task has inherited the deadline of the call that started it
        pipeline = Pipeline(await self.open_connection(), self.timeout)
        self._opening.discard(asyncio.current_task())
        self._attempts.succeed()
        try:
            # The new connection is not needed if a suspect one has answered first.
            if self.pipeline is None or self.pipeline.needs_replacement():
                self.drop_own_connections()
                self.pipeline = pipeline
                pipeline.send(self._outbox)
                self._outbox.clear()
                self.twin.flush()
                await pipeline.run()
        except (RedisError, OSError) as error:
            if self.pipeline is pipeline:
                self.pipeline = None
            if pipeline.is_suspect or not pipeline.is_draining:
                timed_out = isinstance(error, TimeoutError)
                self.connection_lost(timed_out=timed_out, was_suspect=pipeline.is_suspect)
        finally:
            if self.pipeline is pipeline:
                self.pipeline = None
            await pipeline.wire.close()

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        """Note a failure to connect, and find another connection for the queued requests."""
        self._tasks.discard(task)
        error = asyncio.CancelledError() if task.cancelled() else task.exception()
        if task in self._opening and error is not None:
            self._opening.discard(task)
            for request in self._outbox:
                if not request.finished.done():
                    request.failure = error
            fault = self.to_fault(error) if isinstance(error, RedisError | OSError) else error
            self._attempts.fail(
                fault, is_served=not task.cancelled() and bool(self._any_pipeline())
            )
        self._flush_both()
