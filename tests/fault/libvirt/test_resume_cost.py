"""Measure what the lock driver adds to a resume and to a downtime; see `make resume-cost`.

Two hosts with the driver and two without it take turns. A downtime varies by much more than the
driver takes, so the time inside the driver's calls is measured too.
"""

from __future__ import annotations

import math
import os
import statistics
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from distjob._util import clock
from support.backends.campaigns import open_target
from support.fixtures.hosts import ROOT
from support.libvirt_campaign.migration import migrate
from support.lock_driver import PLUGINS, Fleet, compile_c, started_fleet, tmpfs
from support.wait import until

STORE = os.environ.get("DISTJOB_RESUME_COST", "")
RESUMES, MIGRATIONS = 1000, 40

pytestmark = [
    pytest.mark.skipif(not STORE, reason="a measurement; run make resume-cost"),
    pytest.mark.timeout(1800),
]

Period = tuple[float, float]
"""A start and an end, in wall-clock seconds."""


class Guest:
    """A running guest with two hosts of its own."""

    def __init__(self, stack: ExitStack, store: Any, *, driver: bool) -> None:
        fleet = stack.enter_context(started_fleet(2))
        self._log = time_driver(fleet)
        fleet.use_store(store)
        for host, agent in fleet.agents.items():
            for folder in (agent.state, host.daemon.folder / "libvirt/qemu/run"):
                stack.enter_context(tmpfs(folder))  # a real host has them in /run
            agent.restart()
            host.restart()
        fleet.use_driver(*fleet.hosts if driver else ())
        self._observer = stack.enter_context(fleet.observed())
        self._vm = fleet.define("with" if driver else "without", self._observer)
        self._host, self._other = fleet.hosts
        self._host.conn.lookupByUUIDString(self._vm).create()

    def resume(self) -> Period:
        """Pause the guest, and return the period of the call that resumes it."""
        domain = self._host.conn.lookupByUUIDString(self._vm)
        domain.suspend()
        began = clock.wall()
        domain.resume()
        return began, clock.wall()

    def downtime(self) -> Period:
        """Migrate the guest, and return the period between QEMU's STOP and RESUME events."""
        migrate(self._vm, self._host, self._other)
        self._host, self._other = self._other, self._host
        source, target = self._observer.processes[-2:]
        until(lambda: target.runs and not source.alive)
        return source.runs[-1].end, target.runs[0].start

    def milliseconds_in_driver(self, periods: list[Period]) -> list[float]:
        """Return the duration of both hosts' calls to the driver in each period."""
        calls = [tuple(map(int, line.split())) for line in self._log.read_text().splitlines()]
        return [
            sum(duration for began, duration in calls if start <= began / 1e9 <= end) / 1e6
            for start, end in periods
        ]


def time_driver(fleet: Fleet) -> Path:
    """Wrap the driver in time_lock_driver.c from the daemons' next start on. Return its log."""
    (folder := fleet.folder / "timed").mkdir(0o755)
    (log := folder / "calls").touch()
    log.chmod(0o666)
    paths = (f'-DDRIVER="{fleet.folder}/distjob.so"', f'-DLOG="{log}"')
    source = ROOT / "tests/scripts/time_lock_driver.c"
    compile_c("-shared", "-fPIC", "-O2", *paths, "-o", folder / "distjob.so", source)
    for host in fleet.hosts:
        host.daemon.environment[PLUGINS] = str(folder)
    return log


def compare(measure: Callable[[Guest], Period], count: int, locked: Guest, plain: Guest) -> None:
    periods: dict[Guest, list[Period]] = {locked: [], plain: []}
    for number in range(count):
        for guest in (locked, plain)[:: -1 if number % 2 else 1]:  # neither is always the first
            periods[guest].append(measure(guest))
    with_it, without = ([(end - start) * 1000 for start, end in each] for each in periods.values())
    added = sorted(one - other for one, other in zip(with_it, without, strict=True))
    rank = max(0, int((count - 1.96 * math.sqrt(count)) / 2) - 1)  # from the sign test
    inside = locked.milliseconds_in_driver(periods[locked])
    assert all(inside), "libvirt has not called the driver"
    median, percentile = statistics.median, statistics.quantiles(inside, n=20)[18]
    print(
        f"\n{measure.__name__}, medians of {count} pairs on {STORE}:",
        f"{median(without):.2f} ms without the driver, {median(with_it):.2f} ms with it",
        f"difference: {median(added):.2f} ms"
        f" (95% confidence: {added[rank]:.2f} to {added[-1 - rank]:.2f})",
        f"inside the driver: {median(inside):.3f} ms (95th percentile: {percentile:.3f})",
        sep="\n  ",
    )


def test_guests_with_and_without_the_driver_in_pairs(request, tmp_path, fresh_namespace) -> None:
    with open_target(STORE, request, tmp_path, fresh_namespace) as target, ExitStack() as stack:
        guests = [Guest(stack, target.settings, driver=driver) for driver in (True, False)]
        compare(Guest.resume, RESUMES, *guests)
        compare(Guest.downtime, MIGRATIONS, *guests)
