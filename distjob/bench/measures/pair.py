"""Begin and end of a VM that nobody else wants, one pair after the other, by one client."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from time import perf_counter

from distjob.bench.baselines import trips
from distjob.bench.comparison import Block, Contest
from distjob.bench.context import Bench
from distjob.bench.locks.lock import AsyncLock, Lock
from distjob.bench.locks.programs import started
from distjob.bench.results import quantile

YARDSTICK = "two bare writes"


def contests(bench: Bench) -> list[Contest]:
    """There is but one."""
    times = bench.less(200, 5)
    yardstick = partial(trips, bench.yard, times, writes=2)
    entrants = {name: _block(bench, name, times) for name in bench.locks}
    blocks = bench.less(15, 1)
    return [Contest("one client", 1, {YARDSTICK: yardstick, **entrants}, blocks, YARDSTICK)]


def _block(bench: Bench, who: str, times: int) -> Block:
    settings, names = bench.settings, bench.names(1)
    known = bench.locks[who]
    if program := known.program:
        playing = bench.once(lambda: started(program, settings, names[0], 1))
        return lambda: _figures(playing().ask(f"pairs {times}"))
    if known.opens_async:
        locks = bench.opened_async(who, names)
        return lambda: _figures(bench.loop().run(_async_pairs(locks()[0], times)))
    opened = bench.opened(who, names)
    return lambda: _figures(_pairs(opened()[0], times))


def _pairs(lock: Lock, times: int) -> list[float]:
    """Seconds of each."""
    found = []
    for _ in range(times + 1):
        before = perf_counter()
        lock.acquire()
        lock.release()
        found.append(perf_counter() - before)
    return found[1:]


async def _async_pairs(lock: AsyncLock, times: int) -> list[float]:
    found = []
    for _ in range(times + 1):
        before = perf_counter()
        await lock.acquire()
        await lock.release()
        found.append(perf_counter() - before)
    return found[1:]


def _figures(seconds: Sequence[float]) -> dict[str, float]:
    return {"p50 ms": 1000 * quantile(seconds, 0.5), "p99 ms": 1000 * quantile(seconds, 0.99)}
