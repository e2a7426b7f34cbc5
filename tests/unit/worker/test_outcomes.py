"""The outcome of a job that no worker has ended is that of its last owner in the history."""

from __future__ import annotations

import pytest

from distjob.history.rules import HistoryEntry, Outcome
from distjob.rules.jobs import Slot
from distjob.worker.rules import past_outcome


def entry(token, requested, ended, outcome, slot=Slot.ASYNC):
    owner = {"job": "async backup", "api": "", "controller": "ctl", "host": "host", "pid": 1}
    times = {"requested": requested, "ended": ended}
    return HistoryEntry(
        ticket=f"s.{token}", token=token, slots=(slot,), outcome=outcome, **owner, **times
    )


ACCEPTED, FIRST_OWNER = entry(2, 10, None, Outcome.DETACHED), entry(2, 10, 20, Outcome.ADOPTED)


@pytest.mark.parametrize(
    "unrelated",
    [
        pytest.param(entry(1, 20, 21, Outcome.FAILED), id="earlier job by a fast clock"),
        pytest.param(entry(3, 20, 21, Outcome.FAILED, Slot.SYNC), id="sync job"),
        pytest.param(entry(5, 30, 31, Outcome.FAILED), id="next job"),
    ],
)
def test_another_job_is_not_taken_for_an_adoption(unrelated):
    entries = [ACCEPTED, FIRST_OWNER, unrelated]
    assert past_outcome("vm", ACCEPTED, entries) is None
    assert past_outcome("vm", ACCEPTED, [*entries, entry(4, 20, 30, Outcome.ENDED)]).state == "done"


@pytest.mark.parametrize("outcome", [Outcome.EVICTED, Outcome.DISCARDED])
def test_job_that_an_unknown_controller_has_removed_is_not_done(outcome):
    assert past_outcome("vm", entry(2, 10, 20, outcome), []).state == "aborted"
