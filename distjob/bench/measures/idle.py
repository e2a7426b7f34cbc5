"""Measure the CPU use of a process that waits for a held VM, alone and with other waiters."""

from __future__ import annotations

import threading
import time
from contextlib import ExitStack
from functools import partial
from multiprocessing.connection import Connection

from distjob.bench.comparison import Comparison
from distjob.bench.context import BenchContext
from distjob.bench.locks.registry import DISTJOB
from distjob.bench.waiters import queued_sessions
from distjob.bench.workers import REPLY_TIMEOUT, WorkerPool
from distjob.config import Settings
from distjob.rules.jobs import Job
from distjob.sync.client import connect

BASELINE = "a client that waits for nothing"


def comparisons(bench: BenchContext) -> list[Comparison]:
    """Return one case for each number of other sessions that wait for the same VM."""
    cases = []
    for others in bench.full_or_quick((0, 100), (0, 3)):
        subjects = {
            BASELINE: partial(_sample_cpu_time, bench, others, waits=False),
            DISTJOB: partial(_sample_cpu_time, bench, others, waits=True),
        }
        cases.append(Comparison(f"{others} others waiting", others, subjects, 1, BASELINE))
    return cases


def _sample_cpu_time(bench: BenchContext, others: int, *, waits: bool) -> dict[str, float]:
    """Measure the CPU time of a client process, which waits for the VM if ``waits`` is true."""
    (vm,) = bench.new_vm_names(1)
    seconds = bench.full_or_quick(10.0, 0.5)
    with connect(bench.settings) as holder, ExitStack() as stack:
        lease = holder.begin(vm, Job.MODIFY)
        pool = stack.enter_context(
            WorkerPool(_worker_main, [(bench.settings, vm if waits else "")])
        )
        pool.receive_all()
        while waits and not holder.status(vm).waiters:
            threading.Event().wait(0.01)
        if others:
            stack.enter_context(
                queued_sessions(bench.relaxed_settings, vm, [others], at_once=False)
            )
        pool.broadcast("start")
        threading.Event().wait(seconds)
        pool.broadcast("stop")
        (cpu_seconds,) = pool.receive_all()
        lease.end()
    return {"CPU s a minute": 60 * cpu_seconds / seconds}


def _worker_main(pipe: Connection, settings: Settings, vm: str) -> None:
    """Report the CPU time used between two messages. Wait for ``vm`` unless it is empty."""
    with connect(settings) as jobs:

        def wait() -> None:
            jobs.begin(vm, Job.MODIFY, wait=2 * REPLY_TIMEOUT).end()

        waiter = threading.Thread(target=wait)
        if vm:
            waiter.start()
        pipe.send("ready")
        pipe.recv()
        before = time.process_time()
        pipe.recv()
        pipe.send(time.process_time() - before)
        if vm:
            waiter.join()
