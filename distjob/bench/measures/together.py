"""Very many begins of one client for one VM, which all give up at the same moment."""

from __future__ import annotations

import asyncio
from functools import partial

from distjob import clock
from distjob.aio import AsyncClient
from distjob.bench.baselines import trips
from distjob.bench.comparison import Contest
from distjob.bench.context import Bench
from distjob.bench.counting import Counts, counted_client
from distjob.bench.locks.registry import OURS
from distjob.bench.waiters import PATIENCE
from distjob.errors import JobTimeout
from distjob.hooks import Event, Waiting
from distjob.rules.jobs import Job
from distjob.sharded import connect

YARDSTICK = "one bare write"


def contests(bench: Bench) -> list[Contest]:
    """Their time is up; or they are cancelled."""
    begins = bench.less(1000, 20)
    waits = {"time out": bench.less(10.0, 1.0), "are cancelled": 2 * PATIENCE}
    return [
        Contest(
            f"{begins:,} {how}",
            begins,
            {YARDSTICK: partial(_write, bench), OURS: partial(_given_up, bench, begins, wait)},
            bench.less(2, 1),
            YARDSTICK,
        )
        for how, wait in waits.items()
    ]


def _write(bench: Bench) -> dict[str, float]:
    return {"all answered, ms": trips(bench.yard, bench.less(200, 10))["p50 ms"]}


def _given_up(bench: Bench, begins: int, wait: float) -> dict[str, float]:
    """By a client of its own, while another holds the VM."""
    (vm,) = bench.names(1)
    with connect(bench.settings) as holder, holder.begin(vm, Job.MODIFY):
        return bench.loop().run(_Crowd(vm, begins, wait).play(bench))


class _Crowd:
    """Begins that wait for longer than `PATIENCE` are cancelled when all are in line."""

    def __init__(self, vm: str, begins: int, wait: float) -> None:
        self._vm = vm
        self._begins = begins
        self._wait = wait
        self._in_line = 0
        self._all_in_line = asyncio.Event()

    def _told(self, event: Event) -> None:
        """A hook."""
        self._in_line += isinstance(event, Waiting)
        if self._in_line == self._begins:
            self._all_in_line.set()

    async def play(self, bench: Bench) -> dict[str, float]:
        counts = Counts()
        async with await counted_client(bench.settings, self._vm, counts, self._told) as jobs:
            moment = clock.monotonic() + self._wait
            tasks = [asyncio.create_task(self._begin(jobs)) for _ in range(self._begins)]
            if self._wait > PATIENCE:
                async with asyncio.timeout(PATIENCE):
                    await self._all_in_line.wait()
                moment = clock.monotonic()
                for task in tasks:
                    task.cancel()
            else:
                await asyncio.sleep(moment - clock.monotonic())
            in_line = self._in_line
            counts.taken()
            await asyncio.gather(*tasks, return_exceptions=True)
            return {
                "all answered, ms": 1000 * (clock.monotonic() - moment),
                "writes, all together": counts.writes,
                "kB sent, all together": counts.sent / 1000,
                "were in line": in_line,
            }

    async def _begin(self, jobs: AsyncClient) -> None:
        try:
            await jobs.begin(self._vm, Job.MODIFY, wait=self._wait)
        except JobTimeout:
            return
        raise AssertionError("two hold one VM")
