"""Adapt distjob's begin and end to the benchmark's lock interface."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from typing import Any, NamedTuple, cast

from distjob import aio
from distjob.aio import AsyncClient
from distjob.bench.locks.lock import AsyncLock, Lock
from distjob.config import Settings, open_backend, shards_of
from distjob.rules.jobs import Job
from distjob.rules.shards import shard_of
from distjob.store import Reply, Stale, Store
from distjob.sync.client import Client, client_options, connect
from distjob.sync.lease import Lease

ACQUIRE_TIMEOUT = 100.0
"""Seconds that an acquire waits for the lock."""


@contextmanager
def blocking_locks(settings: Settings, names: Sequence[str]) -> Iterator[Sequence[Lock]]:
    """Connect a blocking client, and yield a lock for each name: a modify job on that VM."""
    with connect(settings) as client:
        yield [_lock(client, name) for name in names]


def _lock(client: Client, vm: str) -> Lock:
    held: list[Lease] = []

    def acquire() -> None:
        held.append(client.begin(vm, Job.MODIFY, wait=ACQUIRE_TIMEOUT))

    return Lock(acquire, lambda: held.pop().end())


class Conflicts(NamedTuple):
    """The result of a release of `conflict_counting_locks`."""

    total: int
    """How often the store refused the end of the job as stale."""


class _ConflictCountingStore:
    """Wraps a `Store` and counts the commits that were stale."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.conflicts = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    def commit(self, *args: Any) -> Reply:
        reply = self._store.commit(*args)
        self.conflicts += isinstance(reply, Stale)
        return reply


@contextmanager
def conflict_counting_locks(settings: Settings, names: Sequence[str]) -> Iterator[Sequence[Lock]]:
    """Like `blocking_locks`, on the shard of the first name. Each release returns `Conflicts`."""
    store = _ConflictCountingStore(open_backend(settings, shard_of(names[0], shards_of(settings))))

    def release(lock: Lock) -> Conflicts:
        before = store.conflicts
        lock.release()
        return Conflicts(store.conflicts - before)

    with Client(cast("Store", store), **client_options(settings, ())) as client:
        locks = [_lock(client, name) for name in names]
        yield [Lock(lock.acquire, partial(release, lock)) for lock in locks]


@asynccontextmanager
async def async_locks(
    settings: Settings, names: Sequence[str]
) -> AsyncIterator[Sequence[AsyncLock]]:
    """Connect an asyncio client, and yield a lock for each name: a modify job on that VM."""
    async with aio.connect(settings) as client:
        yield [_async_lock(client, name) for name in names]


def _async_lock(client: AsyncClient, vm: str) -> AsyncLock:
    held: list[aio.Lease] = []

    async def acquire() -> None:
        held.append(await client.begin(vm, Job.MODIFY, wait=ACQUIRE_TIMEOUT))

    return AsyncLock(acquire, lambda: held.pop().end())
