"""``distjob retry`` returns a given-up job to the workers."""

from __future__ import annotations

import json

import pytest

import distjob
from distjob import worker
from distjob.testing import crash
from distjob.worker import retry as module
from support.accepted import store_job
from support.cli import invoke

GIVEN_UP = {"given_up": True, "attempts": 5, "error": "OSError: full"}


@pytest.fixture
def retry(settings, tmp_path):
    (config := tmp_path / "distjob.yaml").write_text(json.dumps(settings))
    return lambda *args: invoke("retry", "vm", *args, "--config", config)


def test_retried_job_keeps_its_ticket_name_phase_and_permits(jobs, retry):
    options = {"name": "move", "phase": "copy", "limits": {"b/in": 1}, "parent": ("a", "t")}
    ticket = store_job(jobs, "vm", **options, **GIVEN_UP)
    assert retry("--ticket", ticket).exit_code == 0
    with jobs.adopt("vm", "migration out") as job:
        kept = {"name": "move", "last_error": "OSError: full"}
        assert job.accepted == distjob.Acceptance(ticket, interrupted=True, **kept)
        assert (job.phase, jobs.resource("b/in").holders[0].alive) == ("copy", True)


@pytest.mark.parametrize("aborted", [False, True])
def test_worker_runs_a_retried_job_even_without_its_parent(jobs, retry, start, aborted):
    ticket, seen = store_job(jobs, "vm", parent=("a", "ended"), **GIVEN_UP), []

    async def handler(job):
        seen.append(job.abort_requested is not None)

    assert retry().exit_code == 0
    if aborted:
        jobs.abort("vm")
    start({"migration out": handler}, attempts=1)
    assert (worker.outcome(jobs, "vm", ticket, wait=60).state, seen) == ("done", [aborted])


def test_only_a_given_up_job_without_an_owner_is_retried(jobs, other, retry):
    def refusal(*args):
        result = retry(*args)
        assert result.exit_code == 1
        return result.stderr

    assert "no async job" in refusal()
    store_job(jobs, "vm", **GIVEN_UP)
    assert "not 'other'" in refusal("--ticket", "other")
    _lease = other.adopt("vm", "migration out")
    assert " owns " in refusal()
    crash(other)
    assert retry().exit_code == 0
    assert "is not given up" in refusal()


def test_job_that_replaces_the_selected_one_is_not_retried(jobs, retry, monkeypatch):
    store_job(jobs, "vm", **GIVEN_UP)
    read = module.status

    def read_and_replace(*args):
        found = yield from read(*args)
        jobs.discard("vm")
        store_job(jobs, "vm", **GIVEN_UP)
        return found

    monkeypatch.setattr(module, "status", read_and_replace)
    assert retry().exit_code == 1
    assert jobs.status("vm").long.accepted.given_up
