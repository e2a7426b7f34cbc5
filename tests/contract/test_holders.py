"""Tests that `JobTimeout` and `QueueFull` describe the holders, on every store."""

from __future__ import annotations

import pickle

import pytest
from msgspec.structs import replace

from distjob import JobTimeout, Left, PermitStatus, Progress, QueueFull


def timeless(jobs):
    return [replace(job, seconds=0.0, progress_seconds=None) for job in jobs]


def test_errors_have_the_holders_that_the_status_shows(clients):
    a, b, strict = clients("a"), clients("b"), clients("strict", max_queued=1)
    with a.begin_async("vm", "backup", mask=["query"], labels={"operation": "7"}) as backup:
        backup.set_phase("copy")
        backup.set_progress(1, 4, "GiB")
        calls = [
            (JobTimeout, lambda: b.begin("vm", "modify", wait=0)),
            (JobTimeout, lambda: b.begin_async("vm", "save", limits={"pool": 1}, wait=0.05)),
            (JobTimeout, lambda: b.begin_many({"other": "modify", "vm": "modify"}, wait=0)),
            (JobTimeout, lambda: backup.nested(wait=0)),
            (JobTimeout, lambda: b.abort("vm")),
            (QueueFull, lambda: strict.begin("vm", "modify")),
        ]
        with b.begin("vm", "query"):
            for kind, call in calls:
                with pytest.raises(kind) as caught:
                    call()
                error = pickle.loads(pickle.dumps(caught.value))
                assert timeless(error.holders) == timeless(b.status("vm").holders)
                assert kind is QueueFull or error.paused is False
    [job] = [job for job in error.holders if job.slot == "async"]
    assert (job.labels, job.phase) == ({"operation": "7"}, "copy")
    assert job.progress == Progress(1, 4, "GiB")


def test_timeout_for_a_permit_has_the_holders_of_the_resource(clients):
    a, b = clients("a"), clients("b")
    a.begin_async("vm", "backup", limits={"pool": 1}).detach()
    with b.begin_async("accepted", "backup") as accepted:
        for call in (
            lambda: b.acquire("pool", limit=1, wait=0),
            lambda: b.begin("other", "modify", limits={"pool": 1}, wait=0),
            lambda: accepted.add_limits({"pool": 1}, wait=0),
        ):
            with pytest.raises(JobTimeout) as caught:
                call()
            [permit] = pickle.loads(pickle.dumps(caught.value)).holders
            assert isinstance(permit, PermitStatus)
            assert (permit.vms, permit.left, permit.alive) == (("vm",), Left.DETACHED, False)
