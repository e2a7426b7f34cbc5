"""Reservations in a namespace that controllers and workers of earlier releases also use."""

from __future__ import annotations

import pytest

import distjob
from compat.releases import WITH_MARKERS
from compat.test_workers_beside_old_releases import old, old_tree, settings, version  # noqa: F401

OPERATION = {"operation": "resize-17"}
*EARLIER, LATEST = (release.version for release in WITH_MARKERS)
pytestmark = pytest.mark.parametrize(
    "version",
    [*(pytest.param(each, marks=pytest.mark.third_tier) for each in EARLIER), LATEST],
    indirect=True,
)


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
