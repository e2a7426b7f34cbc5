"""A line of many sessions, who got there one after the other: what it costs to pass the job on."""

from __future__ import annotations

from functools import partial
from itertools import pairwise

from distjob.bench.baselines import trips
from distjob.bench.comparison import Contest
from distjob.bench.context import Bench
from distjob.bench.locks.registry import OURS
from distjob.bench.results import quantile
from distjob.bench.waiters import queue, shares_of

YARDSTICK = "one bare write"


def contests(bench: Bench) -> list[Contest]:
    """By the number of sessions."""
    found = []
    for waiters in bench.less((1, 10, 100, 1000), (1, 10)):
        entrants = {
            YARDSTICK: partial(trips, bench.yard, bench.less(200, 10)),
            OURS: partial(_drained, bench, waiters),
        }
        blocks = bench.less(3 if waiters < 1000 else 1, 1)
        found.append(Contest(f"{waiters:,} waiting", waiters, entrants, blocks, YARDSTICK))
    return found


def _drained(bench: Bench, waiters: int) -> dict[str, float]:
    found = queue(bench.patient, bench.names(1)[0], shares_of(waiters), at_once=False)
    moments = [found.freed, *(turn.held for turn in found.turns)]
    trips = [new - old for old, new in pairwise(moments)]
    return {
        "p50 ms": 1000 * quantile(trips, 0.5),
        "p99 ms": 1000 * quantile(trips, 0.99),
        "writes each": (found.asked.writes + found.passed.writes) / waiters,
        "kB sent to get in line": found.asked.sent / waiters / 1000,
        "kB sent to pass it on": found.passed.sent / waiters / 1000,
        "bytes a waiter in the record": found.length / waiters,
    }
