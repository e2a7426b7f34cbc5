"""The measures. Each takes the command's options, and yields a `Line` for each case."""

from __future__ import annotations

import time
from argparse import Namespace
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import cycle, islice, permutations
from pathlib import Path
from statistics import mean, median, quantiles
from typing import NamedTuple

from support.overload import plot, servers
from support.overload.load import CAPACITY, Load, Subject, offer
from support.overload.processes import THIS_CHECKOUT, Process, call_all
from support.region.servers import traffic
from support.servers import Node
from support.slow_link import SlowLink, slow_replies

NAMES = {"redis": "Redis", "etcd": "etcd", "zookeeper": "ZooKeeper"}
SURGES = {  # times the capacity, seconds, processes
    "2x-1": (2, 10, 1),
    "2x-4": (2, 10, 4),
    "10x-1": (10, 3, 1),
    "10x-4": (10, 3, 4),
}
MIN_SHARE, MAX_SLOWDOWN = 0.9, 1.07
RENEWAL_NOISE = 0.2
"""Seconds by which a renewal may be later than the base's, because retries have random pauses."""
HOLDERS = 18
"""Three for each order of three servers."""
RUNS_PER_PROCESS = 6
CURVE_SECONDS = 8


class Line(NamedTuple):
    case: str
    figures: str
    targets: dict[str, bool]
    """Whether each target is met, by name."""

    def __str__(self) -> str:
        missed = ", ".join(name for name, is_met in self.targets.items() if not is_met)
        return f"{self.case}: {self.figures}: {f'MISSED ({missed})' if missed else 'ok'}"


def _scaled(count: float, options: Namespace) -> int:
    return max(2, round(count * options.scale))


# -- load -----------------------------------------------------------------------------------------


def surge(options: Namespace) -> Iterator[Line]:
    """Offer 2 times the capacity for 10 s, and 10 times for 3 s, from 1 and from 4 processes."""
    for kind in options.store:
        with servers.single(kind) as node:
            subjects = [Subject(kind, node.address, api) for api in options.api]
            for case in options.case:
                factor, seconds, processes = SURGES[case]
                jobs = _scaled(factor * CAPACITY * seconds, options)
                outcomes = offer(Load(jobs, seconds * options.scale, processes), subjects)
                for api, outcome in zip(options.api, outcomes, strict=True):
                    targets = {
                        "capacity": outcome.share >= MIN_SHARE,
                        "leases": not outcome.lost,
                        "ends": not outcome.failed_ends,
                        "all calls return": not outcome.unfinished,
                        "load on schedule": outcome.on_schedule,
                    }
                    figures = f"{outcome.share:.0%} of the capacity, {outcome}"
                    yield Line(f"{kind} {api} {case}", figures, targets)


def burst(options: Namespace) -> Iterator[Line]:
    """Begin 5,000 jobs at once on a store whose replies take 70 ms."""
    load = Load(_scaled(5000, options), 0.0, capacity=None, delay=0.07)
    for kind in options.store:
        with servers.single(kind) as node:
            for api in options.api:  # in turn, because each needs a whole core
                [outcome] = offer(load, [Subject(kind, node.address, api)])
                targets = {"all succeed": not outcome.errors, "leases": not outcome.lost}
                yield Line(f"{kind} {api}", str(outcome), targets)


def curve(options: Namespace) -> Iterator[Line]:
    """Plot completed against offered load, beside redis-py's lock."""
    with ExitStack() as stack:
        kinds = {"redis", *options.store}
        at = {kind: stack.enter_context(servers.single(kind)).address for kind in kinds}
        subjects = {
            f"distjob on {NAMES[kind]}": Subject(kind, at[kind], options.api)
            for kind in options.store
        }
        subjects["redis-py's lock"] = Subject("redis", at["redis"], "redis-py")
        if options.base:
            base = Subject("redis", at["redis"], options.api, options.base)
            subjects[f"{options.base_name} on Redis"] = base
        curves, seconds = defaultdict(list), CURVE_SECONDS * options.scale
        for factor in sorted(options.factors):
            load = Load(round(factor * CAPACITY * seconds), seconds)
            for name, outcome in zip(subjects, offer(load, [*subjects.values()]), strict=True):
                curves[name].append((factor, outcome.share))
                figures = f"{outcome.share:.0%} of the capacity, {outcome}"
                targets = {"load on schedule": outcome.on_schedule}
                yield Line(f"{name} {factor:g}x", figures, targets)
    options.output.write_text(plot.render(curves, seconds))


# -- renewals -------------------------------------------------------------------------------------


@contextmanager
def _holding(
    kind: str, addresses: Sequence[str], variants: Sequence[tuple[str, Path]], holders: int
) -> Iterator[list[Process]]:
    """Yield a process for each API and checkout. All renew at the same times and servers."""
    with ExitStack() as stack:
        processes = [stack.enter_context(Process(*variant)) for variant in variants]
        namespace, orders = servers.new_namespace(), islice(cycle(permutations(addresses)), holders)
        all_settings = [servers.settings_for(kind, order, namespace) for order in orders]
        call_all(processes, "connect", all_settings[0])  # Imports would delay the first holders.
        call_all(processes, "connect_holders", all_settings, time.monotonic() + 0.1)
        yield processes


def _latest(delays: Sequence[float | None]) -> float:
    return max([0.0, *filter(None, delays)])


def _describe(delays: Sequence[float | None]) -> str:
    lost = f"{delays.count(None)} of {len(delays)} leases lost"
    average = mean([delay for delay in delays if delay is not None] or [0.0])
    return f"{lost}, renewals up to {_latest(delays):.2f} s late, mean {average:.2f} s"


def slow(options: Namespace) -> Iterator[Line]:
    """Delay every reply of three members, or of a Redis primary, by 1.5 s for 25 s."""
    variants = [(api, THIS_CHECKOUT) for api in options.api]
    for kind in options.store:
        with ExitStack() as stack:
            if kind == "redis":
                nodes = [stack.enter_context(servers.single(kind))]
            else:
                nodes = stack.enter_context(servers.cluster(kind)).nodes
            links = [stack.enter_context(SlowLink(node.address)) for node in nodes]
            addresses, holders = [link.address for link in links], _scaled(HOLDERS, options)
            processes = stack.enter_context(_holding(kind, addresses, variants, holders))
            with slow_replies(links, options.delay):
                time.sleep(25 * options.scale)
                results = call_all(processes, "renewal_delays")
        for api, delays in zip(options.api, results, strict=True):
            targets = {
                "leases": None not in delays,
                "replies are delayed": any(link.delayed_replies for link in links),
            }
            yield Line(f"{kind} {api} {options.delay:g} s", _describe(delays), targets)


def frozen(options: Namespace) -> Iterator[Line]:
    """Freeze a leader or a follower for 10 s, and compare the renewals with another checkout's."""
    # Both checkouts see the same freeze, because elections differ more than the clients do.
    variants = [(api, tree) for api in options.api for tree in (THIS_CHECKOUT, options.base)]
    for kind in options.store:
        with servers.cluster(kind) as group:
            addresses, holders = servers.addresses_of(group), _scaled(HOLDERS, options)
            for role in options.case:
                delays = [[] for _ in variants]
                for _ in range(options.rounds):
                    group.heal()
                    with _holding(kind, addresses, variants, holders) as processes:
                        servers.member(group, role).pause()
                        time.sleep(10 * options.scale)
                        for number, more in enumerate(call_all(processes, "renewal_delays")):
                            delays[number] += more
                for api, new, old in zip(options.api, delays[::2], delays[1::2], strict=True):
                    targets = {
                        "leases": new.count(None) <= old.count(None),
                        # A lost lease is later than any renewal.
                        "delay": None in old or _latest(new) <= _latest(old) + RENEWAL_NOISE,
                    }
                    figures = f"{_describe(new)} (base: {_describe(old)})"
                    yield Line(f"{kind} {api} {role}", figures, targets)


# -- a healthy store ------------------------------------------------------------------------------


class Run(NamedTuple):
    """The cost of one job, and the threads of its process."""

    ms: float
    requests: float
    threads: float


def healthy(options: Namespace) -> Iterator[Line]:
    """Compare the pair and the 1,000 tasks with another checkout's, in alternating runs."""
    cases = [(api, case) for api in options.api for case in options.case]
    for kind in options.store:
        with servers.single(kind) as node:
            for api, case in cases:
                if (api, case) == ("blocking", "tasks"):
                    continue
                runs = []
                for _ in range(options.rounds):
                    runs += _alternate(kind, node, api, case, options)
                new, old = (_median_run([both[side] for both in runs]) for side in (0, 1))
                low, ratio, high = quantiles([a.ms / b.ms for a, b in runs], method="inclusive")
                figures = (
                    f"time / base {ratio:.3f} (quartiles {low:.2f}-{high:.2f}),"
                    f" per job {new.ms:.3f} ms ({old.ms:.3f})"
                    f" and {new.requests:.2f} requests ({old.requests:.2f}),"
                    f" {new.threads:g} threads ({old.threads:g})"
                )
                targets = {
                    "time": ratio <= MAX_SLOWDOWN,
                    # Renewals, and the sizes of grouped commits, change the fraction.
                    "requests": new.requests <= old.requests + 0.1,
                    "threads": new.threads <= old.threads,
                }
                yield Line(f"{kind} {api} {case}", figures, targets)


def _median_run(runs: Sequence[Run]) -> Run:
    return Run(*map(median, zip(*runs, strict=True)))


def _alternate(
    kind: str, node: Node, api: str, case: str, options: Namespace
) -> Iterator[tuple[Run, Run]]:
    """Start a process for this checkout and one for the base, and yield adjacent runs of both."""
    vms = _scaled(1000, options) if case == "tasks" else 1
    jobs = 2 * vms if case == "tasks" else _scaled(200, options)

    def run(process: Process) -> Run:
        before = traffic(kind, node).requests
        ms = process.call(case, jobs, vms)
        return Run(ms, (traffic(kind, node).requests - before) / jobs, process.call("threads"))

    with Process(api) as new, Process(api, options.base) as old:
        for process in new, old:
            settings = servers.settings_for(kind, [node.address], servers.new_namespace())
            process.call("connect", settings)
            run(process)  # to warm up
        for number in range(RUNS_PER_PROCESS):
            runs = {process: run(process) for process in ((new, old), (old, new))[number % 2]}
            yield runs[new], runs[old]
