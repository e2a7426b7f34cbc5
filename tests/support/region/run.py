"""Measure a region, and a tenth of it, on one server. Exit with 1 if a target is missed.

docs/development/benchmarks.md describes the method.
"""

from __future__ import annotations

import argparse
import os
import resource
import statistics
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import distjob
from distjob._util import clock
from support.region import roles, servers

MAX_GROWTH, MAX_CORES, MIN_SYNC_SHARE = 12, 1.0, 0.98
SHORT_PHASE = 30.0
"""Seconds of every phase but the last. The hosts list the busy VMs once in that time."""
PAIR_INTERVAL = 0.05
HOSTS_PER_PROCESS = 100


class Phase(NamedTuple):
    """The figures of one phase. The first three are per second."""

    requests: float
    kilobytes: float
    syncs: float
    server_cores: float
    idle_cores: float
    """The machine's unused CPU time. Without any, the latencies include waits for a core."""
    server_megabytes: float
    median_ms: float
    p99_ms: float


class Region:
    def __init__(self, stack: ExitStack, kind: str) -> None:
        self._kind, self._folder = kind, Path(stack.enter_context(TemporaryDirectory()))
        self._server = servers.start(kind, self._folder)
        stack.callback(self._server.kill)
        self._process = Path(f"/proc/{self._server.machine._process.pid}")
        self._settings = {
            kind: servers.section_of(kind, self._server),
            "history": True,
            "disposable": True,
        }
        self._filled = 0
        self.lost = self.failed = 0
        print(kind, self._server.version, flush=True)

    def fill(self, hosts: int) -> None:
        middle = (self._filled + hosts) // 2
        shares = [(range(self._filled, middle),), (range(middle, hosts),)]
        with self._running(roles.fill, roles.Counts(), shares):
            self._filled = hosts

    def run(self, workers: int, seconds: float) -> tuple[Phase, Phase]:
        """Measure the hosts that are filled in, first without workers and then with them."""
        hosts, counts = self._filled, roles.Counts()
        starts = range(0, hosts, HOSTS_PER_PROCESS)
        blocks = [(range(hosts)[start : start + HOSTS_PER_PROCESS],) for start in starts]
        turns = [(range(first, hosts, len(starts)), self._folder) for first in range(len(starts))]
        with (
            self._running(roles.sessions, counts, blocks),
            self._running(roles.syncs, counts, turns),
        ):
            alone = self.measure(f"{hosts} hosts", counts, min(seconds, SHORT_PHASE))
            with self._running(roles.work, counts, [()] * workers):
                whole = self.measure(f"{hosts} hosts, {workers} workers", counts, seconds)
                self.lost, self.failed = self.lost + counts["lost"], self.failed + counts["failed"]
        return alone, whole

    def measure(self, title: str, counts: roles.Counts, seconds: float) -> Phase:
        with distjob.connect(self._settings | {"history": False}) as jobs:
            warm_at = clock.monotonic() + min(seconds, SHORT_PHASE) / 6
            while clock.monotonic() < warm_at:
                jobs.begin("probe", "modify").end()
                time.sleep(PAIR_INTERVAL / 5)
            before, began, pairs = self._totals(counts), clock.monotonic(), []
            while (start := clock.monotonic()) < began + seconds:
                jobs.begin("probe", "modify").end()
                pairs.append(1000 * (clock.monotonic() - start))
                time.sleep(max(0.0, began + len(pairs) * PAIR_INTERVAL - clock.monotonic()))
            after, took = self._totals(counts), clock.monotonic() - began
        pages = int((self._process / "statm").read_text().split()[1])
        phase = Phase(
            *((new - old) / took for old, new in zip(before, after, strict=True)),
            pages * resource.getpagesize() / 1e6,
            statistics.median(pairs),
            statistics.quantiles(pairs, n=100)[-1],
        )
        figures = (f"{name}={value:.2f}" for name, value in phase._asdict().items())
        print(f"{title}, {took:.0f} s:", *figures, flush=True)
        return phase

    def _totals(self, counts: roles.Counts) -> tuple[float, ...]:
        traffic, tick = servers.traffic(self._kind, self._server), os.sysconf("SC_CLK_TCK")
        used = sum(map(int, (self._process / "stat").read_text().rpartition(")")[2].split()[11:13]))
        idle = sum(map(int, Path("/proc/stat").read_text().split()[4:6]))
        return traffic.requests, traffic.bytes / 1000, counts["syncs"], used / tick, idle / tick

    @contextmanager
    def _running(self, role, counts: roles.Counts, shares) -> Iterator[None]:
        """Run a process for each share during the block, which begins when all are ready."""
        ready, processes = counts["ready"] + len(shares), []
        try:
            for share in shares:
                arguments = role, self._settings, counts, *share
                processes.append(roles.PROCESSES.Process(target=roles.run, args=arguments))
                processes[-1].start()
            while counts["ready"] < ready:
                assert not any(one.exitcode for one in processes), f"{role.__name__} did not start"
                time.sleep(0.1)
            yield
            assert not any(one.exitcode for one in processes), f"{role.__name__} has failed"
        finally:
            for process in processes:
                process.kill()
                process.join()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("store", choices=servers.COUNTERS)
    parser.add_argument("--hosts", type=int, default=1000)
    parser.add_argument("--workers", type=int, default=10, help="the number at both sizes")
    parser.add_argument("--seconds", type=float, default=600, help="the time at the full size")
    args = parser.parse_args()
    resource.setrlimit(resource.RLIMIT_NOFILE, resource.getrlimit(resource.RLIMIT_NOFILE)[1:] * 2)
    with ExitStack() as stack:
        region, short = Region(stack, args.store), min(args.seconds, SHORT_PHASE)
        region.fill(args.hosts // 10)
        idle = region.measure("idle", roles.Counts(), short)
        tenth = region.run(args.workers, short)
        region.fill(args.hosts)
        full = region.run(args.workers, args.seconds)
    last = full[-1]
    share = last.syncs * roles.SYNC_INTERVAL / args.hosts
    targets = {
        f"server cores: {last.server_cores:.2f}": last.server_cores <= MAX_CORES,
        f"lost sessions and leases: {region.lost}": not region.lost,
        f"failed syncs: {region.failed}": not region.failed,
        f"syncs that ran: {share:.1%}": share >= MIN_SYNC_SHARE,
    }
    for title, small, large in zip(("without", "with"), tenth, full, strict=True):
        for name in "requests", "kilobytes":
            probe = getattr(idle, name)
            growth = (getattr(large, name) - probe) / (getattr(small, name) - probe)
            targets[f"growth of {name} {title} workers: {growth:.1f}"] = growth <= MAX_GROWTH
    print(f"p99 of a begin and end / on the idle store: {last.p99_ms / idle.p99_ms:.1f}")
    for text, is_met in targets.items():
        print(text if is_met else f"{text} MISSED")
    sys.exit(not all(targets.values()))


if __name__ == "__main__":
    main()
