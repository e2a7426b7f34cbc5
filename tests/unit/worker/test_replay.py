"""Which error precedes a step, whether the step starts, and which cleanup has failed."""

from __future__ import annotations

from asyncio import CancelledError

import msgspec
import pytest

from distjob import BadRequest, JobFailed
from distjob.worker.failures import Failure
from distjob.worker.replay import Caller, Replay
from distjob.worker.results import MAX_STORED, Results

FULL = Failure.of(JobFailed("full"))
DONE = "null"
"""The stored result of a step that has returned None."""


def resume(phase="", **stored):
    """Return a replay after attempts that have left this phase and these `Results`."""
    replay = Replay(msgspec.Raw(b"{}"), phase)
    replay.stored = Results(**stored)
    return replay


def reach(replay, name, handling=None, *, marked=False):
    replay.reach(name, Caller(handling, is_handler=True, is_marked=marked))


def start(replay, name, handling=None, *, marked=False):
    reach(replay, name, handling, marked=marked)
    replay.start(name)


def fail(replay, name, error, handling=None, *, marked=False):
    """Run a step that raises ``error``, and has no result."""
    start(replay, name, handling, marked=marked)
    replay.note_unfinished(name, error)
    return error


def raised(error, *, context=None, cause=None):
    error.__context__ = context
    if cause is not None:
        error.__cause__ = cause
    return error


# -- the error before a step -------------------------------------------------------------------

STEPS_ERROR, CANCELLED, OTHER, FAILED = OSError(), CancelledError(), ValueError(), JobFailed()
TIMEOUT = raised(TimeoutError(), cause=CANCELLED)


@pytest.mark.parametrize(
    ("of_step", "handling", "deciding"),
    [
        pytest.param(STEPS_ERROR, None, STEPS_ERROR, id="caught"),
        pytest.param(STEPS_ERROR, OTHER, STEPS_ERROR, id="converted"),
        pytest.param(STEPS_ERROR, FAILED, FAILED, id="made a failure"),
        pytest.param(CANCELLED, None, CANCELLED, id="caught cancellation"),
        pytest.param(CANCELLED, TIMEOUT, CANCELLED, id="timeout"),
        pytest.param(CANCELLED, OTHER, OTHER, id="error of another task"),
    ],
)
def test_error_that_decides_on_a_cleanup_after_an_unfinished_step(of_step, handling, deciding):
    fail(replay := resume(), "copy", of_step)
    reach(replay, "delete", handling)
    assert replay.new_error("delete") is deciding


def test_error_of_the_last_attempt_is_decided_only_once():
    error = fail(replay := resume(), "copy", OSError())
    replay.note_final(error)
    reach(replay, "delete", error)
    assert replay.new_error("delete") is None


def test_cleanup_that_has_started_before_is_not_refused():
    reach(replay := resume("delete"), "delete", OSError())
    assert replay.new_error("delete") is None


def test_cleanup_keeps_the_error_after_which_it_first_started():
    replay = resume("delete", cleanups={"delete": FULL}, latest=["delete"])
    start(replay, "delete", OSError())
    assert replay.stored.cleanups == {"delete": FULL}


# -- whether a step starts ---------------------------------------------------------------------


def test_only_the_interrupted_step_starts_in_a_job_without_room():
    replay = resume("copy", ended={"read": "0" * MAX_STORED}, latest=["copy"])
    start(replay, "copy")
    with pytest.raises(BadRequest, match="was not started"):
        start(replay, "report")


def test_marked_cleanup_starts_after_the_latest_step_although_an_earlier_cleanup_is_gone():
    ended = dict.fromkeys(["undo", "copy"], DONE)
    reach(replay := resume("copy", ended=ended, cleanups={"undo": FULL}, latest=["copy"]), "copy")
    start(replay, "delete", marked=True)


def test_error_that_does_not_recur_still_lets_the_other_marked_cleanups_start():
    cleanups = dict.fromkeys(["detach", "enable"], FULL)
    replay = resume("enable", ended={"detach": DONE}, cleanups=cleanups, latest=["enable"])
    reach(replay, "detach", marked=True)
    replay.answer("detach", None)
    start(replay, "added", marked=True)
    with pytest.raises(JobFailed, match="full"):
        start(replay, "work")


def test_work_goes_on_after_the_cleanups_that_a_repaired_one_has_started():
    replay = resume(
        "enable",
        ended={"enable": DONE},
        cleanups={"enable": FULL},
        latest=["enable"],
        after_failed_cleanup=["enable"],
    )
    reach(replay, "enable", marked=True)
    start(replay, "report")


def test_step_starts_after_a_replayed_cleanup():
    replay = resume("own phase", ended={"undo": DONE}, cleanups={"undo": FULL}, latest=["undo"])
    reach(replay, "undo", JobFailed("full"))
    start(replay, "report")


def test_step_starts_after_a_replayed_step_of_another_task():
    replay = resume("own phase", ended={"a": DONE}, possible_cleanups={"a"}, latest=["a"])
    reach(replay, "a")
    start(replay, "b")


def test_missed_step_continues_only_after_the_steps_that_have_started_since():
    stored = {"ended": {"b": DONE}, "latest": ["a", "b"]}
    with pytest.raises(BadRequest, match="has gone on to 'b'"):
        start(resume("b", **stored), "a")
    reach(replay := resume("b", **stored), "b")
    start(replay, "a")


@pytest.mark.parametrize(
    ("latest", "error_of_step", "starts"),
    [
        pytest.param(["copy"], FULL, True, id="fallback"),
        pytest.param(["undo"], FULL, False, id="the job has not gone on"),
        pytest.param(["copy"], DONE, False, id="the error is no step's"),
        pytest.param(["check"], FULL, False, id="no later step is missing"),
    ],
)
def test_new_step_precedes_a_cleanup_only_if_that_was_a_fallback(latest, error_of_step, starts):
    ended = {"check": error_of_step, "undo": DONE}
    replay = resume("own phase", ended=ended, cleanups={"undo": FULL}, latest=latest)
    reach(replay, "check")
    if starts:
        start(replay, "added")
    else:
        with pytest.raises(JobFailed, match="full"):
            start(replay, "added")


@pytest.mark.parametrize("reason", ["", "has seen the abort", "has missed no step"])
def test_new_step_after_an_abort_starts_only_if_it_cannot_have_been_skipped(reason):
    replay = resume("own phase", ended={"copy": DONE}, latest=["copy"], abort_seen=("", 1))
    if reason == "has seen the abort":
        assert replay.shows_abort(is_requested=True)
    elif reason == "has missed no step":
        reach(replay, "copy")
    if reason:
        start(replay, "added")
    else:
        with pytest.raises(BadRequest, match="may have skipped"):
            start(replay, "added")


# -- which cleanup has failed ------------------------------------------------------------------


@pytest.mark.parametrize("link", ["cause", "context"])
def test_failure_of_a_marked_cleanup_is_found_behind_another_error(link):
    start(replay := resume(), "delete", marked=True)
    replay.note_result("delete", FULL)
    with pytest.raises(JobFailed) as caught:
        replay.answer("delete", None)
    assert replay.failed_cleanups(raised(ValueError(), **{link: caught.value})) == ["delete"]


@pytest.mark.parametrize(("error", "broken"), [(OSError, "undo"), (JobFailed, "")])
def test_only_an_unintended_error_breaks_a_rollback(error, broken):
    start(replay := resume(), "undo", first := ValueError(), marked=True)
    assert replay.broken_rollback(raised(error(), context=first)) == broken


def test_error_of_a_step_breaks_no_rollback():
    start(replay := resume(), "undo", first := ValueError(), marked=True)
    error = fail(replay, "report", raised(OSError(), context=first), first)
    assert replay.broken_rollback(error) == ""


@pytest.mark.parametrize("context", [None, ValueError()])
def test_error_after_a_cleanup_that_followed_no_error_breaks_no_rollback(context):
    start(replay := resume(), "thaw", marked=True)
    assert replay.broken_rollback(raised(OSError(), context=context)) == ""


def test_error_after_an_unmarked_cleanup_breaks_its_rollback():
    start(replay := resume(), "undo", first := ValueError())
    assert replay.broken_rollback(raised(OSError(), context=first)) == "undo"


@pytest.mark.parametrize(("answers_abort", "text"), [(False, "OSError: broken"), (True, "")])
def test_aborted_job_reports_only_the_own_error_of_a_step(answers_abort, text):
    replay = resume(aborted={"step"} if answers_abort else set())
    assert replay.error_after_abort(fail(replay, "step", OSError("broken"))) == text
