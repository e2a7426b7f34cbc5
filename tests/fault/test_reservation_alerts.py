"""The metric of reservations, and the alerts that promtool derives from a real poller's metrics."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from contextlib import ExitStack

import pytest
from anyio.from_thread import start_blocking_portal
from prometheus_client import CollectorRegistry, generate_latest

import distjob
from distjob._util import clock
from distjob.config import load
from distjob.hooks.metrics import Metrics
from distjob.serve.metrics import exposition
from distjob.serve.poller import Poller
from distjob.testing import crash
from support.leases import keep
from support.production import ROOT
from support.servers.plan import skip_missing

pytestmark = pytest.mark.timeout(300)

ALERT = "DistjobAbandonedReservation"
METRIC = "distjob_serve_unowned_reservation_seconds"
MAINTENANCE, BACKUP = (f'{METRIC}{{type="async {kind}"}}' for kind in ("maintenance", "backup"))
INTERVAL = 240
"""Seconds between two scrapes. Prometheus forgets a sample after five minutes."""
HOUR = 3600 // INTERVAL


class Site:
    """A controller and a poller, whose wall clock advances by `INTERVAL` before each scrape."""

    def __init__(self, folder, stack):
        self.now, self.scrapes, self._folder = float(int(clock.wall())), [], folder
        self.settings = {"sqlite": {"path": str(folder / "jobs.db")}, "session": {"ttl": 600}}
        self._stack, self._registry = stack, CollectorRegistry()

    def start(self):
        hooks = [Metrics(registry=self._registry)]
        self.jobs = self._stack.enter_context(distjob.connect(self.settings, hooks=hooks))
        self._portal = self._stack.enter_context(start_blocking_portal())
        self.poller = Poller(load(self.settings), 0.0)
        self.polling = self._portal.start_task_soon(self.poller.run)
        self._stack.callback(self.polling.cancel)

    async def _exposition(self):
        wanted = self.poller.poll_count + 2  # the next poll may have begun before this call
        while self.poller.poll_count < wanted and not self.polling.done():
            await self.poller.fresh_snapshot()
        return exposition(self.poller)

    def scrape(self, count=1):
        """Return the value of each series in the last of ``count`` scrapes."""
        for _ in range(count):
            self.now += INTERVAL
            text = self._portal.call(self._exposition) + generate_latest(self._registry).decode()
            samples = re.findall(r"(?m)^(distjob_.*) (\S+)$", text)
            self.scrapes.append({name: float(value) for name, value in samples})
        return self.scrapes[-1]

    def reserve(self, vm, kind="maintenance"):
        self.jobs.reserve(vm, kind, operation=f"op-{vm}")

    def step(self, vm, number):
        return keep(self.jobs.begin_step(vm, operation=f"op-{vm}", step=number))

    def crash_in_step(self, vm, *, scrapes):
        with distjob.connect(self.settings) as dying:
            keep(dying.begin_step(vm, operation=f"op-{vm}", step=1))
            self.scrape(scrapes)
            crash(dying)

    def assert_fired(self, *alerts):
        """Assert that exactly these of the shipped alerts have fired at any time."""
        promtool = shutil.which("promtool") or skip_missing("no promtool")
        series = [
            {"series": name, "values": " ".join(_value(each, name) for each in self.scrapes)}
            for name in set().union(*self.scrapes)
        ]
        query = {
            "expr": 'group by (alertname) (max_over_time(ALERTS{alertstate="firing"}[1w]))',
            "eval_time": f"{INTERVAL * (len(self.scrapes) - 1)}s",
            "exp_samples": [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in alerts],
        }
        test = {"interval": f"{INTERVAL}s", "input_series": series, "promql_expr_test": [query]}
        rules = [str(ROOT / "deploy/prometheus/alerts.yaml")]
        file = self._folder / "test.yaml"
        file.write_text(json.dumps({"rule_files": rules, "tests": [test]}))
        command = [promtool, "test", "rules", file]
        result = subprocess.run(command, check=False, capture_output=True, text=True)
        assert result.returncode == 0, result.stdout + result.stderr


def _value(scrape, name):
    return f"{scrape[name]:f}" if name in scrape else "stale"


@pytest.fixture
def site(tmp_path, monkeypatch):
    with ExitStack() as stack:
        site = Site(tmp_path, stack)
        monkeypatch.setattr(clock, "wall", lambda: site.now)
        site.start()
        yield site


def reservation_series(scrape):
    return {name: value / INTERVAL for name, value in scrape.items() if name.startswith(METRIC)}


def test_metric_is_the_longest_time_of_one_job_without_an_owner(site):
    site.reserve("old")
    assert reservation_series(site.scrape(2)) == {MAINTENANCE: 2}
    site.reserve("new")
    site.reserve("other", "backup")
    scrape = site.scrape()
    assert reservation_series(scrape) == {MAINTENANCE: 3, BACKUP: 1}
    assert (scrape["distjob_serve_unowned"], scrape["distjob_serve_holds"]) == (0, 0)
    assert not [name for name in scrape if name.startswith("distjob_serve_accepted")]

    step = site.step("old", 1)
    site.jobs.end_reservation("other", operation="op-other", last_step=0)
    assert reservation_series(site.scrape()) == {MAINTENANCE: 2}
    step.end()
    site.jobs.discard("new")
    assert reservation_series(site.scrape()) == {MAINTENANCE: 1}


def test_metric_does_not_grow_while_the_store_is_not_read(site):
    site.reserve("vm")
    site.scrape()
    site.polling.cancel()
    assert reservation_series(site.scrape(2)) == {MAINTENANCE: 1}


@pytest.mark.third_tier
@pytest.mark.parametrize("case", ["no step", "after a step", "beside a running step"])
def test_abandoned_reservation_fires_its_alert_after_an_hour(site, case):
    site.reserve("vm")
    if case != "no step":
        site.step("vm", 1).end()
    if case == "beside a running step":
        site.reserve("other")
        site.step("other", 1)
    site.scrape(HOUR)
    site.assert_fired()
    site.scrape(3)
    site.assert_fired(ALERT)


@pytest.mark.third_tier
@pytest.mark.parametrize("is_swept", [False, True])
def test_reservation_whose_step_has_crashed_fires_its_alert(site, is_swept):
    site.reserve("vm")
    site.crash_in_step("vm", scrapes=1)
    if is_swept:
        with distjob.connect(site.settings) as sweeper:
            sweeper.sweep()
    site.scrape(HOUR + 3)
    site.assert_fired(ALERT)


@pytest.mark.third_tier
def test_crash_of_a_long_step_fires_no_alert_before_the_sweep(site):
    site.reserve("vm")
    site.crash_in_step("vm", scrapes=2 * HOUR)
    assert site.scrape()[MAINTENANCE] > 3600
    with distjob.connect(site.settings) as sweeper:
        sweeper.sweep()
    site.scrape(HOUR)
    site.assert_fired()


@pytest.mark.third_tier
def test_fleet_that_always_has_a_job_between_two_steps_fires_no_alert_in_two_days(site):
    """One operation lasts for the whole time, and many short ones overlap."""
    site.reserve("long")
    site.reserve("vm-0")
    for number in range(48 * HOUR // 6):
        site.reserve(f"vm-{number + 1}")
        for vm in "long", f"vm-{number}":
            site.scrape(2)
            with site.step(vm, number):
                site.scrape()
        site.jobs.end_reservation(vm, operation=f"op-{vm}", last_step=number)
    assert all(scrape[MAINTENANCE] > 0 for scrape in site.scrapes)
    site.assert_fired()
