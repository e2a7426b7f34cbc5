"""Measure the latency of one begin and end (a pair) by one client, without contention."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from time import perf_counter

from distjob.bench.baselines import time_writes
from distjob.bench.comparison import Comparison, Sampler
from distjob.bench.context import BenchContext
from distjob.bench.locks.lock import AsyncLock, Lock
from distjob.bench.locks.programs import start_program
from distjob.bench.results import quantile

BASELINE = "two bare writes"


def comparisons(bench: BenchContext) -> list[Comparison]:
    """Return the only case."""
    times = bench.full_or_quick(200, 5)
    baseline = partial(time_writes, bench.baseline, times, writes=2)
    subjects = {name: _sampler(bench, name, times) for name in bench.locks}
    rounds = bench.full_or_quick(15, 1)
    return [Comparison("one client", 1, {BASELINE: baseline, **subjects}, rounds, BASELINE)]


def _sampler(bench: BenchContext, subject: str, times: int) -> Sampler:
    """Return a sampler that times ``times`` pairs with the lock named ``subject``."""
    settings, names = bench.settings, bench.new_vm_names(1)
    spec = bench.locks[subject]
    if program := spec.program:
        process = bench.lazy(lambda: start_program(program, settings, names[0], 1))
        return lambda: _percentiles(process().request(f"pairs {times}"))
    if spec.async_factory:
        async_locks = bench.lazy_async_locks(subject, names)
        return lambda: _percentiles(bench.loop().run(_time_async_pairs(async_locks()[0], times)))
    locks = bench.lazy_locks(subject, names)
    return lambda: _percentiles(_time_pairs(locks()[0], times))


def _time_pairs(lock: Lock, times: int) -> list[float]:
    """Return the seconds of each acquire and release, after one warm-up pair."""
    durations = []
    for _ in range(times + 1):
        start = perf_counter()
        lock.acquire()
        lock.release()
        durations.append(perf_counter() - start)
    return durations[1:]


async def _time_async_pairs(lock: AsyncLock, times: int) -> list[float]:
    """Return the seconds of each asyncio acquire and release, after one warm-up pair."""
    durations = []
    for _ in range(times + 1):
        start = perf_counter()
        await lock.acquire()
        await lock.release()
        durations.append(perf_counter() - start)
    return durations[1:]


def _percentiles(seconds: Sequence[float]) -> dict[str, float]:
    return {"p50 ms": 1000 * quantile(seconds, 0.5), "p99 ms": 1000 * quantile(seconds, 0.99)}
