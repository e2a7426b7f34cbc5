"""Reservations in a namespace that controllers and workers of the last release also use."""

from __future__ import annotations

import pytest

import distjob
from compat.clients.support import on_each_store

pytestmark = on_each_store
OPERATION = {"operation": "resize-17"}


def test_release_respects_a_reservation_and_preserves_its_step(settings, old):
    with distjob.connect(settings) as jobs:
        jobs.reserve("vm", "maintenance", **OPERATION, labels={"memory": "8"})
        jobs.begin_step("vm", **OPERATION, step=2).end()
        old("""
            job = jobs.status("vm").long
            assert job.reservation.step == 2 and job.accepted is None
            assert not job.on_hold and not jobs.orphans()
            assert jobs.try_begin("vm", "modify") is None
            jobs.begin("vm", "query").end()
            with jobs.adopt("vm", "maintenance") as adopted:
                adopted.set_labels({"memory": "16"})
                adopted.detach()
            jobs.abort("vm", reason="cancelled")

            import threading
            from distjob import worker
            stop, handled = threading.Event(), []
            def handle(job):
                handled.append(job.vm)
                stop.set()
            worker.accept(jobs, "younger", "maintenance")
            worker.run(jobs, {"maintenance": handle}, concurrency=1, stop=stop)
            assert handled == ["younger"]
        """)
        with pytest.raises(distjob.StepRefused, match="step 1 is late"):
            jobs.begin_step("vm", **OPERATION, step=1)
        with jobs.begin_step("vm", **OPERATION, step=3) as job:
            assert (job.labels, job.abort_requested.reason) == ({"memory": "16"}, "cancelled")


def test_end_and_removal_are_known_after_the_release_has_written(settings, old):
    settings["history"] = {"keep": 1}
    with distjob.connect(settings) as jobs:
        jobs.reserve("ended", "maintenance", **OPERATION)
        jobs.end_reservation("ended", **OPERATION, last_step=0)
        jobs.reserve("discarded", "maintenance", **OPERATION)
    old("""
            jobs.discard("discarded")
            for vm in ["ended", "discarded"] * 3:
                jobs.begin(vm, "modify").end()
    """)
    with distjob.connect(settings) as jobs:
        for vm, message in [("ended", "already finished"), ("discarded", "which old .* removed")]:
            with pytest.raises(distjob.StepRefused, match=message):
                jobs.reserve(vm, "maintenance", **OPERATION)


@pytest.fixture
def ticket(settings):
    """Turn the history off, finish an operation on "vm", and provide the operation's ticket."""
    del settings["history"]
    with distjob.connect(settings) as jobs:
        ticket = jobs.reserve("vm", "maintenance", **OPERATION)
        jobs.begin_step("vm", **OPERATION, step=1).end()
        jobs.end_reservation("vm", **OPERATION, last_step=1)
    return ticket


def assert_operation_is_remembered(settings):
    with distjob.connect(settings) as jobs:
        with pytest.raises(distjob.StepRefused, match="already finished"):
            jobs.reserve("vm", "maintenance", **OPERATION)
        with pytest.raises(distjob.StepRefused, match="step 1 has begun"):
            jobs.end_reservation("vm", **OPERATION, last_step=0)


@pytest.mark.usefixtures("ticket")
def test_release_works_beside_an_operation_remembered_by_default(settings, old):
    old("""
            assert jobs.list() == []
            jobs.sweep()
            jobs.begin("vm", "modify", wait=0).end()
            jobs.sweep()
    """)
    assert_operation_is_remembered(settings)


def test_release_reads_and_extends_a_history_created_by_default(settings, old, ticket):
    old(f"""
            history = jobs.history("vm")
            [entry] = history.entries
            assert (entry.ticket, entry.outcome) == ({ticket!r}, "ended")
            assert not history.enabled
    """)
    settings["history"] = True
    old("""
            jobs.begin("vm", "modify").end()
            jobs.sweep()
    """)
    del settings["history"]
    with distjob.connect(settings) as jobs:
        entries = jobs.history("vm").entries
    assert [(entry.job, entry.outcome) for entry in entries] == [
        ("async maintenance", "ended"),
        ("modify", "ended"),
    ]
    assert_operation_is_remembered(settings)


def test_steps_of_one_operation_alternate_between_two_releases(settings, old):
    with distjob.connect(settings) as jobs:
        ticket = jobs.reserve("vm", "maintenance", **OPERATION)
        jobs.begin_step("vm", **OPERATION, step=1).end()
        old(f"""
            import pytest
            assert jobs.reserve("vm", "maintenance", **{OPERATION}) == {ticket!r}
            with pytest.raises(distjob.StepRefused, match="step 0 is late"):
                jobs.begin_step("vm", **{OPERATION}, step=0)
            jobs.begin_step("vm", **{OPERATION}, step=2).end()
        """)
        with pytest.raises(distjob.StepRefused, match="step 1 is late"):
            jobs.begin_step("vm", **OPERATION, step=1)
        jobs.begin_step("vm", **OPERATION, step=3).end()
        jobs.end_reservation("vm", **OPERATION, last_step=3)
        old(f"""
            import pytest
            jobs.end_reservation("vm", **{OPERATION}, last_step=3)
            with pytest.raises(distjob.StepRefused, match="step 2 is late"):
                jobs.end_reservation("vm", **{OPERATION}, last_step=2)
        """)
        assert jobs.list() == []
