"""Very many jobs held by one client: nothing but its memory may grow with them."""

from __future__ import annotations

import asyncio
import gc
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path

from distjob import clock
from distjob.aio import AsyncClient, Lease
from distjob.bench.baselines import trips
from distjob.bench.comparison import Contest, Failed
from distjob.bench.context import Bench
from distjob.bench.counting import Counts, counted_client
from distjob.bench.locks.registry import OURS
from distjob.bench.workers import PATIENCE, Crew
from distjob.config import Settings
from distjob.hooks import Event, Lost, Renewed
from distjob.rules.jobs import Job

YARDSTICK = "a bare write for each"
_AT_ONCE = 200
"""So many begins are under way."""
_SLOW = 0.02
"""Seconds for each job in which all must have been begun, renewed and listed."""


def contests(bench: Bench) -> list[Contest]:
    """By the number of jobs."""
    return [
        Contest(
            f"{jobs:,} held",
            jobs,
            {YARDSTICK: partial(_writes, bench, jobs), OURS: partial(_held, bench, jobs)},
            1,
            YARDSTICK,
        )
        for jobs in bench.less((1, 10_000, 100_000), (1, 100))
    ]


def _writes(bench: Bench, jobs: int) -> dict[str, float]:
    """One after the other."""
    return {"begun, s": jobs * trips(bench.yard, bench.less(300, 10))["p50 ms"] / 1000}


def _held(bench: Bench, jobs: int) -> dict[str, float]:
    """In a process of its own, whose memory is looked at."""
    (prefix,) = bench.names(1)
    with Crew(_hold, [(bench.settings, prefix, jobs)]) as crew:
        (found,) = crew.hear(PATIENCE + _SLOW * jobs)
    bench.yard.empty()  # the jobs of a session that has ended
    figures: dict[str, float] = found
    return figures


def _hold(link: Connection, settings: Settings, prefix: str, jobs: int) -> None:
    """In that process."""
    asyncio.run(_measure(link, settings, prefix, jobs))


async def _measure(link: Connection, settings: Settings, prefix: str, jobs: int) -> None:
    counts, late, lost = Counts(), [0.0], []

    def told(event: Event) -> None:
        if isinstance(event, Renewed):
            late.append(event.late)
        if isinstance(event, Lost):
            lost.append(event)

    async with await counted_client(settings, prefix, counts, told) as client:
        lease = await client.begin(prefix, Job.MODIFY)
        await lease.end()
        gc.collect()
        memory, start = _resident(), clock.monotonic()
        leases = await _begun(client, prefix, jobs)
        begun = clock.monotonic() - start
        gc.collect()
        memory = _resident() - memory
        counts.taken()
        await asyncio.sleep(settings.session.ttl)
        asked, start = counts.requests, clock.monotonic()
        seen = len(await client.list())
        listed = clock.monotonic() - start
        if lost or seen < jobs or any(one.lost for one in leases):
            raise Failed(f"{len(lost):,} of {jobs:,} were lost, {seen:,} were seen")
        link.send(
            {
                "begun, s": begun,
                "bytes a lease": memory / jobs,
                "requests in a TTL": asked,
                "latest renewal, % of a TTL": 100 * max(late) / settings.session.ttl,
                "list, s": listed,
            }
        )


async def _begun(client: AsyncClient, prefix: str, jobs: int) -> list[Lease]:
    numbers = iter(range(jobs))

    async def work() -> list[Lease]:
        return [await client.begin(f"{prefix}-{number}", Job.MODIFY) for number in numbers]

    found = await asyncio.gather(*(work() for _ in range(min(jobs, _AT_ONCE))))
    return [lease for leases in found for lease in leases]


def _resident() -> int:
    """Bytes of memory that this process has now."""
    pages = int(Path("/proc/self/statm").read_text(encoding="ascii").split()[1])
    return pages * 4096
