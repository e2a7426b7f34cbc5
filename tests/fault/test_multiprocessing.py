"""A child of multiprocessing that ends normally closes its own clients, after its last thread."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.event_loops import MONKEY_PATCHES
from support.fixtures.stores import settings_of

SCRIPT = Path(__file__).parents[1] / "scripts" / "multiprocessing_controller.py"
LAUNCHERS = ("process", "pool", "recycling_pool", "executor")
CLIENTS = ("global", "initialized", "kept", "dropped", "asyncio")
METHODS = ("fork", "forkserver", "spawn")


@pytest.fixture
def run(request, tmp_path, fresh_namespace):
    """Provide a function that runs cases, and returns the outcomes in the history of each."""

    def run(kind, method, cases, hub=None):
        settings = settings_of(kind, request, tmp_path, fresh_namespace)
        settings |= {"history": True, "session": {"ttl": 40}}
        program = [SCRIPT]
        if hub:
            start = f"import runpy; runpy.run_path({str(SCRIPT)!r}, run_name='__main__')"
            program = ["-c", f"{MONKEY_PATCHES[hub]}; {start}"]
        result = subprocess.run(
            [sys.executable, *program, json.dumps(settings), method, *cases],
            env=os.environ | {"EVENTLET_HUB": "poll"},
            capture_output=True,
            text=True,
            check=False,
            timeout=100,
        )
        assert result.returncode == 0, result.stderr
        assert "Traceback" not in result.stderr, result.stderr
        return json.loads(result.stdout)

    return run


@pytest.fixture
def check(run):
    """Provide a function that runs cases, and expects one entry in the history for each."""

    def check(kind, method, cases, outcome="ended"):
        assert run(kind, method, cases) == {case: [outcome] for case in cases}

    return check


@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.parametrize(
    "method", ["fork", *(pytest.param(name, marks=pytest.mark.third_tier) for name in METHODS[1:])]
)
def test_child_writes_its_history(check, method, client):
    check("sqlite", method, [f"{launcher}:{client}_client" for launcher in LAUNCHERS])


@pytest.mark.parametrize("method", ["fork", "forkserver"])
@pytest.mark.parametrize("kind", ["redis", "etcd", "zookeeper"])
def test_child_writes_to_a_server_and_leaves_the_session_of_its_parent(check, kind, method):
    check(kind, method, ["executor:global_client", "process:dropped_client"])


@pytest.mark.parametrize("method", METHODS)
def test_client_stays_open_while_the_child_can_use_it(check, method):
    tasks = "thread_with_job", "thread_that_connects", "idle_executor", "exit_handler", "grandchild"
    cases = [f"process:{task}" for task in tasks]
    check("sqlite", method, [*cases, "recycling_pool:thread_with_job"])


def test_finalizer_can_open_the_first_client(check):
    check("sqlite", "fork", ["process:finalizer_that_connects"])


def test_exit_of_a_child_ends_its_open_job(check):
    check("sqlite", "fork", ["process:held_job"], "lost")


def test_exit_of_a_child_without_an_open_client_waits_for_no_thread(run):
    outcomes = {"process:unused_global_client": [], "process:closed_client": ["ended"]}
    assert run("sqlite", "fork", outcomes) == outcomes


def test_thread_can_open_a_client_after_the_child_has_closed_its_first(check):
    check("sqlite", "fork", ["process:thread_that_connects_again"])


@pytest.mark.parametrize("hub", MONKEY_PATCHES)
@pytest.mark.parametrize("kind", ["sqlite", "redis"])
def test_child_with_green_threads_exits_and_writes_its_history(run, kind, hub):
    tasks = "global_client", "kept_client", "dropped_client", "unfinished_thread", "exit_handler"
    outcomes = {f"process:{task}": ["ended"] for task in tasks}
    outcomes |= {"process:no_client": [], "process:held_job": ["lost"]}
    assert run(kind, "fork", outcomes, hub) == outcomes


PATCH_IN_CHILD = """
import multiprocessing, sys

kept = []

def work():
    from gevent import monkey; monkey.patch_all()
    import time, distjob
    from concurrent.futures import ThreadPoolExecutor

    kept.extend([distjob.connect({"sqlite": {"path": sys.argv[1]}}), ThreadPoolExecutor()])
    kept[-1].submit(time.sleep, 0.2)

child = multiprocessing.get_context("fork").Process(target=work, daemon=True)
child.start()
child.join(60)
code = child.exitcode
child.kill()
sys.exit(code != 0)
"""


def test_child_that_applies_the_monkey_patches_itself_exits(tmp_path):
    for _ in range(5):  # a join of the main thread would block in about half of the runs
        subprocess.run([sys.executable, "-c", PATCH_IN_CHILD, tmp_path / "jobs.db"], check=True)
