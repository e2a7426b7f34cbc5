"""Measure a permit beside other holders, or the calls of a guard.

    python tests/scripts/permits_and_guard.py permits distjob.yaml
    python tests/scripts/permits_and_guard.py guard FOLDER

The permits need a namespace that nothing else uses. The guard's file is created under FOLDER, which
should be on the kind of disk that a guard would have. The subjects alternate in each round.
"""

from __future__ import annotations

import argparse
import math
import os
import secrets
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from kazoo.client import KazooClient

import distjob
from distjob.bench.comparison import Comparison, Sampler, run_comparison
from distjob.config import load
from distjob.fencing import Guard

LIMIT = 1000
CALLS = 30
THREADS, BLOCK_SECONDS, BLOCKS = 16, 0.05, 20


def median_time(call: Callable[[], object]) -> dict[str, float]:
    times = []
    for _ in range(CALLS):
        start = time.perf_counter()
        call()
        times.append(1000 * (time.perf_counter() - start))
    return {"ms": median(times)}


def compare(case: str, subjects: Mapping[str, Sampler], rounds: int) -> None:
    """Print each subject's median and range, and its ratio to the first subject."""
    comparison = Comparison(case, 0, subjects, rounds, next(iter(subjects)), math.inf)
    for row in run_comparison(comparison, case, lambda *_: None):
        if row.reason:
            raise SystemExit(f"{case}, {row.who}: {row.reason}")
        figures = (
            f"{each.median:.3g} ({each.least:.3g} to {each.most:.3g}) {metric}"
            for metric, each in row.figures.items()
        )
        print(f"{case}, {row.who}: {'; '.join(figures)}", flush=True)


def permits(options: argparse.Namespace) -> None:
    settings, name = load(options.path), f"bench-{secrets.token_hex(4)}"
    with ExitStack() as stack:
        holder, jobs = (stack.enter_context(distjob.connect(settings)) for _ in range(2))
        calls = {"permit": lambda: jobs.acquire(name, limit=LIMIT).end()}
        add_holder = [partial(holder.acquire, name, limit=LIMIT)]
        if settings.backend == "zookeeper":
            kazoo = KazooClient(settings.section.hosts, timeout=30)
            kazoo.start()
            stack.callback(kazoo.close)
            stack.callback(kazoo.stop)
            stack.callback(kazoo.delete, f"/{name}-__lock__", recursive=True)
            stack.callback(kazoo.delete, f"/{name}", recursive=True)
            semaphore = partial(kazoo.Semaphore, f"/{name}", max_leases=LIMIT)
            own = semaphore()
            calls = {"kazoo's Semaphore": lambda: (own.acquire(), own.release()), **calls}
            add_holder.append(lambda: semaphore().acquire())
        held = []
        for holders in options.holders:
            while len(held) < holders:
                held.append([add() for add in add_holder])
            subjects = {who: partial(median_time, call) for who, call in calls.items()}
            compare(f"{holders} holders", subjects, options.rounds)


def guard(options: argparse.Namespace) -> None:
    with (
        TemporaryDirectory(dir=options.path) as folder,
        distjob.connect({"sqlite": {"path": f"{folder}/jobs.db"}}) as jobs,
        Guard(f"{folder}/marks.db") as guard,
        Path(folder, "plain").open("wb", buffering=0) as plain,
        ThreadPoolExecutor(THREADS) as threads,
    ):

        def new_fences(vm: str, count: int) -> list[str]:
            fences = []
            for _ in range(count):
                with jobs.begin(vm, "modify") as lease:
                    fences.append(str(lease.fence))
            return fences

        def write_and_sync() -> None:
            plain.write(bytes(4096))
            os.fsync(plain.fileno())

        def admit(*, is_new: bool) -> dict[str, float]:
            fences = iter(new_fences("vm", CALLS) if is_new else new_fences("vm", 1) * CALLS)
            return median_time(lambda: guard.admit("vm", next(fences)))

        def run_blocks(vm: str, fences: list[str]) -> None:
            for fence in fences:
                with guard.exclusively(vm, fence):
                    time.sleep(BLOCK_SECONDS)

        def block_rate() -> dict[str, float]:
            fences = {f"vm-{n}": new_fences(f"vm-{n}", BLOCKS) for n in range(THREADS)}
            start = time.perf_counter()
            list(threads.map(run_blocks, fences, fences.values()))
            return {"blocks per second": THREADS * BLOCKS / (time.perf_counter() - start)}

        subjects = {
            "a write of 4 kB and a sync": partial(median_time, write_and_sync),
            "admit a new fence": partial(admit, is_new=True),
            "admit a known fence": partial(admit, is_new=False),
        }
        compare("one thread", subjects, options.rounds)
        compare(f"{THREADS} threads", {"exclusively": block_rate}, options.rounds)


def main() -> None:
    measures = {"permits": permits, "guard": guard}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("measure", choices=measures)
    parser.add_argument("path", type=Path)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--holders", type=int, nargs="+", default=[0, 100, 900])
    options = parser.parse_args()
    measures[options.measure](options)


if __name__ == "__main__":
    main()
