"""distjob's begin and end, as locks."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager

from distjob import aio
from distjob.aio import AsyncClient
from distjob.bench.locks.lock import AsyncLock, Lock
from distjob.client import Client
from distjob.config import Settings
from distjob.lease import Lease
from distjob.rules.jobs import Job
from distjob.sharded import connect

PATIENCE = 100.0
"""Seconds that a begin waits."""


@contextmanager
def jobs(settings: Settings, names: Sequence[str]) -> Iterator[Sequence[Lock]]:
    """A VM for each name, a modify job for each time."""
    with connect(settings) as client:
        yield [_lock(client, name) for name in names]


def _lock(client: Client, vm: str) -> Lock:
    held: list[Lease] = []

    def acquire() -> None:
        held.append(client.begin(vm, Job.MODIFY, wait=PATIENCE))

    return Lock(acquire, lambda: held.pop().end())


@asynccontextmanager
async def async_jobs(
    settings: Settings, names: Sequence[str]
) -> AsyncIterator[Sequence[AsyncLock]]:
    """The same by the asyncio client."""
    async with aio.connect(settings) as client:
        yield [_async_lock(client, name) for name in names]


def _async_lock(client: AsyncClient, vm: str) -> AsyncLock:
    held: list[aio.Lease] = []

    async def acquire() -> None:
        held.append(await client.begin(vm, Job.MODIFY, wait=PATIENCE))

    return AsyncLock(acquire, lambda: held.pop().end())
