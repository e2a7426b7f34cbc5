"""Judge a job by the runs that its handler has in plain Python.

A job may free its VM only if its steps and its result are those of one such run, and no cleanup has
made that run fail. For a maintenance job, that run must also be whole, rolled back, or ended by the
handler's own `JobFailed`. Only a marked step rolls back, and an unmarked one may fail if every step
has refused. A step may repeat until it ends.
"""

from __future__ import annotations

import itertools
import math
import re
import sys
from contextlib import nullcontext

from distjob import JobFailed
from distjob.backend.runtime import run_sync
from support.generated.handlers import run_block


class PlainRun:
    """One run in which each step ends as it last did in ``job``."""

    timeout = nullcontext

    def __init__(self, job, checks_before_abort):
        self._job, self.checks_left = job, checks_before_abort
        self.steps, self.failed_cleanups, self.is_done = [], [], True
        self.lacks_rollback, self._delegating = False, set()
        self._calls = []
        """Each step, with the error that it has raised, and the error that was being handled."""
        try:
            run_sync(run_block(job.statements, self))
        except (JobFailed, OSError) as error:
            self.is_done = False
            self._note_causes(error)
            is_own_failure = isinstance(error, JobFailed) and str(error) not in self._delegating
            if job.kind == "maintenance" and not is_own_failure:
                self.lacks_rollback = self._lacks_rollback(error)

    def _note_causes(self, error):
        raised = [each for _, each, _ in self._calls]
        has_only_refusals = all(each is JobFailed for each in raised) and not self._has_added_work
        unmarked = {one.name for one, _, _ in self._calls if not one.is_marked}
        while error is not None:
            is_second_choice = has_only_refusals and str(error) in unmarked
            if str(error).startswith("cleanup") and not is_second_choice:
                self.failed_cleanups.append(str(error))
            error = error.__context__

    @property
    def _has_added_work(self):
        return self._job.errors.get("new", JobFailed) is None

    def _lacks_rollback(self, error):
        later = [one for one, _, handling in self._calls if handling is error]
        has_work = self._has_added_work or any(
            raised in (None, TimeoutError) and one not in later for one, raised, _ in self._calls
        )
        return has_work and not any(one.is_marked for one in later)

    def finds_effect_of(self, _step, **_):
        return False

    async def is_aborted(self, _waits):
        self.checks_left -= 1
        return self.checks_left < 0

    async def step(self, one):
        error = self._job.errors.get(one.name)
        was_aborted = error is JobFailed and one.behaviour == "delegates"
        if error is InterruptedError or (was_aborted and one.is_cleanup):
            self.steps.append("a step that has not finished")
        self.steps.append(one.name)
        self._calls.append((one, error, sys.exception()))
        if was_aborted:
            self._delegating.add(one.name)
        if error is not None:
            raise error(one.name)


def plain_runs(job):
    """Yield a run for each check at which the abort request can first be seen."""
    for checks in itertools.count() if job.is_aborted else [math.inf]:
        yield (run := PlainRun(job, checks))
        if run.checks_left >= 0:
            return


def steps_of(job):
    """Return the steps in the order of their first calls, and each harmful repetition."""
    steps = []
    for name in (each for each in job.started if each != "new"):
        # A skipped step may run again after the next step has raised JobFailed without an effect.
        follows_refusal = steps[-2:-1] == [name] and job.errors[steps[-1]] is JobFailed
        if not (steps[-1:] == [name] or (job.has_skipped_work and follows_refusal)):
            steps.append(name)
    return steps


def matching_runs(job):
    steps = steps_of(job)
    if job.is_repaired:  # a cleanup that is retried can run after a later one
        return [run for run in plain_runs(job) if set(run.steps) == set(steps)]
    return [run for run in plain_runs(job) if run.steps == steps]


def judge(job, outcome):
    """Return "ended", or why the job was given up. Raises AssertionError for a violation."""
    runs = matching_runs(job)
    if outcome.state != "given up":
        if outcome.state != "done" and set(job.started) <= {"new"}:
            return "ended"  # before any work
        runs = [run for run in runs if run.is_done == (outcome.state == "done")]
        assert runs, "half-done work has freed its VM"
        assert not all(run.failed_cleanups for run in runs), "a failed cleanup has freed its VM"
        assert not all(run.lacks_rollback for run in runs), "no rollback, but a free VM"
        return "ended"
    if job.was_killed_last:
        return "killed"
    if job.has_skipped_work:
        return "early return"
    if job.added and re.search("its (step|cleanup)", outcome.reason):
        return "failed check" if job.added[0].behaviour == "fails" else "needless"
    if "was not rolled back" in outcome.reason:
        assert any(run.lacks_rollback for run in runs), "the job is given up without a cause"
        return "aborted delegation" if "jobs are not done" in outcome.reason else "no rollback"
    assert any(run.failed_cleanups for run in runs), "the job is given up without a cause"
    assert "the cleanup" in outcome.reason
    return "failed cleanup"
