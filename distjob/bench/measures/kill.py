"""A holder is killed: how long until who waits for its VM has the job."""

from __future__ import annotations

import threading
from functools import partial
from multiprocessing.connection import Connection

from distjob import clock
from distjob.bench.comparison import Block, Contest
from distjob.bench.context import Bench, with_ttl
from distjob.bench.locks.registry import OURS
from distjob.bench.results import quantile
from distjob.bench.workers import Crew
from distjob.config import Settings
from distjob.rules.jobs import Job
from distjob.sharded import connect

YARDSTICK = "the TTL"
TTL = 3.0
HOLDERS = 8
"""Each of a VM of its own. They die at various moments between two renewals."""


def contests(bench: Bench) -> list[Contest]:
    """There is but one."""
    holders = bench.less(HOLDERS, 2)
    entrants: dict[str, Block] = {
        YARDSTICK: lambda: {"p50 s": TTL, "longest, s": TTL},
        OURS: partial(_succeeded, bench, holders),
    }
    return [Contest("SIGKILL to the next grant", 1, entrants, bench.less(2, 1), YARDSTICK)]


def _succeeded(bench: Bench, holders: int) -> dict[str, float]:
    settings = with_ttl(bench.settings, TTL)
    vms = bench.names(holders)
    pause = threading.Event()
    with (
        Crew(_hold, [(settings, vm) for vm in vms]) as dying,
        Crew(_succeed, [(settings, vm) for vm in vms]) as heirs,
    ):
        dying.hear()
        heirs.tell("begin")
        with connect(settings) as client:
            while not all(client.status(vm).waiters for vm in vms):
                pause.wait(0.02)
        killed = []
        for number in range(holders):
            killed.append(clock.monotonic())
            dying.kill(number)
            pause.wait(TTL / 3 / holders)
        held = heirs.hear()
    seconds = [new - old for old, new in zip(killed, held, strict=True)]
    return {"p50 s": quantile(seconds, 0.5), "longest, s": max(seconds)}


def _hold(link: Connection, settings: Settings, vm: str) -> None:
    """In each holder."""
    with connect(settings) as jobs, jobs.begin(vm, Job.MODIFY):
        link.send("held")
        link.recv()


def _succeed(link: Connection, settings: Settings, vm: str) -> None:
    """In each heir."""
    with connect(settings) as jobs:
        link.recv()
        with jobs.begin(vm, Job.MODIFY, wait=60.0):
            link.send(clock.monotonic())
