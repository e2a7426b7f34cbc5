"""When a worker ends a job, as tables of the pure rules."""

from __future__ import annotations

import pytest

from distjob import Acceptance, JobCancelled, JobFailed
from distjob.worker.rules import Ending, answer_of, next_step

FAILED = JobFailed("no space")
FAILED_IN_STOP = JobFailed("no space")
FAILED_IN_STOP.__context__ = JobCancelled("the worker stops")


@pytest.mark.parametrize(
    ("attempts", "aborting", "in_progress", "decision"),
    [
        (2, False, False, "run"),
        (2, True, False, "abort"),
        (2, True, True, "run"),
        (1, False, False, "fail"),
        (1, False, True, "give up"),
        (1, True, True, "give up"),
    ],
)
def test_job_ends_only_if_no_work_is_in_progress(attempts, aborting, in_progress, decision):
    accepted = Acceptance("ticket", attempts=1, error="OSError: no space")
    assert next_step(accepted, attempts, aborting=aborting, in_progress=in_progress) == decision


ENDINGS = {
    "return": (Ending(), "done"),
    "lost lease": (Ending(lease="lost"), None),
    "detached job": (Ending(lease="detached"), None),
    "open libvirt call": (Ending(has_call=True), None),
    "interrupted wait for permits": (Ending(deferred_for=("pool",)), None),
    "refused step": (Ending(has_refused_step=True), None),
    "failure": (Ending(error=FAILED), "fail"),
    "failure beside a stop": (Ending(error=FAILED, is_stopping=True), "fail"),
    "failure through a stop": (Ending(error=FAILED_IN_STOP, is_stopping=True), None),
    "failure through the handler's own cancellation": (Ending(error=FAILED_IN_STOP), "fail"),
    "failure after an abort": (Ending(error=FAILED, aborting=True), "abort"),
    "other error after an abort": (Ending(error=OSError(), aborting=True), None),
}


@pytest.mark.parametrize("case", ENDINGS)
def test_answer_of_a_handler_counts_only_if_nothing_has_interrupted_its_work(case):
    ending, answer = ENDINGS[case]
    assert answer_of(ending) == answer
