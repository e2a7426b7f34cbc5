"""The blocking connections to one Redis server. All I/O happens in the calling thread."""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Sequence
from math import inf
from typing import Any

from redis.exceptions import (
    ConnectionError,  # noqa: A004
    RedisError,
    ResponseError,
    TimeoutError,  # noqa: A004
)

from distjob._util.deadline import left
from distjob_redis.client.server import Command, Server
from distjob_redis.client.wire import pack_command, socket_of
from distjob_redis.subscription import Channel

FULL_WAIT_FRACTION = 0.9
"""If at least this fraction of the timeout remains, rely on the socket timeout instead of polling.
"""
CONNECT_FRACTION = 0.5
"""The fraction of the timeout that must remain to open a connection.

redis-py ignores the caller's deadline while it connects.
"""
POLL_INTERVAL = 0.01
"""Seconds between polls of a subscription whose socket redis-py does not expose."""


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


class BlockingServer(Server):
    """A thread-safe server that reuses idle connections, the most recently used first.

    With redis-py's pool, a begin and end take 10 to 11 % more CPU time (redis-py 8.2; medians of
    150 alternating rounds). That pool would also reconnect without our checks of the server.
    """

    channel = BlockingChannel

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._idle: deque[Any] = deque()

    async def send(self, commands: Sequence[Command], *, is_write: bool) -> list[Any]:
        connection = self._take_idle() or await self._open_in_time()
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
            self.discard_connection(connection)
            if isinstance(error, RedisError | OSError):
                timed_out = isinstance(error, TimeoutError)
                # A caller's short deadline says nothing about the other connections.
                was_cut_short = timed_out and seconds < self.timeout * CONNECT_FRACTION
                if not was_cut_short and reset_count == self._main.reset_count:
                    self.connection_lost(timed_out=timed_out)
                raise self.to_fault(error, is_write=is_write) from error
            raise
        self._idle.append(connection)
        return self.convert_errors(replies, is_write=is_write) if has_error else replies

    def drop_own_connections(self) -> None:
        with contextlib.suppress(IndexError):  # another thread may take the last one
            while True:
                self.discard_connection(self._idle.pop())

    async def close_own_connections(self) -> None:
        self.drop_own_connections()
        self._pool.disconnect()

    async def open_connection(self) -> Any:
        """Open and check a new connection. Raises `StoreError`."""
        connection = None
        try:
            connection = self._pool.get_connection()

            async def execute(*command: Any) -> Any:
                connection.send_packed_command([pack_command(command)])
                return connection.read_response(disable_decoding=True)

            if self._check_connection is not None:
                await self._check_connection(self.address, execute)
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
        connection.disconnect()
        self._pool.release(connection)

    def _take_idle(self) -> Any:
        """Return a checked idle connection, or None. Pending input means EOF."""
        try:
            connection = self._idle.pop()
        except IndexError:
            return None
        try:
            if not connection.can_read(timeout=0):
                connection.re_auth()  # does nothing unless redis-py was given new credentials
                return connection
        except (RedisError, OSError):
            pass
        self.discard_connection(connection)
        self.connection_lost(timed_out=False)
        return None

    async def _open_in_time(self) -> Any:
        if left(self.timeout) < self.timeout * CONNECT_FRACTION:
            raise self.to_fault(ConnectionError("too little time is left to open a new connection"))
        return await self.open_connection()
