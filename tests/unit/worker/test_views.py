"""An accepted job is shown as waiting for a worker, and not as a job that has lost its owner."""

from __future__ import annotations

from distjob import worker
from distjob.cli.output.rows import job_rows, row_color
from distjob.config import load
from distjob.serve.metrics import exposition
from distjob.serve.poller import Poller
from distjob.serve.snapshot import vm_state


def test_accepted_job_is_not_red_in_the_command_the_page_or_the_metrics(jobs):
    worker.accept(jobs, "vm", "backup")
    [row] = job_rows(jobs.list())
    assert (row["left"], row_color(row)) == ("waiting for a worker", "dim")
    assert vm_state(jobs.status("vm")) == "held"
    poller = Poller(load({}), 0.5)
    poller.snapshot.update(jobs.list(), 0.0)
    lines = exposition(poller).splitlines()
    assert "distjob_serve_unowned 0.0" in lines
    assert 'distjob_serve_accepted{state="waiting",type="async backup"} 1.0' in lines
