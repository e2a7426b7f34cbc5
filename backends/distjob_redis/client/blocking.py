"""A server that is asked, and subscribed to, in the caller's thread."""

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

from distjob.deadline import left
from distjob_redis.client.server import Command, Server, is_lost
from distjob_redis.client.wire import packed, socket_of
from distjob_redis.feed import Channel

NEARLY = 0.9
"""Whoever waits for so much of the time-out waits for all of it, without another look."""
ENOUGH = 0.5
"""The part of the time-out that must be left for a new connection to be made, which takes redis-py
as long as it wants."""
POLL = 0.01
"""Seconds between looks at a subscription whose socket redis-py does not show."""


class BlockingChannel(Channel):
    """A channel whose socket is read by whoever takes."""

    def __init__(self, *given: Any) -> None:
        super().__init__(*given)
        self._connection: Any = None
        self._failure: RedisError | OSError | None = None
        """Why nothing comes any more: redis-py would connect anew, and not subscribe."""

    async def prod(self) -> None:
        self._send(("PING",))

    def when_readable(self) -> int | None:
        return socket_of(self._connection)

    def pause(self) -> float:
        if self._failure is not None:
            return 0.0
        return inf if self.when_readable() is not None else POLL

    async def close(self) -> None:
        connection, self._connection = self._connection, None
        self._messages = []
        if connection is not None:
            self._server.give_up(connection)

    async def _connect(self) -> None:
        self._connection, self._failure = await self._server.connected(), None
        self._send(self._command)

    def _read(self) -> list[Any]:
        come: list[Any] = []
        if (connection := self._connection) is None:
            return come
        try:
            while self._failure is None and connection.can_read(timeout=0):
                come.append(connection.read_response(disable_decoding=True, push_request=True))
        except (RedisError, OSError) as error:
            self._failure = error
        if self._failure is not None and not come:  # else the next time
            raise self._server.fault(self._failure) from self._failure
        return come

    def _send(self, command: Command) -> None:
        if (connection := self._connection) is None:
            return
        try:
            connection.send_packed_command([packed(command)], check_health=False)
        except (RedisError, OSError) as error:
            raise self._server.fault(error) from error


class BlockingServer(Server):
    """Callable from any thread. Connections stay at hand, the one used last being taken first.

    redis-py's pool makes and ends them only: what it looks at each time would take a third of a
    command's time.
    """

    channel = BlockingChannel

    def __init__(self, *given: Any) -> None:
        super().__init__(*given)
        self._kept: deque[Any] = deque()

    async def exchange(self, commands: Sequence[Command], *, change: bool = False) -> list[Any]:
        connection = await self._take()
        try:
            connection.send_packed_command([b"".join(map(packed, commands))])
            seconds = max(0.0, left(self.timeout))  # redis-py would wait for all of it
            if seconds < self.timeout * NEARLY and not connection.can_read(timeout=seconds):
                raise TimeoutError(f"no answer in {seconds:.1f} seconds")
            replies = [_reply(connection) for _ in commands]
        except BaseException as error:  # what may still arrive must not answer the next command
            self.give_up(connection)
            if isinstance(error, RedisError | OSError):
                raise self.fault(error, change=change) from error
            raise
        self._kept.append(connection)
        if self.refusals(replies) and is_lost(replies):
            await self.leave()
        return replies

    async def let_go(self) -> None:
        with contextlib.suppress(IndexError):  # another thread may be quicker
            while True:
                self.give_up(self._kept.pop())

    async def close(self) -> None:
        await self.let_go()
        self._pool.disconnect()

    async def connected(self) -> Any:
        """A new connection. Raises `Fault`."""
        connection = None
        try:
            connection = self._pool.get_connection()

            async def ask(*command: Any) -> Any:
                connection.send_packed_command([packed(command)])
                return connection.read_response(disable_decoding=True)

            if self._greet is not None:
                await self._greet(self.address, ask)
        except BaseException as error:
            if connection is not None:
                self.give_up(connection)
            if isinstance(error, RedisError | OSError):
                raise self.fault(error) from error
            if connection is not None or not isinstance(error, Exception):
                raise
            # Of a recipe of the user's: credentials that could not be had, and the like.
            raise self.fault(ConnectionError(f"{type(error).__name__}: {error}")) from error
        return connection

    def give_up(self, connection: Any) -> None:
        """End one that `connected` has made."""
        connection.disconnect()
        self._pool.release(connection)

    async def _take(self) -> Any:
        with contextlib.suppress(IndexError):  # then there is none, or no more
            while not _is_usable(connection := self._kept.pop()):
                self.give_up(connection)
            return connection
        if left(self.timeout) < self.timeout * ENOUGH:
            raise self.fault(ConnectionError("there is no time to connect anew"))
        return await self.connected()


def _reply(connection: Any) -> Any:
    try:
        return connection.read_response(disable_decoding=True)
    except ResponseError as error:
        return error


def _is_usable(connection: Any) -> bool:
    """Whether nothing waits to be read, which would be the end; it logs in anew if it is time."""
    try:
        if connection.can_read(timeout=0):
            return False
        connection.re_auth()  # does nothing unless redis-py was given new credentials
    except (RedisError, OSError):
        return False
    return True
