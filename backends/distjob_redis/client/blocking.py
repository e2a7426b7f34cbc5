"""The blocking connections to one Redis server.

A call that finds an idle connection uses it in the calling thread. All others go to `batching`.

redis-py knows nothing of a call's deadline while it connects, and a credential provider can block
for any time. So connections are opened in another thread, for which the call waits.
"""

from __future__ import annotations

import inspect
import os
import threading
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import copy_context
from math import inf
from typing import Any

from redis.exceptions import (
    ConnectionError,  # noqa: A004
    RedisError,
    ResponseError,
    TimeoutError,  # noqa: A004
)

from distjob._util.deadline import left, wait_until
from distjob.backend._net.inherited import disconnect_in_children
from distjob.backend.interrupts import ThreadEvent
from distjob.backend.runtime import run_sync
from distjob_redis.client.batching import Batcher, run_in_thread
from distjob_redis.client.pool import Pool, Slot
from distjob_redis.client.server import TOO_LATE, Command, Server
from distjob_redis.client.wire import pack_command, socket_of
from distjob_redis.subscription import Channel

FULL_WAIT_FRACTION = 0.9
"""If at least this fraction of the timeout remains, rely on the socket timeout instead of polling.
"""
_SUSPENDABLE = inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR


class BlockingChannel(Channel):
    """A subscription whose socket is read by the thread that calls `take`."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._connection: Any = None
        self._failure: RedisError | OSError | None = None
        """The error that ended the connection. Another read would reconnect without subscribing."""

    async def prod(self) -> None:
        """Ping the server."""
        self._send(("PING",))

    def when_readable(self) -> int | None:
        """Return the file descriptor to wait on, or None if the connection is closed."""
        connection = self._connection
        return None if connection is None else socket_of(connection)

    def pause(self) -> float:
        """Return the seconds until the next read: none after a failure, which the read raises."""
        return inf if self._failure is None else 0.0

    async def close(self) -> None:
        connection, self._connection = self._connection, None
        self._messages = []
        if connection is not None:
            self._server.discard_connection(connection)

    async def _connect(self) -> None:
        self._connection, self._failure = await self._server.open_connection(), None
        self._send(self._command)

    def _read(self) -> list[Any]:
        replies: list[Any] = []
        if (connection := self._connection) is None:
            return replies
        try:
            while self._failure is None and connection.can_read(timeout=0):
                replies.append(connection.read_response(disable_decoding=True))
        except (RedisError, OSError) as error:
            self._failure = error
        if self._failure is not None and not replies:  # otherwise the next call raises
            raise self._server.to_fault(self._failure) from self._failure
        return replies

    def _send(self, command: Command) -> None:
        if (connection := self._connection) is None:
            return
        try:
            connection.send_packed_command([pack_command(command)], check_health=False)
        except (RedisError, OSError) as error:
            raise self._server.to_fault(error) from error


class _Opening:
    """An attempt to connect, in a thread of its own. ``on_late`` gets a result that came late."""

    def __init__(self, connect: Callable[[], Any], on_late: Callable[[Any], None]) -> None:
        self._connect, self._on_late = connect, on_late
        self._finished = ThreadEvent()
        self._outcome: Any = None
        self._claim = threading.Lock()
        """Taken by the side that ends first: the attempt, or the caller's wait."""

    def wait(self, seconds: float) -> Any:
        """Return the connection, or None after ``seconds``. Raise the attempt's error."""
        try:
            if not run_in_thread(self._run):
                copy_context().run(self._run)
            self._finished.wait(seconds)
        finally:
            gave_up = self._claim.acquire(blocking=False)
        if gave_up:
            return None
        outcome, self._outcome = self._outcome, None
        if isinstance(outcome, BaseException):
            raise outcome
        return outcome

    def _run(self) -> None:
        wait_until(inf)  # each step has its own timeout
        try:
            outcome = self._connect()
        except BaseException as error:  # noqa: BLE001  `wait` raises it
            outcome = error
        self._outcome = outcome
        if self._claim.acquire(blocking=False):
            self._finished.set()
        else:
            self._on_late(None if isinstance(outcome, BaseException) else outcome)


def _clear_frames(error: BaseException) -> None:
    """Delete the variables of the calls that ``error`` has ended, which frees a lost `Slot`."""
    for frame, _ in traceback.walk_tb(error.__traceback__):
        # An exception that is raised again also lists its earlier frames. One of them may be a
        # suspended generator of the application, which `clear` would close.
        if frame.f_globals is globals() or not frame.f_code.co_flags & _SUSPENDABLE:
            with suppress(RuntimeError):  # the frame is still running
                frame.clear()


class BlockingServer(Server):
    """A thread-safe server with a bounded pool of connections."""

    channel = BlockingChannel

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.slots = Pool(self.discard_connection)
        self.batcher = Batcher(self, self.slots)
        self._closed = False
        self._pid = os.getpid()

    async def send(self, commands: Sequence[Command], *, is_write: bool) -> list[Any]:
        if self._main is not self:  # a renewal, the only thing that an idle client sends
            self._close_all_spare_connections()
        try:
            data, batcher = b"".join(map(pack_command, commands)), self.batcher
            if batcher.queue or (slot := self.take_usable()) is None:
                replies = batcher.send(data, len(commands), is_write=is_write)
                return self.convert_errors(replies, is_write=is_write)
            connection, seconds = slot.connection, self.timeout
            replies, has_error, in_time = [], False, True
            try:
                connection.send_packed_command([data])
                # `left` caps the timeout at the caller's deadline, of which redis-py knows nothing.
                if (seconds := left(seconds)) < self.timeout * FULL_WAIT_FRACTION:
                    seconds = max(0.0, seconds)
                    in_time = connection.can_read(timeout=seconds)
                for _ in commands if in_time else ():
                    try:
                        replies.append(connection.read_response(disable_decoding=True))
                    except ResponseError as error:
                        replies.append(error)
                        has_error = True
            except BaseException as error:  # a late reply must not be read as the next command's
                self.slots.remove(slot)
                batcher.notify()
                if isinstance(error, RedisError | OSError):
                    self.connection_lost(timed_out=isinstance(error, TimeoutError))
                    raise self.to_fault(error, is_write=is_write) from error
                raise
            if not in_time:
                # Only the caller's time is over. The server keeps the rest of its timeout.
                batcher.discard_replies(slot, len(commands), self.timeout - seconds)
                late = TimeoutError(f"no reply within {seconds:.1f} s")
                raise self.to_fault(late, is_write=is_write) from late
            self.slots.give_back(slot)
            if batcher.queue and not batcher.start_worker():
                batcher.notify()
        except BaseException as error:
            _clear_frames(error)
            raise
        finally:
            slot = None  # a traceback that is kept must not keep the slot
        return self.convert_errors(replies, is_write=is_write) if has_error else replies

    def drop_own_connections(self) -> None:
        self.slots.drop()

    def probe_own_connections(self) -> None:
        self.batcher.probe_idle_connections()

    async def close_own_connections(self) -> None:
        self._closed = True
        self.drop_own_connections()
        self._pool.disconnect()

    async def open_connection(self) -> Any:
        """Open and check a new connection before the call's deadline. Raises `StoreError`."""
        if (seconds := left(inf)) == inf:
            return await self._open()
        opening = _Opening(lambda: run_sync(self._open()), self.discard_connection)
        if (connection := opening.wait(seconds)) is None:
            raise self.to_fault(TimeoutError(TOO_LATE))
        return connection

    def close_spare_connections(self) -> None:
        self.slots.close_spare()

    async def _open(self) -> Any:
        connection = None
        try:
            self._check_not_closed()
            connection = self._pool.get_connection()
            if (descriptor := socket_of(connection)) is not None:  # a Unix socket is not dialed
                disconnect_in_children(descriptor)

            async def execute(*command: Any) -> Any:
                connection.send_packed_command([pack_command(command)])
                return connection.read_response(disable_decoding=True)

            if self._check_connection is not None:
                await self._check_connection(self.address, execute)
            self._check_not_closed()
        except BaseException as error:
            if connection is not None:
                self.discard_connection(connection)
            if isinstance(error, RedisError | OSError):
                await self.diagnose(error)
                raise self.to_fault(error) from error
            if connection is not None or not isinstance(error, Exception):
                raise
            # The error comes from the user's code, for example from a credential provider.
            raise self.to_fault(ConnectionError(f"{type(error).__name__}: {error}")) from error
        return connection

    def discard_connection(self, connection: Any) -> None:
        """Close a connection from `open_connection`."""
        if connection is not None:
            connection.disconnect()
            self._pool.release(connection)

    def take_usable(self) -> Slot | None:
        """Return an idle connection without pending input, which would mean EOF; or None."""
        if (slot := self.slots.take()) is None:
            return None
        try:
            if not slot.connection.can_read(timeout=0):
                slot.connection.re_auth()  # does nothing unless redis-py was given new credentials
                return slot
        except (RedisError, OSError):
            pass
        self.slots.remove(slot)
        self.connection_lost(timed_out=False)
        self.batcher.notify()
        return None

    def _close_all_spare_connections(self) -> None:
        for server in self._group.servers.copy() if self._group else (self._main,):
            server.close_spare_connections()

    def _check_not_closed(self) -> None:
        if self._closed:
            raise ConnectionError("the client is closed")
        if os.getpid() != self._pid:  # an inherited greenlet would repeat the parent's commands
            raise ConnectionError("the client belongs to the parent process")
