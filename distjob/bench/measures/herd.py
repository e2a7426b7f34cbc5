"""Many sessions ask for one VM at the same moment, while somebody holds it.

It says what getting in line costs each of them, how long it takes until all are there, and then how
long until each has had the job. They are clients of their own, some in each process.
"""

from __future__ import annotations

import os
from functools import partial

from distjob.bench.baselines import trips
from distjob.bench.comparison import Contest
from distjob.bench.context import Bench
from distjob.bench.locks.registry import OURS
from distjob.bench.waiters import queue, shares_of

YARDSTICK = "a bare write for each"


def contests(bench: Bench) -> list[Contest]:
    """By the number of sessions."""
    found = []
    for sessions in bench.less((300, 1000), (10, 30)):
        entrants = {
            YARDSTICK: partial(_writes, bench, sessions),
            OURS: partial(_herd, bench, sessions),
        }
        blocks = bench.less(3 if sessions < 1000 else 2, 1)
        found.append(Contest(f"{sessions:,} sessions", sessions, entrants, blocks, YARDSTICK))
    return found


def _writes(bench: Bench, count: int) -> dict[str, float]:
    """One after the other."""
    return {"all in line, s": count * trips(bench.yard, min(count, 300))["p50 ms"] / 1000}


def _herd(bench: Bench, sessions: int) -> dict[str, float]:
    shares = shares_of(sessions, 2 * (os.cpu_count() or 1))
    found = queue(bench.patient, bench.names(1)[0], shares, at_once=True)
    return {
        "all in line, s": found.seconds,
        "writes each": found.asked.writes / sessions,
        "kB sent by each": found.asked.sent / sessions / 1000,
        "all had it, s": found.turns[-1].held - found.freed,
    }
