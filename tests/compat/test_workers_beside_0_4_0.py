"""Accepted jobs in a namespace that controllers and commands of release 0.4.0 also use."""

from __future__ import annotations

import subprocess
import sys

import pytest

import distjob
from compat.releases import RELEASES, environment_for
from distjob import worker
from support.workers import Worker

RELEASE = next(release for release in RELEASES if release.version == "0.4.0")


@pytest.fixture(scope="module")
def old_tree(tmp_path_factory):
    if not RELEASE.is_in_clone():
        pytest.skip("needs the git history")
    RELEASE.check_out(root := tmp_path_factory.mktemp("release"))
    return root


@pytest.fixture
def settings(quick_folder):
    return {"sqlite": {"path": str(quick_folder / "jobs.db")}, "history": True}


@pytest.fixture
def old(old_tree, settings):
    """Return a function that runs Python code with ``jobs``, a client of 0.4.0."""

    def run(code):
        connect = f"distjob.connect({settings | {'controller': 'old'}!r})"
        script = f"import distjob\nassert distjob.__version__ == '0.4.0'\nwith {connect} as jobs:"
        command = [sys.executable, "-P", "-c", script + code]
        subprocess.run(command, env=environment_for(old_tree), check=True)

    return run


def test_jobs_stay_accepted_when_0_4_0_changes_their_records(settings, old):
    handled = []

    async def handler(job):
        handled.append((job.vm, job.labels["pool"]))

    with distjob.connect(settings) as jobs:
        tickets = {
            vm: worker.accept(jobs, vm, "backup", labels={"pool": "cold"})
            for vm in ("queried", "adopted", "aborted", "discarded")
        }
        old(f"""
            jobs.begin("queried", "query").end()
            try:
                jobs.begin("queried", "modify", wait=0)
            except distjob.JobTimeout:
                jobs.adopt("adopted", "backup").detach()
            assert jobs.status("adopted").long.controller == "old"
            jobs.abort("aborted", ticket={tickets["aborted"]!r}, reason="a mistake")
            jobs.discard("discarded")
        """)
        with Worker("blocking", settings, {"backup": handler}):
            found = [worker.outcome(jobs, *each, wait=60) for each in tickets.items()]
    assert sorted(handled) == [("adopted", "cold"), ("queried", "cold")]
    assert [(each.state, each.by and each.by.controller) for each in found] == [
        ("done", None),
        ("done", None),
        ("aborted", "old"),
        ("aborted", "old"),
    ]
    old(f"""
            outcomes = {{each.ticket: each.outcome for each in jobs.history("queried").entries}}
            assert outcomes[{tickets["queried"]!r}] == "ended"
    """)


def test_worker_leaves_the_holds_and_the_detached_jobs_of_0_4_0_alone(settings, old):
    async def handler(_job):
        pass

    old("""
            jobs.begin_async("held", "maintenance").detach()
            jobs.begin_async("handed over", "backup").detach()
    """)
    with distjob.connect(settings) as jobs:
        ticket = worker.accept(jobs, "later", "backup")
        with Worker("blocking", settings, {"maintenance": handler, "backup": handler}):
            assert worker.outcome(jobs, "later", ticket, wait=60).state == "done"
        assert jobs.status("held").long.on_hold
        assert [vm.vm for vm in jobs.orphans()] == ["handed over"]
