"""Start a private server behind a calibrated link and disk."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager

from distjob.bench.baselines import time_writes
from distjob.bench.comparison import MeasurementFailed
from distjob.bench.context import BenchContext
from distjob.bench.results import quantile
from distjob.bench.run import open_baseline
from distjob.config import load
from support.latency import disk, link
from support.overload.servers import new_namespace, settings_for, single

ROUND_TRIP = 0.002
SYNC = 0.002
TOLERANCE = 0.2
"""The share by which a measured delay may differ from its target."""


class Delay:
    """A delay of ``target`` seconds. ``probe(setting, count)`` returns the durations achieved."""

    def __init__(self, name: str, target: float, probe: Callable[[float, int], list[float]]):
        self.name, self.target, self._probe = name, target, probe
        # Timers and wake-ups add to the setting. A low quantile leaves out waits for a core.
        overhead = quantile(probe(target, 200), 0.25) - target
        self.setting = max(target - overhead, target / 2)

    def check(self, *, strict: bool) -> str:
        """Measure and describe the delay. If ``strict``, fail unless it is near its target."""
        durations = self._probe(self.setting, 200)
        median, p90 = quantile(durations, 0.5), quantile(durations, 0.9)
        text = f"{self.name} {1000 * median:.2f} ms (p90 {1000 * p90:.2f})"
        if strict and abs(median / self.target - 1) > TOLERANCE:
            raise MeasurementFailed(f"{text}, not {1000 * self.target:g} ms; use an idle machine")
        return text


@contextmanager
def delayed_store(kind: str, *, quick: bool) -> Iterator[BenchContext]:
    """Yield the context for measures on a new server. Print its delays before and after."""
    round_trip = Delay("round trip", ROUND_TRIP, link.time_round_trips)
    sync = Delay("sync", SYNC, disk.time_syncs)

    def report(moment: str, *, strict: bool) -> None:
        delays = ", ".join(delay.check(strict=strict) for delay in (round_trip, sync))
        write = time_writes(baseline, 100)["p50 ms"]
        print(f"{baseline.server}, {moment}: {delays}, plain write {write:.2f} ms", flush=True)
        if write < 1000 * (round_trip.setting + sync.setting):
            raise MeasurementFailed(f"a write took only {write:.2f} ms; make {kind} sync each one")

    with single(kind) as node, link.relay(node.port, round_trip.setting) as port:
        node.stop()  # strace cannot add its filter to a running process.
        node.machine.argv[:0] = disk.command_prefix(sync.setting)
        node.start()
        settings = load(settings_for(kind, [f"{link.HOST}:{port}"], new_namespace()))
        with closing(open_baseline(settings)) as baseline:
            report("before", strict=not quick)
            with closing(BenchContext(settings, baseline, quick=quick, peers=True)) as bench:
                yield bench
            report("after", strict=False)
