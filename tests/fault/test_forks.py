"""A client from `connect` in forked children. The programs are in scripts/forking_controller.py."""

from __future__ import annotations

import json
import subprocess
import sys
from itertools import product
from pathlib import Path

import pytest

from distjob.testing.tcp_proxy import Proxy
from support.fixtures.stores import REAL, settings_of

SCRIPT = Path(__file__).parents[1] / "scripts" / "forking_controller.py"
SERVERS = ("redis", "etcd", "zookeeper")
GREEN = [("zookeeper", "gevent"), *product(("sqlite", "redis"), ("gevent", "eventlet"))]


def command(scenario, settings, way="os"):
    patient = settings | {"session": {"ttl": 40}}
    return [sys.executable, SCRIPT, scenario, way, json.dumps(patient)]


@pytest.fixture
def run(request, tmp_path, fresh_namespace):
    """Provide a function that runs a scenario on a kind of store, or with given settings."""

    def run(scenario, store, way="os"):
        if isinstance(store, str):
            store = settings_of(store, request, tmp_path, fresh_namespace)
        result = subprocess.run(
            command(scenario, store, way), cwd=tmp_path, capture_output=True, text=True, check=False
        )
        assert result.returncode == 0, result.stderr
        # In a child, gevent reports each thread that was just starting at the fork.
        had_starting_thread = way == "gevent" and "del _limbo[self]" in result.stderr
        assert had_starting_thread or "Traceback" not in result.stderr, result.stderr

    return run


@pytest.mark.parametrize("kind", REAL)
def test_children_exclude_each_other_and_leave_the_job_of_their_parent(run, kind):
    run("exclude", kind)


@pytest.mark.third_tier
@pytest.mark.parametrize(("kind", "way"), GREEN)
def test_inherited_greenlets_do_not_use_the_connections_of_the_parent(run, kind, way):
    run("exclude", kind, way)
    run("fork_during_requests", kind, way)


@pytest.mark.parametrize("kind", ["sqlite", *SERVERS])
def test_repr_close_collection_and_exit_open_nothing(run, kind):
    run("open_nothing", kind)


@pytest.mark.parametrize("kind", ["sqlite", "redis-cluster"])
def test_closed_client_stays_closed(run, kind):
    run("stay_closed", kind)


@pytest.mark.parametrize("kind", ["sqlite", *SERVERS])
def test_exit_of_a_child_or_grandchild_ends_only_its_own_jobs(run, kind):
    run("exit_without_close", kind)


@pytest.mark.parametrize("path", ["jobs.db", "~/jobs.db"])
def test_child_with_another_directory_and_home_uses_the_file_of_its_parent(run, path):
    run("change_directory", {"sqlite": {"path": path}})


def test_child_refuses_a_store_that_has_replaced_that_of_its_parent(run):
    run("replace_store", "sqlite")


def test_new_worker_of_uwsgi_accepts_a_replaced_store_like_a_new_process(run):
    run("replace_store_under_uwsgi", "sqlite")


def test_child_cannot_use_its_copy_of_the_memory_store(run):
    run("refuse", {"backend": "memory"})


@pytest.mark.third_tier
@pytest.mark.parametrize("kind", SERVERS)
def test_child_tries_again_if_the_store_is_down_at_its_first_call(
    request, tmp_path, fresh_namespace, kind
):
    server = request.getfixturevalue(f"{kind}_server")
    direct = json.dumps(settings_of(kind, request, tmp_path, fresh_namespace))
    with Proxy((server.host, server.port)) as proxy:
        settings = json.loads(direct.replace(f"{server.host}:{server.port}", proxy.address))
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        with subprocess.Popen(command("start_in_outage", settings), **pipes) as parent:
            assert parent.stdout.readline() == "connected\n"
            proxy.refuse()
            print(file=parent.stdin, flush=True)
            assert parent.stdout.readline() == "failed\n"
            proxy.accept()
            assert parent.wait() == 0


@pytest.mark.parametrize("scenario", ["inherit_guard", "leave_guard_unused"])
def test_guard_loses_no_mark_after_a_fork_without_hooks(run, scenario):
    run(scenario, {}, "libc")


def test_guard_that_was_in_use_is_refused_after_a_fork_without_hooks(run):
    run("fork_inside_guard", {}, "libc")


@pytest.mark.parametrize("way", ["gevent", "eventlet"])
def test_greenlets_wait_for_a_block_only_in_the_process_that_made_the_call(run, way):
    run("wait_for_guard_in_greenlets", {}, way)
