"""The rows of the table, the interruptions, and the rule that each recipe must keep."""

from __future__ import annotations

import signal
from contextlib import suppress
from typing import NamedTuple

import distjob
from support.recipes.examples import find

ABORT, TIME_LIMIT, SIGTERM, SIGKILL, FAILURE = INTERRUPTIONS = (
    "abort",
    "time limit",
    "SIGTERM",
    "SIGKILL",
    "failure",
)


class NoRecipe(NamedTuple):
    """The example of ``page`` that contains ``words`` needs no row, for this reason."""

    page: str
    words: str
    reason: str


class Recipe:
    """A row. The test creates an instance for each run, and its constructor prepares the VM."""

    name: str
    sources: tuple[tuple[str, str], ...]
    """The examples that the row runs: the page, and words that only this example has there."""
    platform: str
    """The system on which the test runs the recipe, such as "a real guest" or a stub."""
    interruptions = INTERRUPTIONS
    """A row that omits one gives the reason in a comment."""
    vm: str

    def __init__(self, scene):
        self.scene = scene
        self.texts = [find(*source).text for source in self.sources]

    @classmethod
    def points_for(cls, how, points):
        """Return the points at which ``how`` is tried. A row can omit those that repeat a state."""
        return points

    def start(self, *, time_limit=False):
        """Start the recipe, and return its `Process`. It is also called for the second run."""
        raise NotImplementedError

    def is_whole(self):
        """Return whether the VM is fit for another job: not half changed, and no work goes on."""
        raise NotImplementedError

    def follow_advice(self):
        """Do what the page and the messages tell the operator of a VM that has stayed locked."""
        raise NotImplementedError

    def check_result(self):
        """Check the real result of a run that has reported success."""
        raise NotImplementedError

    def interrupt(self, how, process):
        """Interrupt the recipe, which stands at a point. The call there continues afterwards."""
        if how == ABORT:
            with suppress(distjob.WrongJob):  # the point is outside the async job
                self.scene.jobs.abort(self.vm, reason="test")
        elif how == SIGTERM:
            process.popen.send_signal(signal.SIGTERM)
        elif how == SIGKILL:
            process.kill_all()
        elif how == TIME_LIMIT:
            self.await_time_limit(process)

    def await_time_limit(self, process):
        """Wait until the limit of ``start(time_limit=True)`` has passed."""
        raise NotImplementedError

    def finish(self, process):
        """Wait until nothing more happens without an operator. Return whether the run succeeded."""
        code = process.wait()
        self.scene.expire_sessions_of(process)
        return code == 0

    def is_locked(self):
        lease = self.scene.jobs.try_begin(self.vm, "modify")
        if lease is not None:
            lease.end()
        return lease is None

    def check_that_it_says_so(self, how, process):
        """Check that the locked VM is reported. A killed process can print nothing."""
        assert self.vm in [each.vm for each in self.scene.jobs.orphans()], "no orphan is listed"
        if how != SIGKILL:
            assert "distjob discard" in process.output, "the output does not say what to do"


def run_undisturbed(recipe):
    assert recipe.finish(recipe.start()), "the undisturbed recipe has failed"
    assert recipe.is_whole(), "the recipe has succeeded, but its VM is not whole"
    assert not recipe.is_locked(), "the recipe has succeeded, but its VM is locked"
    recipe.check_result()


def run_interrupted(recipe, how, point):
    """Interrupt the recipe at ``point``, check the rule, recover, and run the recipe again."""
    scene = recipe.scene
    scene.variables["STOP_AT"] = point
    process = recipe.start(time_limit=how == TIME_LIMIT)
    if scene.await_point(process):
        recipe.interrupt(how, process)
    else:
        assert how == TIME_LIMIT, "the point was not reached"  # a slow machine stops earlier
    scene.go_on(fail=how == FAILURE)
    has_succeeded = recipe.finish(process)

    if recipe.is_locked():
        assert not has_succeeded, "the recipe has reported success, but its VM is locked"
        recipe.check_that_it_says_so(how, process)
        recipe.follow_advice()
        assert not recipe.is_locked(), "the VM is still locked after the advice"
        assert recipe.is_whole(), "the advice has not repaired the VM"
    else:
        assert recipe.is_whole(), "the VM is free, but not whole"
    if has_succeeded:
        recipe.check_result()
    run_undisturbed(recipe)
