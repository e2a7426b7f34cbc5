"""Measure one client that holds very many jobs. Only its memory use should grow with them."""

from __future__ import annotations

import asyncio
import gc
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path

from distjob._util import clock
from distjob.aio import AsyncClient, Lease
from distjob.bench.baselines import time_writes
from distjob.bench.comparison import Comparison, MeasurementFailed
from distjob.bench.context import BenchContext
from distjob.bench.counting import Counts, counted_client
from distjob.bench.locks.registry import DISTJOB
from distjob.bench.workers import REPLY_TIMEOUT, WorkerPool
from distjob.config import Settings
from distjob.hooks import Event, Lost, Renewed
from distjob.rules.jobs import Job

BASELINE = "a bare write for each"
_MAX_CONCURRENT_BEGINS = 200
"""The maximum number of begins in progress at a time."""
_SECONDS_PER_JOB = 0.02
"""Extra timeout for each job, for beginning, renewing and listing."""


def comparisons(bench: BenchContext) -> list[Comparison]:
    """Return one case for each number of held jobs."""
    return [
        Comparison(
            f"{jobs:,} held",
            jobs,
            {
                BASELINE: partial(_sample_baseline, bench, jobs),
                DISTJOB: partial(_sample_distjob, bench, jobs),
            },
            1,
            BASELINE,
        )
        for jobs in bench.full_or_quick((1, 10_000, 100_000), (1, 100))
    ]


def _sample_baseline(bench: BenchContext, jobs: int) -> dict[str, float]:
    """Estimate the time of one plain write for each job, in sequence."""
    return {
        "begun, s": jobs
        * time_writes(bench.baseline, bench.full_or_quick(300, 10))["p50 ms"]
        / 1000
    }


def _sample_distjob(bench: BenchContext, jobs: int) -> dict[str, float]:
    """Measure in a new process, so that its memory growth can be attributed to the jobs."""
    (prefix,) = bench.new_vm_names(1)
    with WorkerPool(_worker_main, [(bench.settings, prefix, jobs)]) as pool:
        metrics: dict[str, float] = pool.receive_all(REPLY_TIMEOUT + _SECONDS_PER_JOB * jobs)[0]
    # Remove the jobs that the worker's ended session left in the store.
    bench.baseline.clear_namespace()
    return metrics


def _worker_main(pipe: Connection, settings: Settings, prefix: str, jobs: int) -> None:
    asyncio.run(_measure(pipe, settings, prefix, jobs))


async def _measure(pipe: Connection, settings: Settings, prefix: str, jobs: int) -> None:
    """Begin ``jobs`` jobs, hold them for one TTL, list them, and send the metrics."""
    counts, renewal_delays, lost = Counts(), [0.0], []

    def on_event(event: Event) -> None:
        if isinstance(event, Renewed):
            renewal_delays.append(event.late)
        if isinstance(event, Lost):
            lost.append(event)

    async with await counted_client(settings, prefix, counts, on_event) as client:
        lease = await client.begin(prefix, Job.MODIFY)
        await lease.end()
        gc.collect()
        memory, start = _resident_bytes(), clock.monotonic()
        leases = await _begin_all(client, prefix, jobs)
        begin_seconds = clock.monotonic() - start
        gc.collect()
        memory = _resident_bytes() - memory
        counts.take()
        await asyncio.sleep(settings.session.ttl)
        requests, start = counts.requests, clock.monotonic()
        listed = len(await client.list())
        list_seconds = clock.monotonic() - start
        if lost or listed < jobs or any(held.lost for held in leases):
            raise MeasurementFailed(
                f"{len(lost):,} of {jobs:,} jobs were lost, and {listed:,} were listed"
            )
        pipe.send(
            {
                "begun, s": begin_seconds,
                "bytes a lease": memory / jobs,
                "requests in a TTL": requests,
                "latest renewal, % of a TTL": 100 * max(renewal_delays) / settings.session.ttl,
                "list, s": list_seconds,
            }
        )


async def _begin_all(client: AsyncClient, prefix: str, jobs: int) -> list[Lease]:
    """Begin a job on each of ``jobs`` VMs concurrently, and return the leases."""
    numbers = iter(range(jobs))

    async def begin_remaining() -> list[Lease]:
        return [await client.begin(f"{prefix}-{number}", Job.MODIFY) for number in numbers]

    batches = await asyncio.gather(
        *(begin_remaining() for _ in range(min(jobs, _MAX_CONCURRENT_BEGINS)))
    )
    return [lease for leases in batches for lease in leases]


def _resident_bytes() -> int:
    """Return the resident memory of this process in bytes."""
    pages = int(Path("/proc/self/statm").read_text(encoding="ascii").split()[1])
    return pages * 4096
