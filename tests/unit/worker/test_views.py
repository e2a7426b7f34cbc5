"""An accepted job is shown as waiting for a worker, and not as a job that has lost its owner."""

from __future__ import annotations

import io
import json
import re

import pytest
from rich.console import Console

from distjob import JobTimeout, worker
from distjob.cli.output.rows import job_rows, row_color
from distjob.cli.output.tables import JobList, JobTable
from distjob.config import load
from distjob.serve.metrics import exposition
from distjob.serve.poller import Poller
from distjob.serve.snapshot import vm_state
from support.accepted import ERROR, store_job
from support.leases import keep
from support.wait import until


def test_accepted_job_is_not_red_in_the_command_the_page_or_the_metrics(jobs):
    worker.accept(jobs, "vm", "backup")
    [row] = job_rows(jobs.list())
    assert (row["left"], row_color(row)) == ("waiting for a worker", "dim")
    assert vm_state(jobs.status("vm")) == "held"
    poller = Poller(load({"backend": "memory"}), 0.5)
    poller.snapshot.update(jobs.list(), 0.0)
    lines = exposition(poller).splitlines()
    assert "distjob_serve_unowned 0.0" in lines
    assert 'distjob_serve_accepted{state="waiting",type="async backup"} 1.0' in lines


@pytest.mark.parametrize(
    ("event", "expected"),
    [
        ("nothing", 9000),
        ("query", 9000),
        ("progress of another job type", 9000),
        ("progress", 1000),
        ("wait for a permit", 1000),
        ("phase", 1000),
        ("next job", 1000),
        ("new queue", 1000),
        ("empty queue", None),
        ("no worker", None),
    ],
)
def test_jobs_count_as_stalled_only_while_no_running_one_is_active(jobs, event, expected):
    for vm, kind in ("vm-1", "backup"), ("vm-2", "backup"), ("other", "dump"):
        worker.accept(jobs, vm, kind)
    lease, other = keep(jobs.adopt("vm-1", "backup")), keep(jobs.adopt("other", "dump"))
    poller = Poller(load({"backend": "memory"}), 0.5)
    poller.snapshot.update(jobs.list(), 1000.0)
    match event:
        case "query":
            jobs.begin("vm-1", "query").end()
        case "progress of another job type":
            other.set_phase("copy")
        case "progress":
            lease.set_progress(1, 2)
            until(lambda: jobs.status("vm-1").long.progress)
        case "phase":
            lease.set_phase("copy")
        case "next job":
            lease.detach()
            keep(jobs.adopt("vm-2", "backup"))
        case "new queue":
            jobs.discard("vm-2")
            worker.accept(jobs, "vm-3", "backup")
        case "wait for a permit":
            jobs.discard("vm-2")
            store_job(jobs, "vm-3", "backup", waits_for=("pool",))
            keep(jobs.adopt("vm-3", "backup"))
        case "empty queue":
            jobs.discard("vm-2")
        case "no worker":
            lease.detach()
    for now in 9000.0, 10_000.0:
        poller.snapshot.update(jobs.list(), now)
    found = re.findall(r"(?m)^distjob_serve_stalled_seconds(.*)", exposition(poller))
    assert found == ([] if expected is None else [f'{{type="async backup"}} {expected:.1f}'])


def render(view, jobs):
    console = Console(file=io.StringIO(), width=2000)
    console.print(view(job_rows(jobs.list())))
    return console.file.getvalue()


@pytest.fixture
def delayed(jobs):
    state = {"attempts": 2, "last_error": ERROR, "retry_at": 2e9, "waits_for": ("secret/in",)}
    store_job(jobs, "vm", name="drain", progress=(3, 4, "jobs"), failed_parts=1, **state)


@pytest.mark.parametrize("view", [JobList, JobTable])
def test_tables_show_the_state_of_an_accepted_job_as_plain_text(jobs, delayed, view):
    text = render(view, jobs)
    for part in ("drain", "attempt 2", "next try ", "waits for secret/in", "3/4 jobs (1 failed)"):
        assert part in text
    assert r"OSError: <b>磁盘</b> [red]voll[/]\n\tקובץ \x1b[2J" in text


def test_public_status_has_neither_the_errors_text_nor_the_resources(jobs, delayed):
    public = jobs.status("vm").long.public()
    expected = {"name": "drain", "attempt": 2, "last_error": "OSError", "retry_at": 2e9}
    assert public.items() >= (expected | {"waits_for_permits": True, "failed_parts": 1}).items()
    assert "secret" not in json.dumps(public)


def test_job_that_waits_for_permits_lacks_a_worker_only_once_they_are_free(jobs, delayed):
    def metrics():
        poller = Poller(load({"backend": "memory"}), 0.5)
        poller.snapshot.update(jobs.list(), 0.0, resources=jobs.resources())
        return exposition(poller)

    with jobs.acquire("secret/in"):
        assert '{name="drain",state="waiting for permits",' in metrics()
    assert '{name="drain",state="waiting",' in metrics()


def test_messages_about_a_given_up_job_name_the_command(jobs):
    store_job(jobs, "vm", given_up=True)
    assert "distjob retry vm" in render(JobTable, jobs)
    with pytest.raises(JobTimeout, match=r"given up: .* distjob retry"):
        jobs.begin("vm", "modify", wait=0)
