"""The base class for routers that must discover their server: Sentinel and Cluster."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from typing import Any

from distjob._util.deadline import left
from distjob.backend.connection import StoreError
from distjob.backend.runtime import Runtime
from distjob_redis.client.server import Command, Router, Server, primary_lost
from distjob_redis.faults import Address, FaultKind

_MAX_WAIT = 3600.0
"""Seconds for which a caller without a deadline waits for another caller's lookup."""


class DiscoveringRouter(Router):
    """Caches the discovered server until it is invalidated. Safe for threads or tasks.

    Args:
        runtime: The I/O runtime (threads or asyncio), which provides locks and the wake-up event.
        create_server: Creates the `Server` for an address.
    """

    def __init__(self, runtime: Runtime, create_server: Callable[[Address], Server]) -> None:
        self._runtime = runtime
        self._create_server = create_server
        self._known: dict[Address, Server] = {}
        """All servers seen so far. This grows only if a server gets a new address."""
        self._current: Server | None = None
        self._stale = True
        self._attempts = 0
        """The number of finished discoveries, whether they succeeded or failed."""
        self._failure: StoreError | None = None
        """The error of the last discovery, if it failed."""
        self._closed = False
        self._lock = runtime.lock()

    @abstractmethod
    async def _discover(self) -> Server:
        """Query the sentinels or nodes for this shard's primary. Raises `StoreError`."""

    async def exchange(self, commands: Sequence[Command], *, is_write: bool = False) -> list[Any]:
        server = await self.server()
        try:
            replies = await server.exchange(commands, is_write=is_write)
        except StoreError as fault:
            # The end of a caller's time says nothing about the server, and a renewal would have to
            # wait for the needless discovery. Renewals notice a silent primary for such callers.
            was_cut_short = left(server.timeout) <= 0
            if fault.why is FaultKind.LOST and not was_cut_short:
                self.invalidate(server)
            raise
        if primary_lost(replies):
            self.invalidate(server)
        return replies

    async def server(self) -> Server:
        server = self._current
        return await self._refresh(share=True) if server is None or self._stale else server

    def is_current(self, server: Server) -> bool:
        return self._current is server

    def invalidate(self, server: Server) -> None:
        if self._current is server:
            self._stale = True

    async def close(self) -> None:
        self._closed = True
        async with AsyncExitStack() as closing:
            for server in self._known.values():
                closing.push_async_callback(server.close)

    async def _refresh(self, *, share: bool = False) -> Server:
        """Discover the server again and return it. Raises `StoreError`.

        With ``share``, a caller that has waited for another caller's discovery reuses its result.
        Otherwise many concurrent callers would each repeat the discovery in turn.
        """
        attempts = self._attempts
        if not await self._lock.take(left(_MAX_WAIT)):
            raise StoreError(
                f"Redis {self.name}: timed out waiting for the discovery of the primary"
            )
        try:
            if share and self._attempts != attempts:
                if self._failure is not None:
                    raise self._failure.with_traceback(None)
                if self._current is not None:
                    return self._current
            self._failure = None
            try:
                server = await self._discover()
                await self._switch_to(server)
            except StoreError as fault:
                self._failure = fault
                raise
            finally:
                self._attempts += 1
            return server
        finally:
            self._lock.leave()

    async def _switch_to(self, server: Server) -> None:
        """Route commands to ``server`` from now on, and disconnect from the previous one."""
        old, self._current, self._stale = self._current, server, False
        if old is not None and old is not server:
            # Wake the receiver of pub/sub messages, so that it subscribes on the new server.
            self._runtime.wakeup.set()
            old.drop_connections()

    def _server_at(self, address: Address) -> Server:
        """Return the server at ``address``, created if needed. Raises `StoreError` once closed."""
        if known := self._known.get(address):
            return known
        if self._closed:
            raise StoreError(f"Redis {self.name}: the store was closed")
        return self._known.setdefault(address, self._create_server(address))
