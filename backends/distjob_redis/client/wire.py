"""Low-level access to redis-py connections, through their private attributes.

redis-py waits for each write and parses one reply at a time. So `StreamWire` writes to the
connection's stream directly and reads it with its own hiredis parser. On the public API, a begin
and end take 37 to 46 % more CPU time with one task, 24 to 34 % with 10, and 18 to 26 % with 1,000
(redis-py 8.2; medians of seven alternating rounds, in two runs).

A thread that waits on a subscription needs the socket. Polling instead costs a waiter 1.3 seconds
of CPU time a minute, not 0.05. ``_re_auth_token`` is not for speed: it reveals new credentials.

tests/unit/backends/test_private_names.py checks each private name. If one is missing,
`PublicApiWire` is used instead, and `socket_of` returns None. `dialing` and `tls` also override
private methods, and have no such fallback.

redis-py still sets up the connection (settings, TLS, credentials), and authenticates.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Callable
from typing import Any

from redis.connection import PythonRespSerializer
from redis.exceptions import (
    ConnectionError,  # noqa: A004
    InvalidResponse,
    RedisError,
    ResponseError,
)

from distjob_redis.client.server import Command, ConnectionCheck

hiredis: Any = None
with contextlib.suppress(ImportError):  # without it the slower `PublicApiWire` is used
    import hiredis

_PUSHES: Any = getattr(hiredis, "PushNotification", ())
_INCOMPLETE = object()
_STRINGS = frozenset((bytes, str))
_READ_SIZE = 1 << 16
_READ_TIMEOUT = 3600.0
"""Seconds after which `PublicApiWire` restarts a read that has received nothing."""


def pack_command(command: Command) -> bytes:
    """Encode a command of bytes, str and int arguments in RESP, with hiredis if it is installed.

    hiredis must not get a number. It passes one to ``repr``, which runs signal handlers, and
    crashes the interpreter if a handler raises. It only copies bytes and str (``src/pack.c``).
    """
    words = tuple(command)
    if not _STRINGS.issuperset(map(type, words)):  # a commit has only strings, which is faster
        words = tuple(word if isinstance(word, bytes) else str(word) for word in words)
    if hiredis is not None:
        packed: bytes = hiredis.pack_command(words)
        return packed
    encoded = [word.encode() if isinstance(word, str) else word for word in words]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(w), w) for w in encoded)


def avoid_hiredis_packer(connection: Any) -> None:
    """Make redis-py encode its own commands, such as SELECT, in Python; see `pack_command`.

    redis-py 5.3 passes their ints to hiredis. 8.2 does not.
    """
    packer: Any = PythonRespSerializer
    connection._command_packer = packer(_READ_SIZE, connection.encoder.encode)  # noqa: SLF001


def socket_of(connection: Any) -> int | None:
    """Return a blocking connection's file descriptor, or None if it is not available."""
    try:
        fd: int = connection._sock.fileno()  # noqa: SLF001
    except AttributeError:
        return None
    return fd


def _cancellation_check() -> Callable[[], None]:
    """Return a function that raises `CancelledError` if the current task was cancelled since.

    redis-py sends with `asyncio.wait_for`. Before Python 3.12 that swallows a cancellation which
    coincides with the completion (CPython issue 86296), and the canceller would wait forever.
    """
    task = asyncio.current_task()
    if task is None:
        raise AssertionError("must be called from an asyncio task")
    before = task.cancelling()

    def raise_if_cancelled() -> None:
        if task.cancelling() > before:
            raise asyncio.CancelledError

    return raise_if_cancelled


async def open_wire(
    pool: Any, address: tuple[str, int], check_connection: ConnectionCheck | None
) -> PublicApiWire:
    """Open and check a connection from ``pool``. Raises `RedisError`, `OSError` or `StoreError`.

    After a failure or a cancellation, redis-py may return an open but unchecked connection to the
    pool. So the pool's idle connections are closed and never reused.
    """
    connection = None
    raise_if_cancelled = _cancellation_check()
    try:
        connection = await pool.get_connection()
        if check_connection is not None:

            async def execute(*command: Any) -> Any:
                await connection.send_packed_command(pack_command(command))
                return await connection.read_response(disable_decoding=True)

            await check_connection(address, execute)
        raise_if_cancelled()
        if hiredis is None or (streams := _private_streams(connection)) is None:
            return PublicApiWire(pool, connection)
        return StreamWire(pool, connection, *streams)
    except BaseException as error:
        if connection is not None:
            await connection.disconnect(nowait=True)
            await pool.release(connection)
            raise
        if isinstance(error, RedisError | OSError):
            raise
        await pool.disconnect(inuse_connections=False)
        if not isinstance(error, Exception):
            raise
        # The error comes from the user's code, for example from a credential provider.
        raise ConnectionError(f"{type(error).__name__}: {error}") from error


class PublicApiWire:
    """An asyncio connection that uses redis-py's public API.

    Call `write` at any time, await `run` until it raises, and then call `close`.
    """

    def __init__(self, pool: Any, connection: Any) -> None:
        self._pool = pool
        self._connection = connection
        self._failure: Exception | None = None
        self._unsent: asyncio.Queue[bytes] = asyncio.Queue()
        self._tasks: list[asyncio.Task[None]] = []

    def write(self, data: bytes) -> None:
        """Queue ``data`` for sending. If the connection has ended, `run` raises instead."""
        self._unsent.put_nowait(data)

    def is_closing(self) -> bool:
        """Return whether the connection has ended, even if `run` has not noticed yet."""
        return self._failure is not None or not self._connection.is_connected

    def has_pending_input(self) -> bool:
        """Return whether the socket is known to have unread data or EOF."""
        return False

    def is_outdated(self) -> bool:
        """Return whether redis-py wants to reconnect, for new credentials or a moving server."""
        # A redis-py without this method gets `bool`, which returns False.
        should_reconnect: Callable[[], bool] = getattr(self._connection, "should_reconnect", bool)
        try:
            return should_reconnect() or self._connection._re_auth_token is not None  # noqa: SLF001
        except AttributeError:
            return False

    def fail(self, error: Exception) -> None:
        """Make `run` raise ``error``, unless the connection has already failed."""
        self._failure = self._failure or error
        for task in self._tasks:
            task.cancel()

    async def run(self, on_reply: Callable[[Any], None], *, pushes: bool = False) -> None:
        """Pass each reply to ``on_reply``; an error reply is passed as an exception instance.

        With ``pushes``, RESP3 push messages are passed too. Ends by raising `RedisError` or
        `OSError`.
        """
        self._tasks = [
            asyncio.create_task(coroutine)
            for coroutine in (self._send(), self._read(on_reply, pushes=pushes))
        ]
        try:
            await asyncio.wait(self._tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in self._tasks:
                task.cancel()
            await asyncio.wait(self._tasks)
        failures = [task.exception() for task in self._tasks if not task.cancelled()]
        raise self._failure or next(filter(None, failures))

    async def close(self) -> None:
        """Close the connection and return it to redis-py's pool."""
        await self._connection.disconnect(nowait=True)
        self._connection.set_re_auth_token(None)  # the next connection authenticates anyway
        await self._pool.release(self._connection)

    async def _send(self) -> None:
        raise_if_cancelled = _cancellation_check()
        while True:
            data = await self._unsent.get()
            await self._connection.send_packed_command(data, check_health=False)
            raise_if_cancelled()

    async def _read(self, on_reply: Callable[[Any], None], *, pushes: bool) -> None:
        clock = asyncio.get_running_loop().time
        while True:
            started = clock()
            try:
                reply = await self._connection.read_response(
                    disable_decoding=True,
                    timeout=_READ_TIMEOUT,
                    disconnect_on_error=False,
                    push_request=pushes,
                )
            except ResponseError as error:
                reply = error
            # redis-py returns None for a nil reply and for a timeout. The elapsed time tells which.
            if reply is not None or clock() - started < _READ_TIMEOUT:
                on_reply(reply)


def _private_streams(connection: Any) -> tuple[Any, Any, Any] | None:
    """Return a connection's reader, writer and hiredis parser, or None if one is unavailable."""
    try:
        parser = connection._parser  # noqa: SLF001
        if parser._reader.has_data():  # noqa: SLF001
            raise ConnectionError("received data before any command was sent")
        return connection._reader, connection._writer, parser  # noqa: SLF001
    except AttributeError:
        return None


class StreamWire(PublicApiWire):
    """A faster connection that reads and writes the asyncio streams directly."""

    def __init__(self, pool: Any, connection: Any, reader: Any, writer: Any, parser: Any) -> None:
        super().__init__(pool, connection)
        self._reader = reader
        self._writer = writer
        self._parser = parser
        # Duplicate the descriptor, because asyncio does not allow reading from its own socket.
        fd = os.dup(self._writer.get_extra_info("socket").fileno())
        self._peek_socket = socket.socket(fileno=fd)
        self._peek_socket.settimeout(0.0)

    def write(self, data: bytes) -> None:
        if not self.is_closing():
            self._writer.write(data)

    def is_closing(self) -> bool:
        closing: bool = self._writer.transport.is_closing()
        return closing

    def has_pending_input(self) -> bool:
        try:
            self._peek_socket.recv(1, socket.MSG_PEEK)
        except BlockingIOError:
            return False
        except OSError:  # the connection has ended
            return True
        return True

    def fail(self, error: Exception) -> None:
        self._failure = self._failure or error
        self._writer.transport.abort()

    async def run(self, on_reply: Callable[[Any], None], *, pushes: bool = False) -> None:
        replies = hiredis.Reader(
            protocolError=InvalidResponse,
            replyError=self._parser.parse_error,
            notEnoughData=_INCOMPLETE,
        )
        try:
            while data := await self._reader.read(_READ_SIZE):
                replies.feed(data)
                while (reply := replies.gets()) is not _INCOMPLETE:
                    if pushes or not isinstance(reply, _PUSHES):
                        on_reply(reply)
            raise ConnectionError("the server closed the connection")
        except (ConnectionError, OSError) as error:
            if self._failure is not None:
                raise self._failure from error
            raise

    async def close(self) -> None:
        self._peek_socket.close()
        self._writer.transport.abort()
        await super().close()
