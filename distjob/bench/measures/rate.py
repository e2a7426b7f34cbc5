"""Measure the throughput of one client, in pairs of begin and end per second.

The client is shared by several threads, or by many asyncio tasks. Each has its own VM.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from time import perf_counter

from distjob.bench.comparison import Comparison, Sampler
from distjob.bench.context import BenchContext
from distjob.bench.locks.lock import AsyncLock, Lock

BASELINE = "two bare writes, again and again"


def comparisons(bench: BenchContext) -> list[Comparison]:
    """Return one case for each number of threads and each number of tasks."""
    seconds = bench.full_or_quick(0.6, 0.1)
    cases = []
    for threads in bench.full_or_quick((1, 8), (2,)):
        names = [name for name, spec in bench.locks.items() if spec.factory]
        subjects = {name: _thread_sampler(bench, name, threads, seconds) for name in names}
        cases.append(_comparison(bench, f"{threads} threads", threads, subjects, seconds))
    for tasks in bench.full_or_quick((1, 100, 1000), (10,)):
        names = [name for name, spec in bench.locks.items() if spec.async_factory]
        subjects = {name: _task_sampler(bench, name, tasks, seconds) for name in names}
        cases.append(_comparison(bench, f"{tasks:,} tasks", tasks, subjects, seconds))
    return cases


def _comparison(
    bench: BenchContext, case: str, size: int, subjects: dict[str, Sampler], seconds: float
) -> Comparison:
    """Add the baseline to ``subjects``, and return the comparison."""
    baseline = partial(_sample_baseline, bench, seconds / 4)
    case = case.removesuffix("s") if size == 1 else case
    return Comparison(
        case, size, {BASELINE: baseline, **subjects}, bench.full_or_quick(5, 1), BASELINE
    )


def _sample_baseline(bench: BenchContext, seconds: float) -> dict[str, float]:
    def pair() -> None:
        bench.baseline.write()
        bench.baseline.write()

    return _throughput([_repeat(pair, seconds)])


def _repeat(pair: Callable[[], object], seconds: float) -> tuple[int, float]:
    """Call ``pair`` repeatedly for ``seconds``. Return the number of calls and the elapsed time."""
    start, pairs, elapsed = perf_counter(), 0, 0.0
    while elapsed < seconds:
        pair()
        pairs += 1
        elapsed = perf_counter() - start
    return pairs, elapsed


def _thread_sampler(bench: BenchContext, subject: str, count: int, seconds: float) -> Sampler:
    """Return a sampler that uses the lock named ``subject`` from ``count`` threads."""
    locks = bench.lazy_locks(subject, bench.new_vm_names(count))
    pool = bench.lazy(lambda: ThreadPoolExecutor(count))

    def repeat_pairs(lock: Lock) -> tuple[int, float]:
        return _repeat(lambda: (lock.acquire(), lock.release()), seconds)

    return lambda: _throughput(list(pool().map(repeat_pairs, locks())))


def _task_sampler(bench: BenchContext, subject: str, count: int, seconds: float) -> Sampler:
    """Return a sampler that uses the lock named ``subject`` from ``count`` asyncio tasks."""
    locks = bench.lazy_async_locks(subject, bench.new_vm_names(count))

    async def repeat_pairs(lock: AsyncLock, seconds: float) -> tuple[int, float]:
        start, pairs, elapsed = perf_counter(), 0, 0.0
        while not pairs or elapsed < seconds:
            await lock.acquire()
            await lock.release()
            pairs += 1
            elapsed = perf_counter() - start
        return pairs, elapsed

    async def sample(locks: Sequence[AsyncLock]) -> dict[str, float]:
        # Warm up, so that opening the connections is not measured.
        await asyncio.gather(*(repeat_pairs(lock, 0.0) for lock in locks))
        return _throughput(await asyncio.gather(*(repeat_pairs(lock, seconds) for lock in locks)))

    return lambda: bench.loop().run(sample(locks()))


def _throughput(results: Sequence[tuple[int, float]]) -> dict[str, float]:
    """Return the total throughput, given the pairs and elapsed time of each thread or task."""
    return {"pairs/s": sum(pairs for pairs, _ in results) / max(elapsed for _, elapsed in results)}
