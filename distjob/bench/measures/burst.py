"""Measure a burst of requests: many sessions request one held VM at the same time.

The metrics are the cost of joining the queue for each session, the time until all are queued, and
then the time until all have had the job. Each session is a separate client, and several clients
share a process.
"""

from __future__ import annotations

import os
from functools import partial

from distjob.bench.baselines import time_writes
from distjob.bench.comparison import Comparison
from distjob.bench.context import BenchContext
from distjob.bench.locks.registry import DISTJOB
from distjob.bench.waiters import fill_and_drain, split_sessions

BASELINE = "a bare write for each"


def comparisons(bench: BenchContext) -> list[Comparison]:
    """Return one case for each number of sessions."""
    cases = []
    for sessions in bench.full_or_quick((300, 1000), (10, 30)):
        subjects = {
            BASELINE: partial(_sample_baseline, bench, sessions),
            DISTJOB: partial(_sample_distjob, bench, sessions),
        }
        rounds = bench.full_or_quick(3 if sessions < 1000 else 2, 1)
        cases.append(Comparison(f"{sessions:,} sessions", sessions, subjects, rounds, BASELINE))
    return cases


def _sample_baseline(bench: BenchContext, count: int) -> dict[str, float]:
    """Estimate the time of ``count`` plain writes in sequence."""
    return {"all in line, s": count * time_writes(bench.baseline, min(count, 300))["p50 ms"] / 1000}


def _sample_distjob(bench: BenchContext, sessions: int) -> dict[str, float]:
    sessions_per_process = split_sessions(sessions, 2 * (os.cpu_count() or 1))
    result = fill_and_drain(
        bench.relaxed_settings, bench.new_vm_names(1)[0], sessions_per_process, at_once=True
    )
    return {
        "all in line, s": result.enqueue_seconds,
        "writes each": result.enqueue_counts.writes / sessions,
        "kB sent by each": result.enqueue_counts.sent / sessions / 1000,
        "all had it, s": result.grants[-1].granted_at - result.released_at,
    }
