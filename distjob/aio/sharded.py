"""Routers, which give the `AsyncClient` the connection to use for each VM.

A namespace can be split into shards. Each shard is a separate store with its own session, so a
failed shard affects only the jobs on it. `distjob.sync.sharded` has the blocking counterparts.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from math import inf
from typing import Any

from distjob._clients.sharding import check_sharding
from distjob._util import clock, deadline
from distjob._util.durations import Seconds, check_wait
from distjob._util.names import check_vm
from distjob.drivers.aio import NOT_OPEN, AsyncConnection, TaskCaller
from distjob.drivers.common import check_fork
from distjob.errors import BackendUnavailable, ClientClosed
from distjob.protocol.effects import Op
from distjob.protocol.shards import ShardWait
from distjob.protocol.state import CLOSED, ClientState
from distjob.rules.shards import shard_of
from distjob.store import AsyncStore


class AsyncSingleRouter:
    """Routes all VMs to one connection. It has the same methods as `AsyncShardRouter`."""

    def __init__(self, connection: AsyncConnection) -> None:
        self.first = connection

    async def open(self) -> None:
        await self.first.open()

    async def route(self, _vm: str) -> AsyncConnection:
        return self.first

    async def route_waiting(
        self, _vm: str, wait: Seconds | None
    ) -> tuple[AsyncConnection, Seconds | None]:
        return self.first, wait

    async def open_all(self) -> list[AsyncConnection]:
        return [self.first]

    def connectors(self) -> list[Callable[[], Awaitable[AsyncConnection]]]:
        return [partial(self.route, "")]

    def opened(self) -> list[AsyncConnection]:
        return [self.first]

    async def close(self) -> None:
        await self.first.close(TaskCaller.current())

    def describe(self) -> str:
        return self.first.describe()


class AsyncShardRouter:
    """Routes each VM to its shard, and connects to a shard when it is first used."""

    def __init__(
        self, openers: Sequence[Callable[[], Awaitable[AsyncStore]]], **options: Any
    ) -> None:
        """Create the router. Nothing is sent until `open` is called.

        Args:
            openers: For each shard, in order, a function that opens its store.
            **options: The keyword arguments for each `AsyncConnection`.
        """
        self._openers = openers
        self._options = options
        self._connections: dict[int, AsyncConnection] = {}
        self._locks = [asyncio.Lock() for _ in openers]
        self._last_failure = dict.fromkeys(range(len(openers)), (-inf, "", False))
        """For each shard, the time, the message and ``full`` of the last failure to connect."""
        self._closed = False
        self._closing: asyncio.Future[list[BaseException | None]] | None = None
        """Keeps the tasks of `close` alive; the event loop has only weak references to them."""
        self._pid = os.getpid()

    @property
    def first(self) -> AsyncConnection:
        """The connection that was opened first. Raises ClientClosed if there is none yet."""
        for connection in self._connections.values():
            return connection
        raise ClientClosed(NOT_OPEN)

    async def open(self) -> None:
        """Connect to the first reachable shard. Raise BackendUnavailable if there is none."""
        if self._connections and not self._closed:
            return
        last = len(self._openers) - 1
        for shard in range(last):
            try:
                await self._connection(shard)
            except BackendUnavailable:
                continue  # the VMs of the other shards are still usable
            return
        await self._connection(last)

    async def route(self, vm: str) -> AsyncConnection:
        """Return the connection for ``vm``. Raise BackendUnavailable if it cannot be opened."""
        return self._checked(await self._connection(self._shard_of(vm)))

    async def route_waiting(
        self, vm: str, wait: Seconds | None
    ) -> tuple[AsyncConnection, Seconds | None]:
        """Like `route`, but retry during a call's ``wait``. Also return the rest of that time."""
        shard, first = self._shard_of(vm), self.first
        if shard in self._connections:
            return self._checked(await self._connection(shard)), wait
        retries = ShardWait(first.state, first.state.wait if wait is None else check_wait(wait))
        while True:
            try:
                connection = await self._connection(shard, retries.tried_at)
            except BackendUnavailable as error:
                await first.runner.run(retries.back_off(error))
            else:
                return self._checked(connection), retries.remaining

    async def open_all(self) -> list[AsyncConnection]:
        """Return the connections of all shards, opening them if necessary."""
        return [await self._connection(shard) for shard in range(len(self._openers))]

    def connectors(self) -> list[Callable[[], Awaitable[AsyncConnection]]]:
        """Return a function for each shard that returns its connection, opening it if necessary."""
        return [partial(self._connection, shard) for shard in range(len(self._openers))]

    def opened(self) -> list[AsyncConnection]:
        """Return the connections that have been opened so far."""
        return list(self._connections.values())

    async def close(self) -> None:
        """Close all connections, even if some fail, and then raise the first error."""
        if os.getpid() != self._pid:
            return
        for connection in self.opened():
            connection.runner.check_process()
        self._closed = True
        # Use shielded tasks, so that closing continues if the caller is cancelled.
        shards, closer = range(len(self._openers)), TaskCaller.current()
        tasks = [asyncio.create_task(self._close_shard(shard, closer)) for shard in shards]
        self._closing = asyncio.gather(*tasks, return_exceptions=True)
        for error in await asyncio.shield(self._closing):
            if error is not None:
                raise error

    def describe(self) -> str:
        """Describe the router for the client's ``repr``."""
        status = "closed" if self._closed else "open" if self._connections else "not open yet"
        return f"{len(self._connections)} of {len(self._openers)} shards in use, {status}"

    def _shard_of(self, vm: str) -> int:
        if self._closed:
            raise ClientClosed(CLOSED)
        # The sharding is the hash function that assigns VMs to shards.
        sharding = self.first.store.guarantees.placement
        return shard_of(check_vm(vm), len(self._openers), sharding)

    def _checked(self, connection: AsyncConnection) -> AsyncConnection:
        check_sharding(connection.store.guarantees, self.first.store.guarantees.placement)
        return connection

    async def _run_on_shard(self, name: str, operation: Callable[[ClientState], Op[Any]]) -> Any:
        """Run an operation on the shard of ``name``, on behalf of an operation of any shard."""
        with deadline.suspended():
            connection = await self.route(name)
            return await connection.runner.run(operation(connection.state))

    async def _connection(self, shard: int, since: float | None = None) -> AsyncConnection:
        """Return the connection of ``shard``, opening it on first use.

        Callers that arrive during an attempt to connect wait for it and share its failure.
        Otherwise each would retry in turn, and their timeouts would add up. A caller that retries
        shares any failure after the time ``since``, so more callers make no more attempts.
        """
        check_fork(self._pid)
        # Avoid the lock, which stays taken if a signal handler raises just before its release.
        if shard in self._connections and not self._closed:
            return self._connections[shard]
        arrived_at = clock.monotonic() if since is None else since
        async with self._locks[shard]:
            if self._closed:
                raise ClientClosed(CLOSED)
            if shard not in self._connections:
                failed_at, message, full = self._last_failure[shard]
                # An attempt failed while this caller waited.
                if failed_at > arrived_at:
                    raise BackendUnavailable(message, full=full)
                try:
                    self._connections[shard] = await self._connect(shard)
                except BackendUnavailable as error:
                    self._last_failure[shard] = clock.monotonic(), str(error), error.full
                    raise
            return self._connections[shard]

    async def _connect(self, shard: int) -> AsyncConnection:
        store = await self._openers[shard]()
        try:
            connection = AsyncConnection(store, **self._options)
        except BaseException:
            await store.close()
            raise
        connection.state.run_on_shard = self._run_on_shard
        await connection.open()
        return connection

    async def _close_shard(self, shard: int, closer: TaskCaller) -> None:
        async with self._locks[shard]:  # wait for a shard that is being opened
            connection = self._connections.get(shard)
        if connection is not None:
            await connection.close(closer)
