"""A process that waits for a VM while nothing happens: what that costs it, alone and in a crowd."""

from __future__ import annotations

import threading
import time
from contextlib import ExitStack
from functools import partial
from multiprocessing.connection import Connection

from distjob.bench.comparison import Contest
from distjob.bench.context import Bench
from distjob.bench.locks.registry import OURS
from distjob.bench.waiters import waiting
from distjob.bench.workers import PATIENCE, Crew
from distjob.config import Settings
from distjob.rules.jobs import Job
from distjob.sharded import connect

YARDSTICK = "a client that waits for nothing"


def contests(bench: Bench) -> list[Contest]:
    """By the number of others who wait for the same VM."""
    found = []
    for others in bench.less((0, 100), (0, 3)):
        entrants = {
            YARDSTICK: partial(_cost, bench, others, begins=False),
            OURS: partial(_cost, bench, others, begins=True),
        }
        found.append(Contest(f"{others} others waiting", others, entrants, 1, YARDSTICK))
    return found


def _cost(bench: Bench, others: int, *, begins: bool) -> dict[str, float]:
    (vm,) = bench.names(1)
    seconds = bench.less(10.0, 0.5)
    with connect(bench.settings) as holder, ExitStack() as stack:
        lease = holder.begin(vm, Job.MODIFY)
        crew = stack.enter_context(Crew(_idle, [(bench.settings, vm if begins else "")]))
        crew.hear()
        while begins and not holder.status(vm).waiters:
            threading.Event().wait(0.01)
        if others:
            stack.enter_context(waiting(bench.patient, vm, [others], at_once=False))
        crew.tell("count")
        threading.Event().wait(seconds)
        crew.tell("how much?")
        (spent,) = crew.hear()
        lease.end()
    return {"CPU s a minute": 60 * spent / seconds}


def _idle(link: Connection, settings: Settings, vm: str) -> None:
    """In the process whose time is taken. It waits for ``vm``, if there is a name."""
    with connect(settings) as jobs:

        def wait() -> None:
            jobs.begin(vm, Job.MODIFY, wait=2 * PATIENCE).end()

        waiter = threading.Thread(target=wait)
        if vm:
            waiter.start()
        link.send("ready")
        link.recv()
        before = time.process_time()
        link.recv()
        link.send(time.process_time() - before)
        if vm:
            waiter.join()
