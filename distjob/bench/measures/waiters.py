"""Measure the cost of a hand-over when many sessions have queued one after another."""

from __future__ import annotations

from functools import partial
from itertools import pairwise

from distjob.bench.baselines import time_writes
from distjob.bench.comparison import Comparison
from distjob.bench.context import BenchContext
from distjob.bench.locks.registry import DISTJOB
from distjob.bench.results import quantile
from distjob.bench.waiters import fill_and_drain, split_sessions

BASELINE = "one bare write"


def comparisons(bench: BenchContext) -> list[Comparison]:
    """Return one case for each number of waiting sessions."""
    cases = []
    for waiters in bench.full_or_quick((1, 10, 100, 1000), (1, 10)):
        subjects = {
            BASELINE: partial(time_writes, bench.baseline, bench.full_or_quick(200, 10)),
            DISTJOB: partial(_sample_distjob, bench, waiters),
        }
        rounds = bench.full_or_quick(3 if waiters < 1000 else 1, 1)
        cases.append(Comparison(f"{waiters:,} waiting", waiters, subjects, rounds, BASELINE))
    return cases


def _sample_distjob(bench: BenchContext, waiters: int) -> dict[str, float]:
    result = fill_and_drain(
        bench.relaxed_settings, bench.new_vm_names(1)[0], split_sessions(waiters), at_once=False
    )
    times = [result.released_at, *(grant.granted_at for grant in result.grants)]
    handovers = [later - earlier for earlier, later in pairwise(times)]
    return {
        "p50 ms": 1000 * quantile(handovers, 0.5),
        "p99 ms": 1000 * quantile(handovers, 0.99),
        "writes each": (result.enqueue_counts.writes + result.drain_counts.writes) / waiters,
        "kB sent to get in line": result.enqueue_counts.sent / waiters / 1000,
        "kB sent to pass it on": result.drain_counts.sent / waiters / 1000,
        "bytes a waiter in the record": result.record_size / waiters,
    }
