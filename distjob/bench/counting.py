"""A store wrapper that counts requests, writes and bytes written."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import wraps
from typing import Any, cast

import msgspec

from distjob.aio import AsyncClient
from distjob.config import Settings, open_backend_async, shards_of
from distjob.hooks import Hook
from distjob.rules.shards import shard_of
from distjob.store import AsyncStore
from distjob.sync.client import client_options

_WRITE_METHODS = frozenset(("commit", "append"))
_UNCOUNTED = frozenset(("guarantees", "interrupt", "scan", "receive", "close"))
"""Store members that are not counted: they send no request, or wait like ``receive``."""


class Counts(msgspec.Struct):
    """Request counters of one or more clients."""

    writes: int = 0
    """The number of commits and appended log entries."""
    sent: int = 0
    """The bytes in those writes."""
    requests: int = 0
    """The number of requests of any kind."""

    def __add__(self, other: Counts) -> Counts:
        return Counts(
            self.writes + other.writes, self.sent + other.sent, self.requests + other.requests
        )

    def take(self) -> Counts:
        """Return a copy of the counters, and reset them to zero."""
        snapshot = Counts(self.writes, self.sent, self.requests)
        self.writes = self.sent = self.requests = 0
        return snapshot


class _CountingStore:
    """Wraps an `AsyncStore` and counts the calls of its methods."""

    def __init__(self, store: AsyncStore, counts: Counts) -> None:
        self._store = store
        self._counts = counts

    def __getattr__(self, name: str) -> Any:
        member = getattr(self._store, name)
        return member if name in _UNCOUNTED else self._wrap(name, member)

    def _wrap(
        self, name: str, call: Callable[..., Awaitable[Any]]
    ) -> Callable[..., Awaitable[Any]]:
        @wraps(call)
        async def counted(*args: Any) -> Any:
            self._counts.requests += 1
            if name in _WRITE_METHODS:
                self._counts.writes += 1
                self._counts.sent += sum(len(arg) for arg in args if isinstance(arg, bytes))
            return await call(*args)

        return counted


async def counted_client(settings: Settings, vm: str, counts: Counts, *hooks: Hook) -> AsyncClient:
    """Return a client for the shard of ``vm`` that adds its requests to ``counts``.

    The caller must enter the client with ``async with``.
    """
    shard = shard_of(vm, shards_of(settings))
    store = _CountingStore(await open_backend_async(settings, shard), counts)
    return AsyncClient(cast("AsyncStore", store), **client_options(settings, hooks))
