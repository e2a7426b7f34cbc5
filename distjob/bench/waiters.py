"""Queue many sessions for one VM, using asyncio clients spread over several processes."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager
from multiprocessing.connection import Connection
from typing import NamedTuple

from distjob._util import clock
from distjob.aio import AsyncClient
from distjob.bench.comparison import MeasurementFailed
from distjob.bench.counting import Counts, counted_client
from distjob.bench.fairness import Grant
from distjob.bench.workers import WorkerPool
from distjob.config import Settings, open_backend, shards_of
from distjob.hooks import Event, Waiting
from distjob.rules.jobs import Job
from distjob.rules.shards import shard_of
from distjob.sync.client import connect

QUEUE_TIMEOUT = 60.0
"""Seconds allowed for all sessions to queue, and again for all of them to get the job."""
_SESSIONS_PER_PROCESS = 25
"""With hundreds in one process, the benchmark would mostly measure contention for the GIL."""
_MAX_CONCURRENT_CONNECTS = 2
"""The limit on concurrent connects in each process. There may be forty processes."""


class QueueResult(NamedTuple):
    """The measurements from filling a VM's queue and then draining it."""

    enqueue_seconds: float
    """The time from the first request until all sessions were queued."""
    enqueue_counts: Counts
    """The store requests needed to fill the queue."""
    record_size: int
    """The bytes in the VM's record when all sessions were queued."""
    released_at: float
    """When the initial holder ended its job."""
    grants: Sequence[Grant]
    """The grants to the waiters, in time order. Each waiter ended its job at once."""
    drain_counts: Counts
    """The store requests needed to drain the queue."""


class _EnqueueReport(NamedTuple):
    """A worker's message when all its sessions are queued, or when it has timed out."""

    queued: int
    last_queued_at: float
    counts: Counts


def split_sessions(sessions: int, min_processes: int = 1) -> list[int]:
    """Divide ``sessions`` evenly among processes, and return the number for each process."""
    processes = min(sessions, max(min_processes, sessions // _SESSIONS_PER_PROCESS))
    return [sessions // processes + (n < sessions % processes) for n in range(processes)]


@contextmanager
def queued_sessions(
    settings: Settings, vm: str, sessions_per_process: Sequence[int], *, at_once: bool
) -> Iterator[tuple[WorkerPool, float, Counts]]:
    """Start worker processes whose sessions queue for ``vm``, which the caller must hold.

    If ``at_once`` is true, all sessions request the job at the same time. Otherwise each one waits
    until the previous one is queued.

    Yields:
        The workers, the seconds until all sessions were queued, and the store requests for that.

    Raises:
        MeasurementFailed: Not all sessions were queued within `QUEUE_TIMEOUT`.
    """
    worker_args = [(settings, vm, sessions, at_once) for sessions in sessions_per_process]
    with WorkerPool(_worker_main, worker_args) as pool:
        pool.receive_all()
        start = clock.monotonic() + 0.05
        reports: list[_EnqueueReport]
        if at_once:
            pool.broadcast(start)
            reports = pool.receive_all(QUEUE_TIMEOUT + 10)
        else:
            reports = pool.request_each(start, QUEUE_TIMEOUT + 10)
        queued, total = sum(report.queued for report in reports), sum(sessions_per_process)
        if queued < total:
            raise MeasurementFailed(
                f"only {queued:,} of {total:,} sessions were queued after {QUEUE_TIMEOUT:g} s"
            )
        counts = sum((report.counts for report in reports), Counts())
        yield pool, max(report.last_queued_at for report in reports) - start, counts


def fill_and_drain(
    settings: Settings, vm: str, sessions_per_process: Sequence[int], *, at_once: bool
) -> QueueResult:
    """Hold ``vm``, queue sessions as `queued_sessions` does, then let each one get the job.

    Raises:
        MeasurementFailed: Filling or draining the queue took longer than `QUEUE_TIMEOUT`.
    """
    with connect(settings) as holder:
        lease = holder.begin(vm, Job.MODIFY)
        queue = queued_sessions(settings, vm, sessions_per_process, at_once=at_once)
        with queue as (pool, seconds, enqueue_counts):
            record_size = _record_size(settings, vm)
            released_at = clock.monotonic()
            lease.end()
            pool.broadcast("drain")
            replies: list[tuple[list[Grant], Counts]] = pool.receive_all(QUEUE_TIMEOUT + 10)
            pool.broadcast("exit")
    grants = sorted(grant for worker_grants, _ in replies for grant in worker_grants)
    drain_counts = sum((counts for _, counts in replies), Counts())
    return QueueResult(seconds, enqueue_counts, record_size, released_at, grants, drain_counts)


def _record_size(settings: Settings, vm: str) -> int:
    store = open_backend(settings, shard_of(vm, shards_of(settings)))
    try:
        return len(store.read(vm).value or b"")
    finally:
        store.close()


def _worker_main(
    pipe: Connection, settings: Settings, vm: str, sessions: int, at_once: bool
) -> None:
    asyncio.run(_WaiterGroup(pipe, settings, vm, sessions).run(at_once=at_once))


class _WaiterGroup:
    """The waiting sessions of one worker process."""

    def __init__(self, pipe: Connection, settings: Settings, vm: str, sessions: int) -> None:
        self._pipe = pipe
        self._settings = settings
        self._vm = vm
        self._sessions = sessions
        self._counts = Counts()
        self._queued = asyncio.Semaphore(0)
        self._queued_at: list[float] = []

    def _on_event(self, event: Event) -> None:
        """Note that a session has joined the queue. This is the hook of every client."""
        if isinstance(event, Waiting):
            self._queued_at.append(clock.monotonic())
            self._queued.release()

    async def run(self, *, at_once: bool) -> None:
        """Connect, queue, take the job and close. Wait for the parent between the phases."""
        async with AsyncExitStack() as stack:
            clients = await self._connect_all(stack)
            self._counts.take()
            self._pipe.send("ready")
            start = await asyncio.to_thread(self._pipe.recv)
            await asyncio.sleep(start - clock.monotonic())
            tasks: list[asyncio.Task[Grant]] = []
            try:
                async with asyncio.timeout(QUEUE_TIMEOUT):
                    for number, client in enumerate(clients):
                        tasks.append(asyncio.create_task(self._begin_and_end(client, number)))
                        if not at_once:
                            await self._queued.acquire()
                    for _ in clients if at_once else ():
                        await self._queued.acquire()
            except TimeoutError:
                pass  # The parent reports how many sessions were queued.
            last = max(self._queued_at, default=0.0)
            self._pipe.send(_EnqueueReport(len(self._queued_at), last, self._counts.take()))
            await asyncio.to_thread(self._pipe.recv)
            async with asyncio.timeout(QUEUE_TIMEOUT):
                grants = await asyncio.gather(*tasks)
            self._pipe.send((grants, self._counts.take()))
            await asyncio.to_thread(self._pipe.recv)
            await asyncio.gather(*(client.close() for client in clients))

    async def _connect_all(self, stack: AsyncExitStack) -> Sequence[AsyncClient]:
        limit = asyncio.Semaphore(_MAX_CONCURRENT_CONNECTS)

        async def connect_one() -> AsyncClient:
            async with limit:
                client = await counted_client(
                    self._settings, self._vm, self._counts, self._on_event
                )
                return await stack.enter_async_context(client)

        return await asyncio.gather(*(connect_one() for _ in range(self._sessions)))

    async def _begin_and_end(self, client: AsyncClient, number: int) -> Grant:
        requested_at = clock.monotonic()
        lease = await client.begin(self._vm, Job.MODIFY, wait=3 * QUEUE_TIMEOUT)
        granted_at = clock.monotonic()
        await lease.end()
        return Grant(granted_at, requested_at, granted_at, number)
