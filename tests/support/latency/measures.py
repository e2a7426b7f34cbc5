"""The pair, the hand-over and the evacuations, with the locks and workers of `distjob.bench`."""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import pairwise

from distjob.bench.comparison import Comparison, MeasurementFailed, Sampler, run_comparison
from distjob.bench.context import BenchContext
from distjob.bench.evacuation import PLANS
from distjob.bench.fairness import Grant
from distjob.bench.locks.programs import JAVA, build_once, start_program
from distjob.bench.locks.registry import DISTJOB
from distjob.bench.measures import contention, evacuation, pair
from distjob.bench.results import ResultRow

GO_MUTEX = "etcd's concurrency.Mutex, in Go"
CURATOR = "Curator's InterProcessMutex, in Java"
PAIR_PEERS = {"redis": "redis-py Lock", "etcd": GO_MUTEX, "zookeeper": "kazoo Lock"}
HAND_OVER_PEERS = PAIR_PEERS | {"redis": "python-redis-lock"}  # redis-py's waiters poll.
CLIENTS = 5
JOB_SECONDS = 0.05
PAUSE_SECONDS = 0.1
"""The mean of random pauses. The queue has changed when a client returns, as for a new waiter.

A client that returns at once still has the current record, which is distjob's best case.
"""
EVACUATIONS = {"small": PLANS[1], "large": PLANS[6]}
MIGRATION_SECONDS = 5.0


def pairs(bench: BenchContext, rounds: int) -> Iterator[ResultRow]:
    """Time a begin and end without contention."""
    peer = PAIR_PEERS[bench.settings.backend]
    samplers = _samplers(bench, peer, partial(pair._sampler, times=bench.full_or_quick(100, 5)))
    comparison = Comparison("one client", 1, samplers, rounds, peer, math.inf)
    return _compare(bench, "pair", comparison, warm_up_rounds=4)


def hand_overs(bench: BenchContext, rounds: int, pause: float) -> Iterator[ResultRow]:
    """Time from the start of a holder's release to the next holder's grant."""
    peer = HAND_OVER_PEERS[bench.settings.backend]
    samplers = _samplers(bench, peer, partial(_hand_over_sampler, pause=pause))
    case = f"{CLIENTS} clients, jobs of {1000 * JOB_SECONDS:g} ms, pauses of {1000 * pause:g} ms"
    comparison = Comparison(case, CLIENTS, samplers, rounds, peer, math.inf)
    return _compare(bench, "hand-over", comparison, warm_up_rounds=1)


def evacuations(bench: BenchContext, names: Sequence[str]) -> Iterator[ResultRow]:
    """Run each plan once, and compare its duration with that of a central scheduler."""
    mean = bench.full_or_quick(MIGRATION_SECONDS, 0.05)
    for name in names:
        plan = bench.full_or_quick(EVACUATIONS[name], EVACUATIONS[name]._replace(size=8))
        unscaled = statistics.mean(migration.seconds for migration in plan.migrations(scale=1))
        migrations = plan.migrations(scale=mean / unscaled)
        samplers = {
            evacuation.BASELINE: partial(evacuation._sample_baseline, migrations),
            DISTJOB: partial(evacuation._sample_distjob, bench, migrations),
        }
        case = f"{plan.title}, {plan.size} VMs, migrations of {mean:g} s"
        comparison = Comparison(case, plan.size, samplers, 1, evacuation.BASELINE)
        yield from _compare(bench, "evacuation", comparison, warm_up_rounds=0)


def _compare(
    bench: BenchContext, measure: str, comparison: Comparison, warm_up_rounds: int
) -> Iterator[ResultRow]:
    for _ in range(bench.full_or_quick(warm_up_rounds, 0)):
        for sample in comparison.subjects.values():
            sample()
    yield from run_comparison(comparison, measure, lambda *_: None)
    bench.close()


def _samplers(
    bench: BenchContext, peer: str, create: Callable[[BenchContext, str], Sampler]
) -> dict[str, Sampler]:
    """Return samplers for distjob and ``peer``, and on ZooKeeper for Curator if it is installed."""
    names = [DISTJOB, peer]
    if CURATOR in bench.locks:
        try:
            build_once(JAVA)
            names.append(CURATOR)
        except MeasurementFailed as error:
            print(f"Curator is not measured: {error}", flush=True)
    return {name: create(bench, name) for name in names}


def _hand_over_sampler(bench: BenchContext, name: str, pause: float) -> Sampler:
    workload = contention.Workload(JOB_SECONDS, bench.full_or_quick(4.0, 1.0), pause=pause)
    margin = bench.full_or_quick(CLIENTS, 0)

    def in_new_processes() -> dict[str, float]:
        (vm,) = bench.new_vm_names(1)
        grants = contention.run_contention(name, bench.settings, vm, CLIENTS, workload)
        return hand_over_metrics(grants, margin)

    if name != CURATOR:
        return in_new_processes

    # One JVM serves all rounds. A new one would still interpret Curator's code.
    (vm,) = bench.new_vm_names(1)
    jvm = bench.lazy(partial(start_program, JAVA, bench.settings, vm, CLIENTS))
    jvm().request(f"contend 0 {bench.full_or_quick(8, 0)} 0")

    def in_warm_jvm() -> dict[str, float]:
        logs = jvm().request(f"contend {workload.hold} {workload.seconds} {workload.pause}")
        grants = [Grant(*times, client) for client, log in enumerate(logs) for times in log]
        return hand_over_metrics(grants, margin)

    return in_warm_jvm


def hand_over_metrics(grants: Sequence[Grant], margin: int) -> dict[str, float]:
    """Summarize the hand-overs, without ``margin`` grants at each end of the run.

    At the start, all clients join at once. At the end, none joins, so no release can conflict.
    """
    steady = sorted(grants)[margin : len(grants) - margin]
    gaps = [
        1000 * (current.granted_at - previous.released_at)
        for previous, current in pairwise(steady)
        if current.requested_at < previous.released_at
    ]
    if not gaps:
        raise MeasurementFailed(f"none of {len(grants)} grants was a hand-over to a waiter")
    # The median alone would hide a minority of releases that need a second attempt.
    return {"p50 ms": statistics.median(gaps), "mean ms": statistics.mean(gaps)}
