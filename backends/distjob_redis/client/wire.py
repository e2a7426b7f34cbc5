"""An asyncio connection with many outstanding commands, and helpers for all redis-py connections.

redis-py sets up the connection, authenticates and parses the replies. This
module uses four of its private names, which tests/unit/backends/test_private_names.py checks:

- ``_writer``, to send at once. redis-py sends in a coroutine, so after a blocked event loop a
  request could time out although it was never written.
- ``_re_auth_token``, which reveals new credentials.
- ``_sock``, on which a thread waits for the messages of a subscription.
- ``_command_packer``, to keep numbers away from hiredis.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable
from typing import Any

import hiredis
from redis.connection import Encoder, PythonRespSerializer  # type: ignore[attr-defined]
from redis.exceptions import (
    AuthenticationError,
    BusyLoadingError,
    ConnectionError,  # noqa: A004
    RedisError,
    ResponseError,
)

from distjob_redis.client.server import Command, ConnectionCheck

_ERROR_REPLIES = ResponseError, BusyLoadingError, AuthenticationError
"""The errors that reject one command, and say nothing about the commands after it.

redis-py counts the last two as connection errors, although it has read a complete reply.
"""
_CHUNK_SIZE = 6000
"""Bytes after which the packer starts a new chunk; redis-py's default."""
_ENCODER = Encoder("utf-8", "strict", decode_responses=False)  # type: ignore[no-untyped-call]
_PACKER: Any = PythonRespSerializer(_CHUNK_SIZE, _ENCODER.encode)
"""redis-py's packer in Python, which is safe for numbers; see `pack_command`."""
_STRING_TYPES = frozenset((bytes, str))


def pack_command(command: Command) -> bytes:
    """Encode a command of bytes, str and int arguments in RESP.

    hiredis must not get a number. It passes one to ``repr``, which runs signal handlers, and it
    crashes the interpreter if a handler raises.
    """
    if _STRING_TYPES.issuperset(map(type, command)):  # as in every commit
        packed: bytes = hiredis.pack_command(tuple(command))
        return packed
    return b"".join(_PACKER.pack(*command))


def avoid_hiredis_packer(connection: Any) -> None:
    """Make redis-py encode its own commands, such as SELECT, in Python.

    redis-py 5.3 passes their ints to hiredis. 8.2 does not.
    """
    connection._command_packer = _PACKER  # noqa: SLF001


def socket_of(connection: Any) -> int | None:
    """Return a blocking connection's file descriptor, or None if the connection is closed."""
    sock: socket.socket | None = connection._sock  # noqa: SLF001
    return None if sock is None else sock.fileno()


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
) -> Wire:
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
        return Wire(pool, connection)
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


class Wire:
    """An asyncio connection. Call `write` at any time, await `run` until it raises, and `close`."""

    def __init__(self, pool: Any, connection: Any) -> None:
        self._pool = pool
        self._connection = connection
        self._transport: asyncio.WriteTransport = connection._writer.transport  # noqa: SLF001
        self._failure: Exception | None = None
        # Duplicate the descriptor, because asyncio does not allow reading from its own socket.
        fd = os.dup(self._transport.get_extra_info("socket").fileno())
        self._peek_socket = socket.socket(fileno=fd)
        self._peek_socket.settimeout(0.0)

    def write(self, data: bytes) -> None:
        """Send ``data`` at once. If the connection has ended, `run` raises instead."""
        if not self._transport.is_closing():
            self._transport.write(data)

    def is_closing(self) -> bool:
        """Return whether the connection has ended, even if `run` has not noticed yet."""
        return self._transport.is_closing()

    def has_pending_input(self) -> bool:
        """Return whether the socket has unread data or EOF."""
        try:
            self._peek_socket.recv(1, socket.MSG_PEEK)
        except BlockingIOError:
            return False
        except OSError:  # the connection has ended
            return True
        return True

    def is_outdated(self) -> bool:
        """Return whether redis-py has new credentials, which need a new connection."""
        return self._connection._re_auth_token is not None  # noqa: SLF001

    def fail(self, error: Exception) -> None:
        """Make `run` raise ``error``, unless the connection has already failed."""
        self._failure = self._failure or error
        self._transport.abort()

    async def run(self, on_reply: Callable[[Any], None]) -> None:
        """Pass each reply to ``on_reply``; an error reply is passed as an exception instance.

        Ends by raising `RedisError` or `OSError`.
        """
        connection = self._connection
        # The callers time their requests, and an idle connection must stay open. The argument
        # `timeout` is unsafe: redis-py 5.3 then returns a TCP timeout as a nil reply.
        connection.socket_timeout = None
        while True:
            try:
                reply = await connection.read_response(
                    disable_decoding=True, disconnect_on_error=False
                )
            except _ERROR_REPLIES as error:
                reply = error.with_traceback(None)
            except (RedisError, OSError) as error:
                if self._failure is not None:
                    raise self._failure from error
                raise
            on_reply(reply)

    async def close(self) -> None:
        """Close the connection and return it to redis-py's pool."""
        self._peek_socket.close()
        self._transport.abort()
        await self._connection.disconnect(nowait=True)
        self._connection.set_re_auth_token(None)  # the next connection authenticates anyway
        await self._pool.release(self._connection)
