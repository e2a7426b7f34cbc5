"""Measure how well limits use the capacity of hosts, compared with a central scheduler."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import msgspec

from distjob.bench.comparison import Comparison
from distjob.bench.context import BenchContext
from distjob.bench.evacuation import PLANS, SCALE, Migration, central_seconds, measure_seconds
from distjob.bench.locks.registry import DISTJOB

BASELINE = "a central scheduler"


def comparisons(bench: BenchContext) -> list[Comparison]:
    """Return one case for each plan."""
    cases = []
    for full in PLANS:
        plan = bench.full_or_quick(full, full._replace(size=full.size // 40 + 2))
        migrations = plan.migrations(bench.full_or_quick(SCALE, 0.005))
        subjects = {
            BASELINE: partial(_sample_baseline, migrations),
            DISTJOB: partial(_sample_distjob, bench, migrations),
        }
        cases.append(Comparison(f"{plan.title}, {plan.size} VMs", plan.size, subjects, 1, BASELINE))
    return cases


def _sample_baseline(migrations: Sequence[Migration]) -> dict[str, float]:
    return {"all moved, s": central_seconds(migrations)}


def _sample_distjob(bench: BenchContext, migrations: Sequence[Migration]) -> dict[str, float]:
    # A pattern in the user's settings could lower the limits of the plan.
    settings = msgspec.structs.replace(bench.settings, limits={})
    seconds = bench.loop().run(measure_seconds(settings, migrations))
    return {"all moved, s": seconds, "% of central": 100 * central_seconds(migrations) / seconds}
