"""The `Metrics` hook. tests/contract checks the metrics of a whole workload on real stores."""

from __future__ import annotations

import asyncio
import json
import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest
import yaml
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.parser import text_string_to_metric_families

from distjob import Client
from distjob._util import clock
from distjob.aio import AsyncClient
from distjob.cli.libvirt.command import METRICS
from distjob.config import load
from distjob.hooks import (
    Begun,
    Blocker,
    Ended,
    Evicted,
    HistoryDropped,
    Lost,
    Refused,
    RenewalFailed,
    Renewed,
    SessionLost,
    SessionOpened,
    StoreFailed,
    TimedOut,
)
from distjob.hooks.metrics import Metrics
from distjob.rules.jobs import Slot
from distjob.rules.ticket import Owner
from distjob.serve.metrics import exposition
from distjob.serve.poller import Poller
from distjob.testing.memory import AsyncMemoryStore, MemoryServer, MemoryStore
from support.fixtures.telemetry import Samples
from support.servers.plan import DEPLOYMENTS

TIMEOUT = 15.0


def test_cancelled_waiter_is_counted_as_gave_up(samples: Samples) -> None:
    server = MemoryServer()

    async def scenario() -> None:
        connect = partial(AsyncMemoryStore.connect, server)
        async with (
            AsyncClient(await connect()) as other,
            AsyncClient(await connect(), hooks=[samples.metrics]) as measured,
            await other.begin("vm", "modify"),
        ):
            task = asyncio.create_task(measured.begin("vm", "query"))
            async with asyncio.timeout(TIMEOUT):
                while not samples("waiting", type="query"):
                    await asyncio.sleep(0.005)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task

    asyncio.run(scenario())
    assert samples("waiting", type="query") == 0
    assert samples("wait_seconds_count", type="query", outcome="gave up") == 1


def test_counts_are_exact_with_concurrent_threads(samples: Samples) -> None:
    owner = Owner("a", "host", 1)
    events = [
        Begun(vm="vm", job="modify", token=1, waited=0.1, queued=False),
        Ended(vm="vm", job="modify", token=1, held=0.1),
        Begun(vm="vm", job="modify", token=1, waited=0.1, queued=False),
        Lost(vm="vm", job="modify", token=1, held=0.1, how="session", why="x"),
        Refused(vm="vm", job="modify", depth=1),
        Evicted(vm="vm", job="modify", token=1, ticket="t", owner=owner, seconds=1, how="force"),
        Renewed(session="s", late=1.0, ttl=10.0, seconds=9.0),
    ]

    def emit_events(_number: int) -> None:
        for _ in range(200):
            for event in events:
                samples.metrics(event)

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(emit_events, range(8)))
    assert samples("held", type="modify") == 0
    assert samples("hold_seconds_count", type="modify") == 3200
    assert samples("lost_total", type="modify", how="session") == 1600
    assert samples("refused_total", type="modify") == 1600
    assert samples("evicted_total", type="modify", how="force") == 1600
    assert samples("keep_alive_late_ratio_sum") == pytest.approx(160)


def test_session_metrics_follow_renewals_and_failures(
    samples: Samples, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 100.0
    monkeypatch.setattr(clock, "monotonic", lambda: now)
    assert (samples("session_up"), samples("deadline_seconds")) == (0, 0)
    samples.metrics(SessionOpened(session="a", ttl=10.0, seconds=9.0))
    samples.metrics(SessionOpened(session="b", ttl=10.0, seconds=8.0))
    assert (samples("session_up"), samples("deadline_seconds")) == (2, 8)
    now += 3
    samples.metrics(Renewed(session="b", late=0.1, ttl=10.0, seconds=9.0))
    assert samples("deadline_seconds") == 6
    samples.metrics(RenewalFailed(session="a", error="x", times=1, seconds=6.0))
    samples.metrics(StoreFailed(verb="keep_alive", error="x", unanswered=False))
    assert samples("renewals_failed_total") == 1
    assert samples("store_errors_total", verb="keep_alive", outcome="not done") == 1
    assert samples("sessions_lost_total", how="session") == 0
    samples.metrics(SessionLost(session="a", how="session", why="x"))
    assert (samples("session_up"), samples("deadline_seconds")) == (1, 9)
    assert samples("sessions_lost_total", how="session") == 1
    now += 20
    assert samples("deadline_seconds") == 0


def test_longest_held_seconds_is_the_age_of_the_oldest_job(
    samples: Samples, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 100.0
    monkeypatch.setattr(clock, "monotonic", lambda: now)
    for token in (1, 2):
        samples.metrics(Begun(vm="vm", job="modify", token=token, waited=0.0, queued=False))
        now += 10
    assert samples("longest_held_seconds", type="modify") == 20
    samples.metrics(Ended(vm="vm", job="modify", token=1, held=20.0))
    assert samples("longest_held_seconds", type="modify") == 10
    samples.metrics(Ended(vm="vm", job="modify", token=2, held=10.0))
    assert samples("longest_held_seconds", type="modify") == 0


def test_permits_are_counted_by_mode_and_not_by_name(samples: Samples) -> None:
    with (
        Client(MemoryStore(MemoryServer()), hooks=[samples.metrics]) as jobs,
        jobs.acquire("host-a/builds", limit=2),
        jobs.acquire("template-7", shared=True),
    ):
        jobs.acquire("host-b/disk").end()
        assert samples("held", type="resource shared") == 2
        assert samples("held", type="resource exclusive") == 0
        assert samples("hold_seconds_count", type="resource exclusive") == 1
    assert not re.search(b"host-|template", generate_latest(samples.registry))


def test_dropped_history_is_counted(samples: Samples) -> None:
    samples.metrics(HistoryDropped(why="the buffer is full"))
    assert samples("history_dropped_total") == 1


def test_labels_contain_no_vm_or_blocker_names(samples: Samples) -> None:
    owner = Owner("somebody", "somewhere", 1)
    blocker = Blocker(slot=Slot.SYNC, job="modify", owner=owner, api="somehow", token=4)
    samples.metrics(TimedOut(vm="vm-42", job="modify", waited=1.0, blockers=(blocker,)))
    output = generate_latest(samples.registry)
    assert b"modify" in output
    assert not {b"vm-42", b"somebody", b"somewhere", b"somehow"} & {
        *output.replace(b'"', b" ").split()
    }


@pytest.mark.parametrize(
    ("script", "message"),
    [
        ("import distjob, distjob.aio, distjob.hooks, distjob.hooks.logs", ""),
        ("import distjob.hooks.metrics", 'pip install "distjob-vm[metrics]"'),
    ],
)
def test_only_the_metrics_hook_needs_prometheus_client(script: str, message: str) -> None:
    code = f"import sys; sys.modules['prometheus_client'] = None; {script}"
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=False
    )
    assert (result.returncode == 0) == (message == ""), result.stderr
    assert message in result.stderr


@pytest.mark.parametrize("file", ["prometheus/alerts.yaml", "grafana/distjob.json"])
def test_shipped_alerts_and_dashboard_use_only_exported_metrics(
    file: str, samples: Samples
) -> None:
    text = (DEPLOYMENTS / file).read_text()
    assert yaml.safe_load(text)
    exported = {metric.name for metric in samples.registry.collect()}
    served = text_string_to_metric_families(exposition(Poller(load({"backend": "memory"}), 0.5)))
    exported |= {family.name for family in served}
    exported |= {f"distjob_placement_{name}" for name in METRICS}
    referenced = set(re.findall(r"\bdistjob_\w+?(?=_total|_bucket|\b)", text))
    assert referenced
    assert referenced <= exported


MULTIPROCESS_SCRIPT = """
import json, os, sys
from prometheus_client import CollectorRegistry, multiprocess
import distjob
from distjob.hooks import RenewalFailed
from distjob.hooks.metrics import Metrics

def report():
    families = multiprocess.MultiProcessCollector(CollectorRegistry()).collect()
    values = {}
    for sample in (s for f in families if f.type == "gauge" for s in f.samples):
        if sample.labels.get("type", "modify") == "modify":
            values.setdefault(sample.name.removeprefix("distjob_"), []).append(sample.value)
    print(json.dumps(values), flush=True)

def connect():
    settings = {"sqlite": {"path": sys.argv[1]}, "session": {"ttl": 600}}
    return distjob.connect(settings, hooks=[metrics])

def in_worker(function):
    if not (pid := os.fork()):
        function()
        os._exit(0)
    assert os.waitpid(pid, 0)[1] == 0
    multiprocess.mark_process_dead(pid)

def work():
    with connect() as jobs:
        with jobs.begin("vm", "modify"):
            # Each attempt to renew stores the ages. The next real one is 200 s away.
            metrics(RenewalFailed(session="", error="", times=1, seconds=1.0))
            report()
        report()

metrics = Metrics()
in_worker(work)
with connect() as jobs, jobs.begin("other", "modify"):
    in_worker(work)
    report()
report()
"""


@pytest.mark.second_tier
def test_gauges_cover_all_live_processes_in_multiprocess_mode(tmp_path: Path) -> None:
    (tmp_path / "metrics").mkdir()
    result = subprocess.run(
        [sys.executable, "-c", MULTIPROCESS_SCRIPT, str(tmp_path / "jobs.db")],
        env=os.environ | {"PROMETHEUS_MULTIPROC_DIR": str(tmp_path / "metrics")},
        capture_output=True, text=True, check=False, timeout=120,
    )  # fmt: skip
    assert result.returncode == 0, result.stderr
    reports = [json.loads(line) for line in result.stdout.splitlines()]
    holding, ended, both, _, parent, closed = reports
    assert [report["session_up"] for report in reports] == [[1], [1], [2], [2], [1], [0]]
    assert [report["held"] for report in reports] == [[1], [0], [2], [1], [1], [0]]
    for report in (holding, both, parent):
        assert 0 < report["deadline_seconds"][0] <= 600
    assert holding["longest_held_seconds"][0] > 0
    assert ended["longest_held_seconds"] == closed["longest_held_seconds"] == [0]
    assert closed["deadline_seconds"] == [0]


def test_child_forgets_the_sessions_of_its_parent_after_a_fork_without_hooks(monkeypatch) -> None:
    registry = CollectorRegistry()
    metrics = Metrics(registry)
    metrics._set_deadline("of the parent", 10)
    monkeypatch.setattr(metrics, "_pid", os.getppid())
    metrics(RenewalFailed(session="", error="", times=1, seconds=1.0))
    assert registry.get_sample_value("distjob_session_up") == 0
