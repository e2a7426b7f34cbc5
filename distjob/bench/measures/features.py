"""Measure what a history and a limit add to a begin and end (a pair) without contention.

The result is the mean time of a pair. It includes the background writes of the history, and the
last of them when the client closes.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from itertools import cycle
from time import perf_counter

import msgspec

from distjob.bench.comparison import Comparison
from distjob.bench.context import BenchContext
from distjob.sync.client import Client, connect
from distjob.sync.lease import Lease

BASELINE = "a job"


def comparisons(bench: BenchContext) -> list[Comparison]:
    """Return one case for each number of VMs that the client uses in turn."""
    cases = []
    for count in bench.full_or_quick((1, 1000), (2,)):
        sample = partial(_sample, bench, bench.new_vm_names(count))
        subjects = {
            BASELINE: partial(sample, _begin),
            "a job, with history": partial(sample, _begin, history=True),
            "a place in a resource": partial(sample, _acquire),
        }
        case = "1 VM" if count == 1 else f"{count:,} VMs"
        cases.append(Comparison(case, count, subjects, bench.full_or_quick(3, 1), BASELINE))
    return cases


def _begin(jobs: Client, name: str) -> Lease:
    return jobs.begin(name, "modify")


def _acquire(jobs: Client, name: str) -> Lease:
    return jobs.acquire(name, limit=10)


def _sample(
    bench: BenchContext,
    names: Sequence[str],
    take: Callable[[Client, str], Lease],
    *,
    history: bool = False,
) -> dict[str, float]:
    """Run pairs on ``names`` in turn with a new client, and return their mean time."""
    seconds, pairs = bench.full_or_quick(1.5 if len(names) == 1 else 5.0, 0.1), 0
    with connect(msgspec.structs.replace(bench.settings, history=history)) as jobs:
        take(jobs, names[0]).end()  # open the connections
        start = perf_counter()
        for name in cycle(names):
            take(jobs, name).end()
            pairs += 1
            if perf_counter() - start >= seconds:
                break
    return {"mean ms": 1000 * (perf_counter() - start) / pairs}
