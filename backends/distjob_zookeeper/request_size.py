"""Finds out whether a server's limit on requests, jute.maxbuffer, is too low.

A server does not report that limit. It drops the connection at every larger request, so the test is
an existence check of a very long path. The test is expensive, and runs only before a namespace is
created, in ``distjob doctor``, and after a large commit has lost its connection.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from kazoo.exceptions import ConnectionLoss
from kazoo.protocol.serialization import Exists, Transaction

from distjob.backend.connection import StoreError
from distjob.errors import RecordError
from distjob_zookeeper.client.connection import Connection
from distjob_zookeeper.client.requests import Request, exists, multi, sync
from distjob_zookeeper.layout import MAX_PACKET_BYTES

log = logging.getLogger("distjob.zookeeper")

ADVICE = "set the servers' jute.maxbuffer to 1048575, its default, or more"
TOO_LOW = (
    f"the server rejects a request of {MAX_PACKET_BYTES} bytes, so jobs could not begin or end on "
    "a VM with a long queue"
)
LARGE_COMMIT_BYTES = 4096
"""The size of a smaller commit is not suspected when a connection is lost."""
_ATTEMPTS = 3
"""The test is repeated, because a connection may also be lost by chance."""
_EXISTS_BYTES = len(Exists("/", None).serialize())


async def accepts(send: Callable[[Request], Awaitable[Any]], size: int = MAX_PACKET_BYTES) -> bool:
    """Return whether the server accepts a request of ``size`` bytes. Raises `StoreError`.

    ``send`` must wait for a connection, and then send its request.
    """
    for _ in range(_ATTEMPTS):
        try:
            await send(exists("/" + "x" * (size - _EXISTS_BYTES)))
        except StoreError as fault:
            if not lost_connection(fault):
                raise
            await send(sync("/"))  # if this fails too, the size is not the cause
        else:
            return True
    return False


def lost_connection(fault: StoreError) -> bool:
    """Return whether the connection broke during a request, as it does at an oversized one."""
    return isinstance(fault.__cause__, ConnectionLoss)


async def check_request_size(connection: Connection) -> None:
    """Raise `StoreError` if the server rejects the largest request that distjob may send."""
    if not await accepts(partial(_send, connection)):
        raise StoreError(f"{connection.where}: {TOO_LOW}", ADVICE, permanent=True)


class LargeCommits:
    """Sends large commits. After one has lost its connection, it tests the size of the next.

    Otherwise a limit that was lowered would look like an outage, in which the caller retries.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._limit_in_doubt = False

    async def send(self, build: Callable[[Any], None]) -> Any:
        """Send the multi that ``build`` fills, and return its results or a `MultiFailure`.

        Raises:
            RecordError: The multi is too large for the server, and was not sent.
            StoreError: As from `Connection.request`.
        """
        if self._limit_in_doubt:
            await self._check_size(build)
            self._limit_in_doubt = False
        try:
            (results,) = await self._connection.request(multi(build), change=True)
        except StoreError as fault:
            self._limit_in_doubt |= lost_connection(fault)
            raise
        return results

    async def _check_size(self, build: Callable[[Any], None]) -> None:
        # The size must be exact, so that a commit that shortens a full queue is not refused.
        build(txn := self._connection.client.transaction())
        size = len(Transaction(txn.operations).serialize())
        if not await accepts(partial(_send, self._connection), size):
            msg = f"{self._connection.where}: the server rejects a commit of {size} bytes; {ADVICE}"
            log.error("%s", msg)  # the caller may handle the error, by shortening the queue
            raise RecordError(msg, too_large=True)


async def _send(connection: Connection, request: Request) -> None:
    await connection.wait_connected()
    await connection.request(request)
