"""The HTTP status of errors, and the forms of errors and statuses that customers may see."""

from __future__ import annotations

import json

import pytest

import distjob
from distjob import errors, worker

STATUSES = {
    400: "BadRequest",
    409: "JobTimeout JobEvicted StaleToken WrongJob StepRefused NotOwner WrongHost StaleDefinition",
    429: "QueueFull",
    500: "DistjobError RecordError ConfigError JobFailed",
    503: "BackendUnavailable ClientClosed JobCancelled",
    504: "OutcomeUnknown LeaseLost",
}


def test_every_error_has_its_http_status():
    found = {
        name: cls("secret").http_status
        for name, cls in vars(errors).items()
        if name[0] != "_" and isinstance(cls, type) and issubclass(cls, errors.DistjobError)
    }
    assert found == {name: status for status, names in STATUSES.items() for name in names.split()}
    assert distjob.JobTimeout("", paused=True).http_status == 503


def test_public_forms_name_no_controller_host_label_or_reason(settings):
    with distjob.connect(settings | {"controller": "secret"}) as jobs:
        options = {"api": "secret", "labels": {"secret": "secret"}}
        with (
            jobs.begin_async("vm", "backup", **options) as job,
            jobs.begin("vm", "query", agent="query"),
        ):
            job.set_phase("copy")
            job.set_progress(1, 4, "GiB")
            jobs.abort("vm", reason="secret")
            with pytest.raises(distjob.JobTimeout) as busy:
                jobs.begin("vm", "modify", wait=0)
            forms = [busy.value.public(), jobs.status("vm").public()]
    assert "secret" not in json.dumps(forms)
    assert (forms[0]["error"], forms[1]["idle"]) == ("JobTimeout", False)
    for form in forms:
        _query, backup = form["jobs"]
        assert backup | {"seconds": 0} == {
            "job": "async backup",
            "state": "running",
            "seconds": 0,
            "phase": "copy",
            "progress": {"done": 1, "total": 4, "unit": "GiB"},
            "aborting": True,
        }


def test_error_about_a_resource_does_not_list_other_customers_jobs(jobs):
    with jobs.acquire("host"), pytest.raises(distjob.JobTimeout) as busy:
        jobs.begin("vm", "modify", limits={"host": 1}, wait=0)
    assert busy.value.holders
    assert busy.value.public() == {"error": "JobTimeout", "jobs": []}


def test_public_state_tells_waiting_held_and_interrupted_jobs_apart(jobs):
    worker.accept(jobs, "a", "backup")
    hold = jobs.begin_async("b", "maintenance")
    hold.set_phase("the operator's reason")
    hold.detach()
    jobs.begin_async("c", "backup").detach()
    found = [(job["state"], job["phase"]) for vm in jobs.list() for job in vm.public()["jobs"]]
    assert found == [("waiting", None), ("on hold", None), ("interrupted", None)]


def test_reason_of_a_hold_stays_hidden_while_the_hold_has_an_owner(jobs):
    with jobs.begin_async("vm", "maintenance") as hold:
        hold.set_phase("secret")
        assert "secret" not in json.dumps(jobs.status("vm").public())
