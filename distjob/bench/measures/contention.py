"""Measure contention: processes repeatedly acquire one lock, hold it briefly and release it.

The metrics are the hand-over latency, the throughput and the longest wait. If the processes pause
between two jobs, their requests arrive at random moments, and can conflict with the holder's end.
"""

from __future__ import annotations

import math
import os
import random
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from multiprocessing import Pipe
from multiprocessing.connection import Connection, wait
from typing import NamedTuple

import msgspec

from distjob._util import clock
from distjob.bench.baselines import time_writes
from distjob.bench.comparison import Comparison, MeasurementFailed, Sampler
from distjob.bench.context import BenchContext
from distjob.bench.fairness import Grant, contention_metrics
from distjob.bench.locks.jobs import Conflicts, conflict_counting_locks
from distjob.bench.locks.lock import Lock
from distjob.bench.locks.programs import build_once, start_program
from distjob.bench.locks.registry import DISTJOB, find_lock
from distjob.bench.workers import WorkerPool
from distjob.config import Settings

BASELINE = "one bare write"
_WARM_UP_PAIRS = 3
"""The number of times that each process acquires a private lock before the measurement."""
_STARVATION_GRACE = 5.0
"""A process that still waits this many seconds after twice the duration counts as starved."""


class Workload(NamedTuple):
    """How long each contender holds the lock, and when it stops."""

    hold: float
    """Seconds for which the lock is held each time."""
    seconds: float
    """The duration after which no new request starts."""
    max_grants: int = 1_000_000
    """The number of grants after which a contender stops."""
    pause: float = 0.0
    """The mean seconds between a release and the next request. Each pause is 50% to 150% of it."""
    count_conflicts: bool = False
    """Whether to wrap distjob's store, to count the releases that it refuses."""


def hold_time(contenders: int) -> float:
    """Return a hold time in seconds that keeps the queue non-empty: from 20 ms down to 2 ms."""
    return min(0.02, max(0.002, 0.05 / contenders))


def comparisons(bench: BenchContext) -> list[Comparison]:
    """Return one case for each number of processes."""
    names = [name for name, spec in bench.locks.items() if not spec.async_factory]
    cases = []
    for contenders in bench.full_or_quick((2, 10, 40, 100), (2, 4)):
        workload = Workload(hold_time(contenders), bench.full_or_quick(2.0, 0.3))
        subjects: dict[str, Sampler] = {
            BASELINE: partial(time_writes, bench.baseline, bench.full_or_quick(200, 10))
        }
        for name in names:
            subjects[name] = partial(_sample, bench, name, contenders, workload)
        rounds = bench.full_or_quick(3 if contenders < 40 else 2, 1)
        cases.append(Comparison(f"{contenders} processes", contenders, subjects, rounds, BASELINE))
    return cases


def comparisons_with_pauses(bench: BenchContext) -> list[Comparison]:
    """Return the case in which each process pauses about 10 ms between jobs, for Python locks."""
    contenders = bench.full_or_quick(40, 4)
    seconds = bench.full_or_quick(2.0, 0.3)
    workload = Workload(hold_time(contenders), seconds, pause=0.01, count_conflicts=True)
    subjects: dict[str, Sampler] = {
        BASELINE: partial(time_writes, bench.baseline, bench.full_or_quick(200, 10))
    }
    for name, spec in bench.locks.items():
        if spec.factory:
            subjects[name] = partial(_sample, bench, name, contenders, workload)
    rounds = bench.full_or_quick(3, 1)
    return [Comparison(f"{contenders} processes", contenders, subjects, rounds, BASELINE)]


def _sample(
    bench: BenchContext, subject: str, contenders: int, workload: Workload
) -> dict[str, float]:
    grants = run_contention(subject, bench.settings, bench.new_vm_names(1)[0], contenders, workload)
    metrics = contention_metrics(grants, contenders)
    if counted := [grant.conflicts for grant in grants if grant.conflicts is not None]:
        metrics["ends refused, %"] = 100 * sum(map(bool, counted)) / len(counted)
    return metrics


def run_contention(
    subject: str, settings: Settings, vm: str, contenders: int, workload: Workload
) -> list[Grant]:
    """Let processes compete for ``vm`` using the lock ``subject``. Return the sorted grants."""
    target: Callable[..., None] = _python_worker
    processes, per_process = contenders, 1
    if program := find_lock(subject, settings).program:
        build_once(program)  # Build it here, so that the workers do not all build it.
        target = _program_worker
        if program.single_process:
            processes, per_process = 1, contenders
    args = [(subject, settings, vm, workload, number, per_process) for number in range(processes)]
    with WorkerPool(target, args) as pool:
        pool.receive_all()
        pool.broadcast(clock.monotonic() + 0.02)
        replies = pool.receive_all()
        # Workers exit only when all have finished, because exiting takes CPU time from the others.
        pool.broadcast("exit")
    return sorted(grant for grants in replies for grant in grants)


def _python_worker(
    pipe: Connection,
    subject: str,
    settings: Settings,
    vm: str,
    workload: Workload,
    number: int,
    _per_process: int,
) -> None:
    """Run one contender that uses a Python lock, and send its grants to the parent."""
    factory = find_lock(subject, settings).factory
    assert factory is not None
    if subject == DISTJOB and workload.count_conflicts:
        factory = conflict_counting_locks
    settings = msgspec.structs.replace(settings, controller=f"contender-{number}")
    # The client closes before the thread is joined. After Ctrl-C, that ends a blocked acquire.
    with (
        ThreadPoolExecutor(1) as executor,
        factory(settings, [vm, f"{vm}-{number}"]) as (lock, private_lock),
    ):
        executor.submit(_warm_up, private_lock).result()
        pipe.send("ready")
        contender = _Contender(lock, number, pipe.recv())
        future = executor.submit(contender.run, workload)
        done_reader, done_writer = Pipe(duplex=False)
        future.add_done_callback(lambda _: done_writer.send("done"))
        timeout = contender.start + 2 * workload.seconds + _STARVATION_GRACE - clock.monotonic()
        starved = done_reader not in wait([done_reader, pipe], timeout)
        if not starved:
            future.result()
        pipe.send(contender.grants + ([contender.pending_request()] if starved else []))
        pipe.recv()
        if starved:
            os._exit(0)  # The blocked acquire cannot be cancelled.


def _warm_up(lock: Lock) -> None:
    """Use ``lock`` a few times, so that copy-on-write faults after the fork are not measured."""
    for _ in range(_WARM_UP_PAIRS):
        lock.acquire()
        lock.release()


class _Contender:
    """Acquires and releases one lock in a loop from the time ``start``, and logs each grant."""

    def __init__(self, lock: Lock, number: int, start: float) -> None:
        self._lock = lock
        self._number = number
        self.start = start
        self._requested_at = start
        self.grants: list[Grant] = []

    def run(self, workload: Workload) -> None:
        pause = threading.Event()
        pause.wait(self.start - clock.monotonic())
        while len(self.grants) < workload.max_grants:
            self._requested_at = clock.monotonic()
            if self._requested_at > self.start + workload.seconds:
                break
            if self._lock.acquire() is False:
                raise MeasurementFailed("a process timed out while waiting for the lock")
            granted_at = clock.monotonic()
            pause.wait(workload.hold)
            self.grants.append(
                Grant(granted_at, self._requested_at, clock.monotonic(), self._number)
            )
            conflicts = self._lock.release()
            if isinstance(conflicts, Conflicts):
                self.grants[-1] = self.grants[-1]._replace(conflicts=conflicts.total)
            if workload.pause:
                pause.wait(workload.pause * random.uniform(0.5, 1.5))

    def pending_request(self) -> Grant:
        """Return the log entry for the current request, which was never granted."""
        return Grant(clock.monotonic(), self._requested_at, math.inf, self._number)


def _program_worker(
    pipe: Connection,
    subject: str,
    settings: Settings,
    vm: str,
    workload: Workload,
    number: int,
    per_process: int,
) -> None:
    """Run ``per_process`` contenders in a Go or Java program, and send their grants."""
    program = find_lock(subject, settings).program
    assert program is not None
    with start_program(program, settings, vm, per_process) as process:
        process.request(f"pairs {_WARM_UP_PAIRS}")
        pipe.send("ready")
        pipe.recv()
        logs = process.request(f"contend {workload.hold} {workload.seconds} {workload.pause}")
        pipe.send(
            [
                Grant(granted_at, requested_at, released_at, number + index)
                for index, log in enumerate(logs)
                for granted_at, requested_at, released_at in log
            ]
        )
        pipe.recv()
