"""Run `distjob bench` on real servers: every measure works, and no data is left behind."""

from __future__ import annotations

import asyncio
import json
import os
import re
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Collection
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import Any

import grpc
import pytest
from kazoo.client import KazooClient

import distjob
from distjob._util import clock
from distjob.bench import fleet
from distjob.bench.baselines.on_redis import create_client
from distjob.bench.baselines.on_sqlite import SqliteBaseline
from distjob.bench.locks.registry import DISTJOB_LOCKS, PEERS
from distjob.bench.results import JSON_NAMES
from distjob.bench.run import DEFAULT_MEASURES
from distjob.config import Settings, load, open_backend
from distjob.placement.twins import resolve
from distjob.store import ABSENT
from distjob_etcd import rpc_pb2 as rpc
from support.fixtures.stores import settings_of
from support.wait import until

COMMAND = (sys.executable, "-m", "distjob", "bench")
BACKENDS = ("sqlite", "redis", "etcd", "zookeeper")


@pytest.fixture(params=BACKENDS)
def config(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    file = tmp_path / "distjob.yaml"
    file.write_text(json.dumps(settings_of(request.param, request, tmp_path, "unused")))
    return file


def leftovers(settings: Settings) -> Collection[str]:
    """Return the keys, nodes or files in the store that belong to a benchmark namespace."""
    match settings.backend:
        case "sqlite":
            folder = Path(settings.section.path).parent
            with closing(sqlite3.connect(settings.section.path)) as database:
                rows = database.execute("SELECT DISTINCT namespace FROM range_value").fetchall()
            return [name for (name,) in rows] + [
                file.name
                for file in folder.glob("jobs.db-*")
                if file.name not in ("jobs.db-wal", "jobs.db-shm")
            ]
        case "redis":
            with create_client(settings.section) as client:
                return [str(key) for key in client.scan_iter("*bench-*", count=1000)]
        case "etcd":
            with grpc.insecure_channel(settings.section.names[0]) as channel:
                range_call = channel.unary_unary(
                    "/etcdserverpb.KV/Range",
                    rpc.RangeRequest.SerializeToString,
                    rpc.RangeResponse.FromString,
                )
                response = range_call(rpc.RangeRequest(key=b"\0", range_end=b"\0", keys_only=True))
            return [str(kv.key) for kv in response.kvs if b"bench-" in kv.key]
    client = KazooClient(hosts=settings.section.hosts)
    client.start()
    try:
        folders = [folder for folder in ("/", "/distjob") if client.exists(folder)]
        names = [name for folder in folders for name in client.get_children(folder)]
    finally:
        client.stop()
        client.close()
    return [name for name in names if "bench-" in name]


@pytest.mark.timeout(600)
def test_all_measures_run_with_all_peer_locks(config: Path, tmp_path: Path) -> None:
    """Peers are other libraries' locks. One without its Go or Java toolchain reports the reason."""
    json_file, plot_dir = tmp_path / "results" / "bench.json", tmp_path / "plots"
    json_file.parent.mkdir()
    args = ("--quick", "--peers", "--json", json_file, "--plot", plot_dir, "--config", config)
    result = subprocess.run([*COMMAND, *args], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    settings = load(config)
    rows: list[dict[str, Any]] = json.loads(json_file.read_text())["lines"]
    assert {row["measure"] for row in rows} == {
        JSON_NAMES.get(name, name) for name in DEFAULT_MEASURES
    }
    peers = PEERS[settings.backend]
    for row in rows:
        program = row["who"] in peers and peers[row["who"]].program
        assert row.get("figures") or (program and row["reason"]), row
    assert {row["who"] for row in rows} >= {*DISTJOB_LOCKS, *peers}
    assert {file.name for file in plot_dir.iterdir()} >= {
        "contention.svg",
        "waiters.svg",
        "held.svg",
    }
    assert leftovers(settings) == []


@pytest.mark.timeout(600)
def test_fleet_measures_each_command_and_removes_its_guests(config: Path, tmp_path: Path) -> None:
    pytest.importorskip("libvirt")
    json_file = tmp_path / "bench.json"
    args = ("fleet", "--quick", "--size", "30", "--json", json_file, "--config", config)
    result = subprocess.run([*COMMAND, *args], capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr) == (0, ""), result.stdout
    figures = {row["who"]: row["figures"] for row in json.loads(json_file.read_text())["lines"]}
    assert "MB per 10,000" in figures["store"]
    for command in ("run NAME", "hook", "ls", "sync"):
        assert figures[command].keys() == {"ms", "peak MB", "/ yardstick"}
    assert leftovers(load(config)) == []


def test_guests_of_the_fleet_have_a_placement_a_name_and_a_history(tmp_path: Path) -> None:
    settings = load(f"sqlite://{tmp_path / 'jobs.db'}")
    asyncio.run(fleet.add_guests(settings, range(fleet.GUESTS_PER_HOST + 1)))
    with distjob.connect(settings) as jobs:
        assert len(jobs.placements(host="host-0")) == fleet.GUESTS_PER_HOST
        [last] = jobs.placements(host="host-1")
        assert resolve(jobs, last.name, pytest.fail) == last.vm
        assert len(jobs.history(last.vm).entries) == fleet.HISTORY_ENTRIES


def test_json_file_has_its_own_names_for_some_measures(tmp_path: Path) -> None:
    json_file, store = tmp_path / "bench.json", f"sqlite://{tmp_path / 'jobs.db'}"
    args = ("contention", "burst", "--quick", "--size", "2", "--size", "10", "--json", json_file)
    subprocess.run([*COMMAND, *args, "--store", store], capture_output=True, text=True, check=True)
    rows = [row for row in json.loads(json_file.read_text())["lines"] if row["who"] == "distjob"]
    assert [row["measure"] for row in rows] == ["play", "herd"]
    assert all("/ yardstick" in row["figures"] for row in rows)


def test_rounds_option_sets_number_of_rounds(tmp_path: Path) -> None:
    json_file = tmp_path / "bench.json"
    store = f"sqlite://{tmp_path / 'jobs.db'}"
    args = ("pair", "--quick", "--rounds", "3", "--json", json_file, "--store", store)
    subprocess.run([*COMMAND, *args], capture_output=True, text=True, check=True)
    rows: list[dict[str, Any]] = json.loads(json_file.read_text())["lines"]
    assert {figure["blocks"] for row in rows for figure in row["figures"].values()} == {3}


def test_size_option_selects_cases_and_rejects_unknown_size(tmp_path: Path) -> None:
    json_file = tmp_path / "bench.json"
    args = [*COMMAND, "waiters", "--quick", "--store", f"sqlite://{tmp_path / 'jobs.db'}"]
    subprocess.run([*args, "--size", "10", "--json", json_file], capture_output=True, check=True)
    assert {row["size"] for row in json.loads(json_file.read_text())["lines"]} == {10}
    result = subprocess.run([*args, "--size", "7"], capture_output=True, text=True, check=False)
    assert result.returncode == 2
    assert "waiters has no case of size 7; use one of 1, 10" in result.stderr


def test_cleanup_succeeds_when_it_takes_longer_than_the_ttl(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = load(f"sqlite://{tmp_path / 'jobs.db'}")
    with closing(open_backend(settings)) as store, closing(SqliteBaseline(settings)) as baseline:
        session = store.open_session(600.0, "test")
        for number in range(200):
            store.commit(f"vm-{number}", ABSENT, b"x", session, ())
        with monkeypatch.context() as slow:
            # Each reading of the clock advances it by 0.1 seconds.
            slow.setattr(clock, "monotonic", count(clock.monotonic(), 0.1).__next__)
            baseline.clear_namespace()
        assert list(store.scan()) == []


def processes_in_session(session_id: int) -> Collection[int]:
    """Return the pids of the live processes in a Unix session."""
    pids = []
    for stat in Path("/proc").glob("[0-9]*/stat"):
        try:
            state, _parent, _group, session, *_ = stat.read_text().rpartition(")")[2].split()
        except (FileNotFoundError, ProcessLookupError):
            continue
        if int(session) == session_id and state != "Z":
            pids.append(int(stat.parent.name))
    return pids


@pytest.mark.timeout(600)
def test_ctrl_c_leaves_no_processes_or_data(
    config: Path, start: Callable[..., subprocess.Popen[Any]]
) -> None:
    """Send SIGINT to the whole process group, as a terminal does, while workers are running."""
    settings = load(config)
    bench = start(
        [*COMMAND, "contention", "--config", config],
        start_new_session=True,
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        # Wait for two workers, in addition to the command, the fork server and the resource
        # tracker.
        until(lambda: len(processes_in_session(bench.pid)) > 4, 240)
        os.killpg(bench.pid, signal.SIGINT)
        assert bench.stderr
        assert re.fullmatch(r"(distjob: .*\n)*distjob: interrupted\n", bench.stderr.read())
        assert bench.wait(60) == 130  # 128 + SIGINT
        until(lambda: not processes_in_session(bench.pid), 30)
        assert leftovers(settings) == []
    finally:
        for process in processes_in_session(bench.pid):
            os.kill(process, signal.SIGKILL)
