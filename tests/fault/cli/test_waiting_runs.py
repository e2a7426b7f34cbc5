"""An operator finds and cancels a ``distjob run`` that waits with limits, on each store."""

from __future__ import annotations

import subprocess

import pytest

import distjob
from support.run_command import DISTJOB, TIMEOUT
from support.wait import until


@pytest.mark.parametrize("config", ["sqlite", "redis", "etcd", "zookeeper"], indirect=True)
def test_waiting_migrations_are_shown_and_cancelled_by_the_names_of_their_vms(config):
    command, runs = [*DISTJOB, "--config", str(config)], {}

    def output(*args):
        return subprocess.check_output([*command, *args], text=True, timeout=TIMEOUT)

    with distjob.connect(config) as jobs:
        try:
            with jobs.acquire("a/out"), jobs.begin("vm-3", "modify"):
                for vm, resource in ("vm-1", "a/out"), ("vm-2", "a/out"), ("vm-3", "b/out"):
                    options = (
                        "--async",
                        "migration-out",
                        "--limit",
                        f"{resource}=1",
                        "--wait",
                        "600",
                    )
                    runs[vm] = subprocess.Popen([*command, "run", vm, *options, "--", "true"])
                    until(lambda vm=vm: jobs.status(vm).waiters, TIMEOUT)
                assert "resource a/out" in output("status", "vm-2")
                listing = output("ls", "--json")
                assert all(f'"{vm}"' in listing for vm in runs)
                assert "while it waited for resource 'a/out'" in output("abort", "vm-1")
                assert "evicted: async migration out" in output("evict", "vm-2", "--all", "--yes")
                assert "was cancelled while it waited" in output("abort", "vm-3")
                assert [run.wait(TIMEOUT) for run in runs.values()] == [77] * 3
        finally:
            for run in runs.values():
                run.kill()
                run.wait()
        assert (jobs.list(), jobs.resources()) == ([], [])
