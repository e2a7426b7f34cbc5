"""Adapt distjob's begin and end to the benchmark's lock interface."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager

from distjob import aio
from distjob.aio import AsyncClient
from distjob.bench.locks.lock import AsyncLock, Lock
from distjob.client import Client, connect
from distjob.config import Settings
from distjob.lease import Lease
from distjob.rules.jobs import Job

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
