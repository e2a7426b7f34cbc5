"""How tests are grouped and assigned to xdist workers."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from support.plugins import xdist_groups
from support.plugins.xdist_groups import FORKS, LAST, ORDER, group_of, next_unit

TESTS = Path(__file__).parents[2]


def item(name: str, *fixtures: str, forks: bool = False, **params: object) -> Any:
    return SimpleNamespace(
        nodeid=name,
        function=None,
        fixturenames=fixtures,
        callspec=SimpleNamespace(params=params),
        get_closest_marker=lambda mark: mark == "forks" and forks,
    )


@pytest.mark.parametrize(
    ("test", "group"),
    [
        (item("test_record.py::test"), ""),
        (item("test_fork.py::test", forks=True), FORKS),
        (item("test.py::test", "redis_server", forks=True), "redis_server"),
        (item("test_redis_aio.py::test", "redis_server"), "redis_server+asyncio"),
        (item("test.py::test[redis+asyncio]", open_store="redis+asyncio"), "redis_server+asyncio"),
        (item("test.py::test[redis-sentinel+asyncio]", open_store="redis-sentinel+asyncio"),
         "redis_sentinel"),
        (item("test.py::test[etcd]", config="etcd"), "etcd_server"),
        (item("test.py::test[etcd+asyncio]", open_store="etcd+asyncio"), LAST),
        (item("test.py::TestClusterOnAsyncio::test", "etcd_cluster"), LAST),
        (item("test.py::test[zookeeper_cluster]", server="zookeeper_cluster"), "zookeeper_cluster"),
        (item("test.py::test[sqlite]", open_store="sqlite", number=7), ""),
    ],
    ids=lambda test: getattr(test, "nodeid", None),
)  # fmt: skip
def test_group_follows_the_server_and_api(test: Any, group: str) -> None:
    assert group_of(test) == group
    assert group in ("", *ORDER)


def test_explicit_group_overrides_the_server() -> None:
    mark = SimpleNamespace(args=("simulation",))
    test = item("test_random_runs.py::test", "redis_server")
    test.get_closest_marker = {"xdist_group": mark}.get
    assert group_of(test) == "simulation"


def test_worker_that_used_grpc_aio_gets_no_further_group() -> None:
    """The group `LAST` uses grpc.aio, after which a forked child may crash."""
    waiting = [LAST, "redis_server", FORKS, "tests/unit/client/test_names.py::test[a::b]"]
    assert next_unit(waiting, used_grpc_aio=False, alone=False) == LAST
    assert next_unit(waiting[1:], used_grpc_aio=False, alone=False) == "redis_server"
    assert next_unit(waiting[1:], used_grpc_aio=True, alone=False) == waiting[3]
    assert next_unit(waiting[1:3], used_grpc_aio=True, alone=False) is None
    assert next_unit(waiting, used_grpc_aio=False, alone=True) == "redis_server"
    assert next_unit(waiting[:1], used_grpc_aio=False, alone=True) == LAST


@pytest.mark.second_tier
def test_fork_without_the_mark_fails(tmp_path: Path) -> None:
    (tmp_path / "test_inner.py").write_text("""
import os, pytest

def fork():
    if os.fork() == 0:
        os._exit(0)
    os.wait()

def test_not_announced():
    fork()

@pytest.mark.forks
def test_announced():
    fork()
""")
    output = run(tmp_path, "-n0")
    assert "1 failed, 1 passed" in output, output
    assert "needs the mark `forks`" in output


@pytest.mark.third_tier
def test_group_runs_in_one_worker(tmp_path: Path) -> None:
    """Some combinations of pytest and xdist releases split a group across workers."""
    (tmp_path / "fault").mkdir()
    (tmp_path / "fault" / "test_inner.py").write_text("""
import os, pytest

@pytest.mark.xdist_group("browser")
@pytest.mark.parametrize("number", range(6))
def test_one(number, worker_id):
    print("ran in", worker_id)
    assert False
""")
    output = run(tmp_path, "-n2", "--dist=loadgroup")
    ran = [line for line in output.splitlines() if line.startswith("ran in ")]
    assert (len(ran), len(set(ran))) == (6, 1), output


@pytest.mark.parametrize(("cores", "workers"), [(2, 6), (64, 8)])
def test_number_of_workers_is_capped(cores, workers, monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(cores))
    config = SimpleNamespace(args=[], option=SimpleNamespace(keyword="", capture="fd"))
    assert xdist_groups.pytest_xdist_auto_num_workers(config) == workers


@pytest.mark.third_tier
@pytest.mark.parametrize("others", [1, 8])
def test_real_time_tests_start_after_all_others_have_ended(tmp_path, others):
    (tmp_path / "fault").mkdir()
    (tmp_path / "fault" / "test_inner.py").write_text(f"""
import pathlib, time, pytest

@pytest.mark.real_time
@pytest.mark.parametrize("number", range(3))
def test_alone(number):
    assert len(list(pathlib.Path().glob("ended-*"))) == {others}

@pytest.mark.parametrize("number", range({others}))
def test_other(number):
    time.sleep(0 if number else 2)
    pathlib.Path(f"ended-{{number}}").touch()
""")
    output = run(tmp_path, "-n3", "--dist=loadgroup")
    assert f"{3 + others} passed" in output, output


def run(folder: Path, *args: str) -> str:
    """Run pytest with the plugin on the tests in ``folder``, and return its output."""
    settings = "[pytest]\nmarkers = forks\n  real_time\nfilterwarnings = error\n"
    (folder / "pytest.ini").write_text(settings)
    options = ("-p", "support.plugins.xdist_groups", "-p", "no:cacheprovider", "-q")
    return subprocess.run(
        [sys.executable, "-m", "pytest", *options, *args, "."],
        cwd=folder, capture_output=True, text=True, check=False, timeout=100,
        env={"PATH": "/usr/bin:/bin", "PYTHONPATH": f"{folder}:{TESTS}", "HOME": str(folder)},
    ).stdout  # fmt: skip
