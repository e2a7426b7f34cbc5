"""`distjob bench` on real servers: each measure runs, and whatever ends it, nothing is left."""

from __future__ import annotations

import json
import os
import re
import signal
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

from distjob import clock
from distjob.bench.baselines.on_redis import client_of
from distjob.bench.baselines.on_sqlite import SqliteYardstick
from distjob.bench.locks.registry import JOBS, PEERS
from distjob.bench.run import MEASURES
from distjob.config import Settings, load, open_backend
from distjob.store import ABSENT
from distjob_etcd import rpc_pb2 as rpc
from support.fixtures.stores import settings_of
from support.wait import until

COMMAND = (sys.executable, "-m", "distjob", "bench")
ONE_OF_EACH = ("sqlite", "redis", "etcd", "zookeeper")


@pytest.fixture(params=ONE_OF_EACH)
def config(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    file = tmp_path / "distjob.yaml"
    file.write_text(json.dumps(settings_of(request.param, request, tmp_path, "unused")))
    return file


def left(settings: Settings) -> Collection[str]:
    """Whatever there is in the store with the name of a bench's namespace."""
    match settings.backend:
        case "sqlite":
            folder = Path(settings.section.path).parent
            return [file.name for file in folder.glob("jobs.db-*") if file.name[8:] not in WAL]
        case "redis":
            with client_of(settings.section) as client:
                return [str(key) for key in client.scan_iter("*bench-*", count=1000)]
        case "etcd":
            with grpc.insecure_channel(settings.section.names[0]) as channel:
                ask = channel.unary_unary(
                    "/etcdserverpb.KV/Range",
                    rpc.RangeRequest.SerializeToString,
                    rpc.RangeResponse.FromString,
                )
                found = ask(rpc.RangeRequest(key=b"\0", range_end=b"\0"))
            return [str(kv.key) for kv in found.kvs if b"bench-" in kv.key]
    client = KazooClient(hosts=settings.section.hosts)
    client.start()
    try:
        folders = [folder for folder in ("/", "/distjob") if client.exists(folder)]
        names = [name for folder in folders for name in client.get_children(folder)]
    finally:
        client.stop()
        client.close()
    return [name for name in names if "bench-" in name]


WAL = ("wal", "shm")


@pytest.mark.timeout(600)
def test_each_measure_runs_beside_all_others(config: Path, tmp_path: Path) -> None:
    """What is not installed here, a Go or a Java, is there with its reason."""
    data, pictures = tmp_path / "found" / "bench.json", tmp_path / "pictures"
    data.parent.mkdir()
    words = ("--quick", "--peers", "--json", data, "--plot", pictures, "--config", config)
    done = subprocess.run([*COMMAND, *words], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    settings = load(config)
    lines: list[dict[str, Any]] = json.loads(data.read_text())["lines"]
    assert {line["measure"] for line in lines} == {*MEASURES}
    known = PEERS[settings.backend]
    for line in lines:
        program = line["who"] in known and known[line["who"]].program
        assert line.get("figures") or (program and line["reason"]), line
    assert {line["who"] for line in lines} >= {*JOBS, *known}
    assert {file.name for file in pictures.iterdir()} >= {"play.svg", "waiters.svg", "held.svg"}
    assert left(settings) == []


def test_so_many_rounds_as_were_asked_for(tmp_path: Path) -> None:
    data = tmp_path / "bench.json"
    store = f"sqlite://{tmp_path / 'jobs.db'}"
    words = ("pair", "--quick", "--rounds", "3", "--json", data, "--store", store)
    subprocess.run([*COMMAND, *words], capture_output=True, text=True, check=True)
    found: list[dict[str, Any]] = json.loads(data.read_text())["lines"]
    assert {figure["blocks"] for line in found for figure in line["figures"].values()} == {3}


def test_only_the_sizes_that_were_asked_for(tmp_path: Path) -> None:
    data = tmp_path / "bench.json"
    words = [*COMMAND, "waiters", "--quick", "--store", f"sqlite://{tmp_path / 'jobs.db'}"]
    subprocess.run([*words, "--size", "10", "--json", data], capture_output=True, check=True)
    assert {line["size"] for line in json.loads(data.read_text())["lines"]} == {10}
    done = subprocess.run([*words, "--size", "7"], capture_output=True, text=True, check=False)
    assert done.returncode == 2
    assert "waiters has no case of that size; it has 1, 10" in done.stderr


def test_tidying_up_may_take_longer_than_a_ttl(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = load(f"sqlite://{tmp_path / 'jobs.db'}")
    with closing(open_backend(settings)) as store, closing(SqliteYardstick(settings)) as yard:
        me = store.open_session(600.0, "me")
        for number in range(200):
            store.commit(f"vm-{number}", ABSENT, b"x", me, ())
        with monkeypatch.context() as slow:
            slow.setattr(clock, "monotonic", count(clock.monotonic(), 0.1).__next__)
            yard.empty()
        assert list(store.scan()) == []


def in_session(number: int) -> Collection[int]:
    """The processes that have their terminal's session from this one."""
    found = []
    for stat in Path("/proc").glob("[0-9]*/stat"):
        try:
            facts = stat.read_text().rpartition(")")[2].split()
        except (FileNotFoundError, ProcessLookupError):
            continue
        if int(facts[3]) == number and facts[0] != "Z":
            found.append(int(stat.parent.name))
    return found


@pytest.mark.timeout(600)
def test_ctrl_c_leaves_nothing(config: Path, start: Callable[..., subprocess.Popen[Any]]) -> None:
    """While processes play: as a terminal does it, to the whole group."""
    settings = load(config)
    bench = start(
        [*COMMAND, "play", "--config", config],
        start_new_session=True,
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        until(lambda: len(in_session(bench.pid)) > 4, 240)  # with the server of forks, and Python's
        os.killpg(bench.pid, signal.SIGINT)
        assert bench.stderr
        assert re.fullmatch(r"(distjob: .*\n)*distjob: interrupted\n", bench.stderr.read())
        assert bench.wait(60) == 130
        until(lambda: not in_session(bench.pid), 30)
        assert left(settings) == []
    finally:
        for process in in_session(bench.pid):
            os.kill(process, signal.SIGKILL)
