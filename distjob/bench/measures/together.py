"""Measure many begins of one client on one VM that all time out or are cancelled at once."""

from __future__ import annotations

import asyncio
from functools import partial

from distjob._util import clock
from distjob.aio import AsyncClient
from distjob.bench.baselines import time_writes
from distjob.bench.comparison import Comparison
from distjob.bench.context import BenchContext
from distjob.bench.counting import Counts, counted_client
from distjob.bench.locks.registry import DISTJOB
from distjob.bench.waiters import QUEUE_TIMEOUT
from distjob.errors import JobTimeout
from distjob.hooks import Event, Waiting
from distjob.rules.jobs import Job
from distjob.sync.client import connect

BASELINE = "one bare write"


def comparisons(bench: BenchContext) -> list[Comparison]:
    """Return two cases: the calls time out, or they are cancelled."""
    begins = bench.full_or_quick(1000, 20)
    waits = {"time out": bench.full_or_quick(10.0, 1.0), "are cancelled": 2 * QUEUE_TIMEOUT}
    return [
        Comparison(
            f"{begins:,} {ending}",
            begins,
            {
                BASELINE: partial(_sample_baseline, bench),
                DISTJOB: partial(_sample_distjob, bench, begins, wait),
            },
            bench.full_or_quick(2, 1),
            BASELINE,
        )
        for ending, wait in waits.items()
    ]


def _sample_baseline(bench: BenchContext) -> dict[str, float]:
    return {"all answered, ms": time_writes(bench.baseline, bench.full_or_quick(200, 10))["p50 ms"]}


def _sample_distjob(bench: BenchContext, begins: int, wait: float) -> dict[str, float]:
    """Hold a VM with one client, and measure the abandoned begins of another client."""
    (vm,) = bench.new_vm_names(1)
    with connect(bench.settings) as holder, holder.begin(vm, Job.MODIFY):
        return bench.loop().run(_AbandonedBegins(vm, begins, wait).run(bench))


class _AbandonedBegins:
    """Many concurrent begins for a VM that is held by another client.

    If ``wait`` exceeds `QUEUE_TIMEOUT`, the begins are cancelled once all are queued. Otherwise
    they time out.
    """

    def __init__(self, vm: str, begins: int, wait: float) -> None:
        self._vm = vm
        self._begins = begins
        self._wait = wait
        self._queued = 0
        self._all_queued = asyncio.Event()

    def _on_event(self, event: Event) -> None:
        """Count the begins that have joined the queue. This is the client's hook."""
        self._queued += isinstance(event, Waiting)
        if self._queued == self._begins:
            self._all_queued.set()

    async def run(self, bench: BenchContext) -> dict[str, float]:
        """Start the begins, and measure from their timeout or cancellation until all return."""
        counts = Counts()
        async with await counted_client(bench.settings, self._vm, counts, self._on_event) as jobs:
            abandoned_at = clock.monotonic() + self._wait
            tasks = [asyncio.create_task(self._begin(jobs)) for _ in range(self._begins)]
            if self._wait > QUEUE_TIMEOUT:
                async with asyncio.timeout(QUEUE_TIMEOUT):
                    await self._all_queued.wait()
                abandoned_at = clock.monotonic()
                for task in tasks:
                    task.cancel()
            else:
                await asyncio.sleep(abandoned_at - clock.monotonic())
            queued = self._queued
            counts.take()
            await asyncio.gather(*tasks, return_exceptions=True)
            return {
                "all answered, ms": 1000 * (clock.monotonic() - abandoned_at),
                "writes, all together": counts.writes,
                "kB sent, all together": counts.sent / 1000,
                "were in line": queued,
            }

    async def _begin(self, jobs: AsyncClient) -> None:
        try:
            await jobs.begin(self._vm, Job.MODIFY, wait=self._wait)
        except JobTimeout:
            return
        raise AssertionError("a job was granted while another client held the VM")
