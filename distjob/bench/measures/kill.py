"""Measure the time from killing a job's holder until the next waiter is granted the job."""

from __future__ import annotations

import threading
from functools import partial
from multiprocessing.connection import Connection

from distjob._util import clock
from distjob.bench.comparison import Comparison, Sampler
from distjob.bench.context import BenchContext, with_ttl
from distjob.bench.locks.registry import DISTJOB
from distjob.bench.results import quantile
from distjob.bench.workers import WorkerPool
from distjob.config import Settings
from distjob.rules.jobs import Job
from distjob.sync.client import connect

BASELINE = "the TTL"
TTL = 3.0
HOLDERS = 8
"""Each holder has its own VM. The kills are spread over one keep-alive interval."""


def comparisons(bench: BenchContext) -> list[Comparison]:
    """Return the only case."""
    holders = bench.full_or_quick(HOLDERS, 2)
    subjects: dict[str, Sampler] = {
        BASELINE: lambda: {"p50 s": TTL, "longest, s": TTL},
        DISTJOB: partial(_sample_takeover, bench, holders),
    }
    return [
        Comparison("SIGKILL to the next grant", 1, subjects, bench.full_or_quick(2, 1), BASELINE)
    ]


def _sample_takeover(bench: BenchContext, holders: int) -> dict[str, float]:
    """Kill ``holders`` processes, and measure how long each one's waiter takes to get the job."""
    settings = with_ttl(bench.settings, TTL)
    vms = bench.new_vm_names(holders)
    pause = threading.Event()
    with (
        WorkerPool(_holder_main, [(settings, vm) for vm in vms]) as holder_pool,
        WorkerPool(_waiter_main, [(settings, vm) for vm in vms]) as waiter_pool,
    ):
        holder_pool.receive_all()
        waiter_pool.broadcast("begin")
        with connect(settings) as client:
            while not all(client.status(vm).waiters for vm in vms):
                pause.wait(0.02)
        kill_times = []
        for number in range(holders):
            kill_times.append(clock.monotonic())
            holder_pool.kill(number)
            pause.wait(TTL / 3 / holders)
        grant_times = waiter_pool.receive_all()
    seconds = [granted - killed for killed, granted in zip(kill_times, grant_times, strict=True)]
    return {"p50 s": quantile(seconds, 0.5), "longest, s": max(seconds)}


def _holder_main(pipe: Connection, settings: Settings, vm: str) -> None:
    """Hold a job on ``vm`` until this process is killed."""
    with connect(settings) as jobs, jobs.begin(vm, Job.MODIFY):
        pipe.send("held")
        pipe.recv()


def _waiter_main(pipe: Connection, settings: Settings, vm: str) -> None:
    """Request the job on ``vm`` when signalled, and send the time of the grant."""
    with connect(settings) as jobs:
        pipe.recv()
        with jobs.begin(vm, Job.MODIFY, wait=60.0):
            pipe.send(clock.monotonic())
