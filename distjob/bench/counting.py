"""A store that counts what it is asked for: commits, and the bytes that they carry."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import wraps
from typing import Any, cast

import msgspec

from distjob.aio import AsyncClient
from distjob.config import Settings, open_backend_async, shards_of
from distjob.hooks import Hook
from distjob.rules.shards import shard_of
from distjob.sharded import options_of
from distjob.store import AsyncStore

_WRITES = frozenset(("commit", "append"))
_PLAIN = frozenset(("guarantees", "interrupt", "scan", "receive", "close"))
"""What is no request, or is one for as long as nothing happens."""


class Counts(msgspec.Struct):
    """By one client or by many."""

    writes: int = 0
    """Commits, and lines that were appended."""
    sent: int = 0
    """Bytes of these."""
    requests: int = 0
    """Of any kind."""

    def __add__(self, other: Counts) -> Counts:
        return Counts(
            self.writes + other.writes, self.sent + other.sent, self.requests + other.requests
        )

    def taken(self) -> Counts:
        """What it holds; it begins anew."""
        found = Counts(self.writes, self.sent, self.requests)
        self.writes = self.sent = self.requests = 0
        return found


class _Counted:
    """An `AsyncStore` in whose way the counting stands."""

    def __init__(self, store: AsyncStore, counts: Counts) -> None:
        self._store = store
        self._counts = counts

    def __getattr__(self, verb: str) -> Any:
        found = getattr(self._store, verb)
        return found if verb in _PLAIN else self._counting(verb, found)

    def _counting(
        self, verb: str, call: Callable[..., Awaitable[Any]]
    ) -> Callable[..., Awaitable[Any]]:
        @wraps(call)
        async def counted(*given: Any) -> Any:
            self._counts.requests += 1
            if verb in _WRITES:
                self._counts.writes += 1
                self._counts.sent += sum(len(one) for one in given if isinstance(one, bytes))
            return await call(*given)

        return counted


async def counted_client(settings: Settings, vm: str, counts: Counts, *hooks: Hook) -> AsyncClient:
    """A client for this one VM, to be entered, whose requests are counted."""
    shard = shard_of(vm, shards_of(settings))
    store = _Counted(await open_backend_async(settings, shard), counts)
    return AsyncClient(cast("AsyncStore", store), **options_of(settings, hooks))
