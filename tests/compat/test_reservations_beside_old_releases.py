"""Reservations in a namespace that controllers and workers of earlier releases also use."""

from __future__ import annotations

import pytest

import distjob
from compat.releases import (
    RELEASES,
    WITH_FEATURES,
    WITH_MARKERS,
    WITH_RESERVATIONS,
    create_namespace,
)
from compat.test_workers_beside_old_releases import (  # noqa: F401
    old,
    old_tree,
    settings,
    version,
    with_each,
)

OPERATION = {"operation": "resize-17"}
with_each_release = pytest.mark.parametrize(
    "version",
    [
        # The second tier has the last release that knows nothing of reservations.
        pytest.param(each.version, marks=() if each.version == "0.8.0" else pytest.mark.third_tier)
        for each in WITH_MARKERS
    ],
    indirect=True,
)


@with_each_release
def test_earlier_release_respects_a_reservation_and_preserves_its_step(settings, old):  # noqa: F811
    with distjob.connect(settings) as jobs:
        jobs.reserve("vm", "maintenance", **OPERATION, labels={"memory": "8"})
        jobs.begin_step("vm", **OPERATION, step=2).end()
        old("""
            job = jobs.status("vm").long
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


@with_each_release
def test_end_and_removal_are_known_after_an_earlier_release_has_written(settings, old):  # noqa: F811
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
def ticket(settings, old_tree):  # noqa: F811
    """Turn the history off, finish an operation on "vm", and provide the operation's ticket."""
    del settings["history"]
    create_namespace(old_tree, settings)
    with distjob.connect(settings) as jobs:
        ticket = jobs.reserve("vm", "maintenance", **OPERATION)
        jobs.begin_step("vm", **OPERATION, step=1).end()
        jobs.end_reservation("vm", **OPERATION, last_step=1)
    return ticket


def assert_operation_is_remembered(settings):  # noqa: F811
    with distjob.connect(settings) as jobs:
        with pytest.raises(distjob.StepRefused, match="already finished"):
            jobs.reserve("vm", "maintenance", **OPERATION)
        with pytest.raises(distjob.StepRefused, match="step 1 has begun"):
            jobs.end_reservation("vm", **OPERATION, last_step=0)


@with_each(RELEASES[1:])  # 0.1.0 cannot share a namespace with a later release
@pytest.mark.usefixtures("ticket")
def test_earlier_release_works_beside_an_operation_remembered_by_default(settings, old):  # noqa: F811
    old("""
            assert jobs.list() == []
            jobs.sweep()
            jobs.begin("vm", "modify", wait=0).end()
            jobs.sweep()
    """)
    assert_operation_is_remembered(settings)


@with_each(WITH_FEATURES)
def test_earlier_release_reads_and_extends_a_history_created_by_default(settings, old, ticket):  # noqa: F811
    old(f"""
            history = jobs.history("vm")
            [entry] = history.entries
            assert (entry.ticket, entry.outcome) == ({ticket!r}, "ended")
            # An earlier release assumes that every stored history records all jobs.
            assert history.enabled
            jobs.begin_async("vm", "backup").detach()
            jobs.discard("vm")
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
        ("async backup", "discarded"),
        ("modify", "ended"),
    ]
    assert_operation_is_remembered(settings)


@with_each(WITH_RESERVATIONS)
def test_steps_of_one_operation_alternate_between_two_releases(settings, old):  # noqa: F811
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
