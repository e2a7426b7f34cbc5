"""Routers, which give the blocking `Client` the connection to use for each VM.

A namespace can be split into shards. Each shard is a separate store with its own session, so a
failed shard affects only the jobs on it. `distjob.rules.shards` assigns VMs to shards.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from typing import Any

from distjob._clients.sharding import check_sharding
from distjob._util import clock, deadline
from distjob._util.durations import Seconds, check_wait
from distjob._util.locks import signal_safe
from distjob._util.names import check_vm
from distjob.drivers.blocking import Cancellation, Connection, Runner
from distjob.drivers.common import check_fork
from distjob.errors import BackendUnavailable, ClientClosed, DistjobError
from distjob.protocol.effects import Op
from distjob.protocol.shards import ShardWait
from distjob.protocol.state import CLOSED, ClientState
from distjob.rules.shards import shard_of
from distjob.store import Store


class SingleRouter:
    """Routes all VMs to one open connection. It has the same methods as `ShardRouter`."""

    def __init__(self, connection: Connection) -> None:
        self.first = connection

    @property
    def _closed(self) -> bool:
        return self.first.state.closing

    def route(self, _vm: str) -> Connection:
        return self.first

    def route_waiting(
        self, _vm: str, wait: Seconds | None, _cancellation: Cancellation | None = None
    ) -> tuple[Connection, Seconds | None]:
        return self.first, wait

    def open_all(self) -> list[Connection]:
        return [self.first]

    def connectors(self) -> list[Callable[[], Connection]]:
        return [lambda: self.first]

    def opened(self) -> list[Connection]:
        return [self.first]

    def check_open(self) -> None:
        self.first.check_open()

    def close(self) -> None:
        self.first.close()

    def describe(self) -> str:
        return self.first.describe()


class ShardRouter:
    """Routes each VM to its shard, and connects to a shard when it is first used."""

    def __init__(self, openers: Sequence[Callable[[], Store]], **options: Any) -> None:
        """Connect to the first reachable shard, so that invalid settings are reported early.

        Args:
            openers: For each shard, in order, a function that opens its store.
            **options: The keyword arguments for each `Connection`.

        Raises:
            BackendUnavailable: No shard is reachable.
        """
        self._openers = openers
        self._options = options
        self._connections: dict[int, Connection] = {}
        # Reentrant, because a signal handler can use the client while a shard is being opened.
        self._locks = [signal_safe(threading.RLock()) for _ in openers]
        self._last_failure = dict.fromkeys(range(len(openers)), (-inf, "", False))
        """For each shard, the time, the message and ``full`` of the last failure to connect."""
        self._closed = False
        self._pid = os.getpid()
        self.first = self._first_connection()

    def route(self, vm: str) -> Connection:
        """Return the connection for ``vm``. Raise BackendUnavailable if it cannot be opened."""
        return self._checked(self._connection(self._shard_of(vm)))

    def route_waiting(
        self, vm: str, wait: Seconds | None, cancellation: Cancellation | None = None
    ) -> tuple[Connection, Seconds | None]:
        """Like `route`, but retry during a call's ``wait``. Also return the rest of that time."""
        shard, first = self._shard_of(vm), self.first
        if shard in self._connections:
            return self._checked(self._connection(shard)), wait
        retries = ShardWait(first.state, first.state.wait if wait is None else check_wait(wait))
        while True:
            try:
                connection = self._connection(shard, retries.tried_at)
            except BackendUnavailable as error:
                self._runner_for_backoff().run(retries.back_off(error), cancellation)
            else:
                return self._checked(connection), retries.remaining

    def open_all(self) -> list[Connection]:
        """Return the connections of all shards, opening them if necessary."""
        return [self._connection(shard) for shard in range(len(self._openers))]

    def connectors(self) -> list[Callable[[], Connection]]:
        """Return a function for each shard that returns its connection, opening it if necessary."""
        return [partial(self._connection, shard) for shard in range(len(self._openers))]

    def opened(self) -> list[Connection]:
        """Return the connections that have been opened so far. Takes no lock."""
        return list(self._connections.values())

    def check_open(self) -> None:
        """Raise ClientClosed if the router is closed or belongs to another process."""
        check_fork(self._pid)
        if self._closed:
            raise ClientClosed(CLOSED)

    def close(self) -> None:
        """Close all connections, even if some fail, and then raise the first error."""
        if os.getpid() != self._pid:
            return
        for opened in self.opened():
            opened.check_not_in_callback()
        self._closed = True
        errors: list[DistjobError] = []
        remaining = list(range(len(self._openers)))
        try:
            while remaining:
                with self._locks[remaining[0]]:  # wait for a shard that is being opened
                    connection = self._connections.get(remaining[0])
                try:
                    if connection is not None:
                        connection.close()
                except DistjobError as error:
                    errors.append(error)
                del remaining[0]
        finally:
            # After Ctrl-C, the remaining sessions would otherwise be renewed until exit.
            for shard in remaining:
                if shard in self._connections:
                    self._connections[shard].close_in_thread()
        if errors:
            raise errors[0]

    def describe(self) -> str:
        """Describe the router for the client's ``repr``."""
        in_use = f"{len(self._connections)} of {len(self._openers)} shards in use"
        return f"{self.first.describe()}, {in_use}"

    def _shard_of(self, vm: str) -> int:
        # The sharding is the hash function that assigns VMs to shards.
        sharding = self.first.store.guarantees.placement
        return shard_of(check_vm(vm), len(self._openers), sharding)

    def _checked(self, connection: Connection) -> Connection:
        check_sharding(connection.store.guarantees, self.first.store.guarantees.placement)
        return connection

    def _run_on_shard(self, name: str, operation: Callable[[ClientState], Op[Any]]) -> Any:
        """Run an operation on the shard of ``name``, on behalf of an operation of any shard."""
        with deadline.suspended():
            connection = self.route(name)
            return connection.runner.run(operation(connection.state))

    def _runner_for_backoff(self) -> Runner:
        return self.first.runner

    def _first_connection(self) -> Connection:
        """Connect to the first shard that is reachable."""
        last = len(self._openers) - 1
        for shard in range(last):
            try:
                return self._connection(shard)
            except BackendUnavailable:
                continue  # the VMs of the other shards are still usable
        return self._connection(last)

    def _connection(self, shard: int, since: float | None = None) -> Connection:
        """Return the connection of ``shard``, opening it on first use.

        Callers that arrive during an attempt to connect wait for it and share its failure.
        Otherwise each would retry in turn, and their timeouts would add up. A caller that retries
        shares any failure after the time ``since``, so more callers make no more attempts.
        """
        check_fork(self._pid)
        arrived_at = clock.monotonic() if since is None else since
        with self._locks[shard]:
            if self._closed:
                raise ClientClosed(CLOSED)
            if shard not in self._connections:
                failed_at, message, full = self._last_failure[shard]
                # An attempt failed while this caller waited.
                if failed_at > arrived_at:
                    raise BackendUnavailable(message, full=full)
                self._connect(shard)
            return self._connections[shard]

    def _connect(self, shard: int) -> None:
        try:
            connection = Connection(self._openers[shard](), **self._options)
        except BackendUnavailable as error:
            self._last_failure[shard] = clock.monotonic(), str(error), error.full
            raise
        if len(self._openers) > 1:
            connection.state.run_on_shard = self._run_on_shard
        if self._connections.setdefault(shard, connection) is not connection:
            connection.close()  # a signal handler opened the same shard in the meantime
        if self._closed:  # a signal handler closed the router before this connection was stored
            self._connections[shard].close()
            raise ClientClosed(CLOSED)
