"""Begins and ends a second of one client, by several threads, or by many tasks of one event loop.

Each thread or task has a VM of its own.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from time import perf_counter

from distjob.bench.comparison import Block, Contest
from distjob.bench.context import Bench
from distjob.bench.locks.lock import AsyncLock, Lock

YARDSTICK = "two bare writes, again and again"


def contests(bench: Bench) -> list[Contest]:
    """By the number of threads, and of tasks."""
    seconds = bench.less(0.6, 0.1)
    found = []
    for threads in bench.less((1, 8), (2,)):
        names = [n for n, known in bench.locks.items() if known.opens]
        entrants = {name: _threads(bench, name, threads, seconds) for name in names}
        found.append(_contest(bench, f"{threads} threads", threads, entrants, seconds))
    for tasks in bench.less((1, 100, 1000), (10,)):
        names = [n for n, known in bench.locks.items() if known.opens_async]
        entrants = {name: _tasks(bench, name, tasks, seconds) for name in names}
        found.append(_contest(bench, f"{tasks:,} tasks", tasks, entrants, seconds))
    return found


def _contest(
    bench: Bench, case: str, size: int, entrants: dict[str, Block], seconds: float
) -> Contest:
    yardstick = partial(_writes, bench, seconds / 4)
    case = case.removesuffix("s") if size == 1 else case
    return Contest(case, size, {YARDSTICK: yardstick, **entrants}, bench.less(5, 1), YARDSTICK)


def _writes(bench: Bench, seconds: float) -> dict[str, float]:
    def pair() -> None:
        bench.yard.write()
        bench.yard.write()

    return _rate([_repeated(pair, seconds)])


def _repeated(pair: Callable[[], object], seconds: float) -> tuple[int, float]:
    """How many in how many seconds."""
    start, pairs, passed = perf_counter(), 0, 0.0
    while passed < seconds:
        pair()
        pairs += 1
        passed = perf_counter() - start
    return pairs, passed


def _threads(bench: Bench, who: str, count: int, seconds: float) -> Block:
    locks = bench.opened(who, bench.names(count))
    pool = bench.once(lambda: ThreadPoolExecutor(count))

    def work(lock: Lock) -> tuple[int, float]:
        return _repeated(lambda: (lock.acquire(), lock.release()), seconds)

    return lambda: _rate(list(pool().map(work, locks())))


def _tasks(bench: Bench, who: str, count: int, seconds: float) -> Block:
    locks = bench.opened_async(who, bench.names(count))

    async def work(lock: AsyncLock, seconds: float) -> tuple[int, float]:
        start, pairs, passed = perf_counter(), 0, 0.0
        while not pairs or passed < seconds:
            await lock.acquire()
            await lock.release()
            pairs += 1
            passed = perf_counter() - start
        return pairs, passed

    async def block(locks: Sequence[AsyncLock]) -> dict[str, float]:
        await asyncio.gather(*(work(lock, 0.0) for lock in locks))  # connections are made
        return _rate(await asyncio.gather(*(work(lock, seconds) for lock in locks)))

    return lambda: bench.loop().run(block(locks()))


def _rate(found: Sequence[tuple[int, float]]) -> dict[str, float]:
    return {"pairs/s": sum(pairs for pairs, _ in found) / max(passed for _, passed in found)}
