"""The blocking connections to one Redis server. Commands are sent in the calling thread.

redis-py knows nothing of a call's deadline while it connects, and a credential provider can block
for any time. So a call with a deadline opens a connection in another thread, and waits for that.
"""

from __future__ import annotations

import inspect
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
from distjob.backend.connection import StoreError
from distjob.backend.interrupts import ThreadEvent, start_thread
from distjob.backend.runtime import run_sync
from distjob_redis.client.pool import Pool, Slot
from distjob_redis.client.server import TOO_LATE, Command, Server
from distjob_redis.client.wire import pack_command, socket_of
from distjob_redis.subscription import Channel

FULL_WAIT_FRACTION = 0.9
"""If at least this fraction of the timeout remains, rely on the socket timeout instead of polling.
"""
SHORT_WAIT_FRACTION = 0.5
"""A timeout after less than this fraction of the timeout says nothing about other connections."""
POLL_INTERVAL = 0.01
"""Seconds between polls of a subscription whose socket redis-py does not expose."""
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
        """Return the file descriptor to wait on, or None if it is not available."""
        return socket_of(self._connection)

    def pause(self) -> float:
        """Return the seconds until the next poll; infinite if the socket can be waited on."""
        if self._failure is not None:
            return 0.0
        return inf if self.when_readable() is not None else POLL_INTERVAL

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
                replies.append(connection.read_response(disable_decoding=True, push_request=True))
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
        context = copy_context()

        def run() -> None:
            context.run(self._run)

        try:
            try:
                start_thread(threading.Thread(target=run, name="distjob-connect", daemon=True))
            except RuntimeError:  # too many threads, or the interpreter is exiting: run it inline
                run()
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
        self._slots = Pool(self.discard_connection)
        self._drop_count = 0
        self._closed = False

    async def send(self, commands: Sequence[Command], *, is_write: bool) -> list[Any]:
        if self._main is not self:  # a renewal, the only thing that an idle client sends
            for server in self._group.servers.copy() if self._group else (self._main,):
                server.close_spare_connections()
        try:
            slot = self._slots.take(self.timeout)
            if slot is None or not self._is_usable(slot):
                slot = await self._connect(slot)
            connection = slot.connection
            reset_count, seconds = self._main.reset_count, self.timeout
            replies, has_error = [], False
            try:
                connection.send_packed_command([b"".join(map(pack_command, commands))])
                # `left` caps the timeout at the caller's deadline, of which redis-py knows nothing.
                if (seconds := left(seconds)) < self.timeout * FULL_WAIT_FRACTION:
                    seconds = max(0.0, seconds)
                    if not connection.can_read(timeout=seconds):
                        raise TimeoutError(f"no reply within {seconds:.1f} s")
                for _ in commands:
                    try:
                        replies.append(connection.read_response(disable_decoding=True))
                    except ResponseError as error:
                        replies.append(error)
                        has_error = True
            except BaseException as error:  # a late reply must not be read as the next command's
                self._slots.remove(slot)
                if isinstance(error, RedisError | OSError):
                    timed_out = isinstance(error, TimeoutError)
                    was_cut_short = timed_out and seconds < self.timeout * SHORT_WAIT_FRACTION
                    if not was_cut_short and reset_count == self._main.reset_count:
                        self.connection_lost(timed_out=timed_out)
                    raise self.to_fault(error, is_write=is_write) from error
                raise
            self._slots.give_back(slot)
        except BaseException as error:
            _clear_frames(error)
            raise
        finally:
            slot = None  # a traceback that is kept must not keep the slot
        return self.convert_errors(replies, is_write=is_write) if has_error else replies

    def drop_own_connections(self) -> None:
        self._drop_count += 1
        self._slots.close_idle()

    async def close_own_connections(self) -> None:
        self._closed = True
        self.drop_own_connections()
        self._pool.disconnect()

    async def open_connection(self) -> Any:
        """Open and check a new connection before the call's deadline. Raises `StoreError`."""
        if (connection := await self._open_in_time(self.discard_connection)) is None:
            raise self.to_fault(TimeoutError(TOO_LATE))
        return connection

    def close_spare_connections(self) -> None:
        self._slots.close_spare()

    async def _open_in_time(self, on_late: Callable[[Any], None]) -> Any:
        """Return a new connection, or None at the call's deadline. Raises `StoreError`.

        The attempt then goes on, and ``on_late`` gets the connection, or None after a failure.
        """
        if (seconds := left(inf)) == inf:
            return await self._open()
        return _Opening(lambda: run_sync(self._open()), on_late).wait(seconds)

    async def _open(self) -> Any:
        connection = None
        try:
            connection = self._pool.get_connection()

            async def execute(*command: Any) -> Any:
                connection.send_packed_command([pack_command(command)])
                return connection.read_response(disable_decoding=True)

            if self._check_connection is not None:
                await self._check_connection(self.address, execute)
            if self._closed:  # while this connection was being opened
                raise ConnectionError("the client is closed")
        except BaseException as error:
            if connection is not None:
                self.discard_connection(connection)
            if isinstance(error, RedisError | OSError):
                await self.diagnose(error)
                raise self.to_fault(error) from error
            if connection is not None or not isinstance(error, Exception):
                raise
            # The error comes from a user's `RedisRecipe`, for example from a credential provider.
            raise self.to_fault(ConnectionError(f"{type(error).__name__}: {error}")) from error
        return connection

    def discard_connection(self, connection: Any) -> None:
        """Close a connection from `open_connection`."""
        if connection is not None:
            connection.disconnect()
            self._pool.release(connection)

    def _is_usable(self, slot: Slot) -> bool:
        """Return whether ``slot`` has a connection without pending input, which would mean EOF."""
        if (connection := slot.connection) is None:
            return False
        try:
            if not connection.can_read(timeout=0):
                connection.re_auth()  # does nothing unless redis-py was given new credentials
                return True
        except (RedisError, OSError):
            pass
        self.discard_connection(connection)
        self._slots.fill(slot, None)
        self.connection_lost(timed_out=False)
        return False

    async def _connect(self, slot: Slot | None) -> Slot:
        """Open a connection in ``slot``, which is None if none became free. Raises `StoreError`."""
        if slot is None:
            raise self.to_fault(TimeoutError("no reply on any of the client's connections"))
        drop_count = self._drop_count

        def keep(connection: Any) -> None:
            """Keep a late connection. Otherwise short calls could never get one."""
            self._slots.fill(slot, connection)
            if connection is not None and drop_count == self._drop_count:
                self._slots.give_back(slot)
            else:
                self._slots.remove(slot)

        try:
            connection = await self._open_in_time(keep)
        except StoreError:
            self._slots.remove(slot)
            raise
        if connection is None:
            raise self.to_fault(TimeoutError(TOO_LATE))
        self._slots.fill(slot, connection)
        return slot
