"""Clients of 0.9.0 and of this release make the calls of one operation in turn.

Each test tries every choice of the release that makes a call. Two results are weaker than in a
fleet of only this release, and the tests state exactly when they occur:

- An operation is forgotten if its VM has no history, and only clients of 0.9.0 without the setting
  have reserved it and have ended or discarded it.
- After a rollback, 0.9.0 counts the earlier end that was interrupted. If 0.9.0 is the first to
  merge the stored batches of the history, it drops the other end, and this release is wrong too.
"""

from __future__ import annotations

import json
import subprocess
import sys
from itertools import cycle, product

import pytest

import distjob
from compat import one_call
from compat.releases import environment_for
from compat.test_workers_beside_old_releases import old_tree  # noqa: F401
from distjob.history.codec import MAX_BATCHES

OLD, NEW = BOTH = ("old", "new")


@pytest.fixture(scope="module")
def version():
    return "0.9.0"


@pytest.fixture(scope="module")
def old_answer(old_tree, version):  # noqa: F811
    """Provide `one_call.answer` in a process of the earlier release."""
    command, pipe = [sys.executable, "-P", one_call.__file__], subprocess.PIPE
    environment = environment_for(old_tree)
    with subprocess.Popen(command, env=environment, stdin=pipe, stdout=pipe, text=True) as process:

        def answer(*arguments):
            print(json.dumps(arguments), file=process.stdin, flush=True)
            return json.loads(process.stdout.readline())

        assert json.loads(process.stdout.readline()) == version
        yield answer


class Fleet:
    """Calls of both releases on one VM. Those in ``with_history`` have the setting."""

    def __init__(self, settings, with_history, old_answer):
        self.settings, self.with_history = settings, with_history
        self._answers = {OLD: old_answer, NEW: one_call.answer}

    def call(self, release, verb, number=0):
        settings = dict(self.settings)
        if release in self.with_history:
            settings["history"] = True
        return self._answers[release](settings, "vm", verb, number)

    def forgets(self, *releases):
        """Return whether the VM has no history after `run_steps`, and other calls of ``releases``.

        A step creates the history only if its client has the setting.
        """
        return NEW not in releases and not self.with_history

    def is_idle(self):
        with distjob.connect(self.settings) as jobs:
            return jobs.status("vm").idle


@pytest.fixture(
    params=[
        pytest.param((), id="default settings"),
        pytest.param(BOTH, id="history"),
        pytest.param((OLD,), id="history in old", marks=pytest.mark.third_tier),
        pytest.param((NEW,), id="history in new", marks=pytest.mark.third_tier),
    ]
)
def fleet(request, quick_folder, old_answer):
    return Fleet({"sqlite": {"path": str(quick_folder / "jobs.db")}}, request.param, old_answer)


def other_than(release):
    return NEW if release == OLD else OLD


def each_release_as(*roles):
    """Repeat a test for each choice of a release for each role."""
    return pytest.mark.parametrize(roles, list(product(BOTH, repeat=len(roles))))


def run_steps(fleet, reserver):
    """Reserve the VM, and run the steps 1 to 3 on the two releases in turn."""
    assert fleet.call(reserver, "reserve") == "ok"
    for number, release in zip((1, 2, 3), cycle((other_than(reserver), reserver))):
        assert fleet.call(release, "step", number) == "ok"


@each_release_as("reserver", "ender")
def test_each_release_repeats_the_calls_of_the_other_and_refuses_late_ones(fleet, reserver, ender):
    assert fleet.call(reserver, "reserve") == "ok"
    for number, release in zip((1, 2, 3), cycle((reserver, other_than(reserver)))):
        other = other_than(release)
        assert fleet.call(release, "step", number) == "ok"
        assert fleet.call(other, "step", number - 1) == "late"
        assert fleet.call(other, "end", number - 1) == "late"
        assert fleet.call(other, "reserve") == "ok"
        assert fleet.call(other, "step", number) == "ok"
        assert not fleet.is_idle()
    assert fleet.call(ender, "end", 3) == "ok"
    assert fleet.is_idle()
    # The repeat of reserve by this release has created the entry.
    assert fleet.call(other_than(ender), "reserve") == "finished"


@each_release_as("reserver", "ender", "late")
def test_late_calls_after_the_end(fleet, reserver, ender, late):
    run_steps(fleet, reserver)
    assert fleet.call(ender, "end", 3) == "ok"
    is_forgotten = fleet.forgets(reserver, ender)

    assert fleet.call(late, "step", 3) == ("unknown" if is_forgotten else "finished")
    assert fleet.call(late, "reserve") == ("ok" if is_forgotten else "finished")
    assert fleet.is_idle() is not is_forgotten
    # The late reserve of a forgotten operation lets it run a second time.
    assert fleet.call(late, "step", 1) == ("ok" if is_forgotten else "finished")


@each_release_as("reserver", "ender", "late")
def test_late_ends_after_the_end(fleet, reserver, ender, late):
    run_steps(fleet, reserver)
    assert fleet.call(ender, "end", 3) == "ok"

    assert fleet.call(late, "end", 2) == ("ok" if fleet.forgets(reserver, ender) else "late")
    assert fleet.call(late, "end", 3) == "ok"
    assert fleet.is_idle()
    # A late end by this release records an operation that was forgotten.
    is_forgotten = fleet.forgets(reserver, ender, late)
    assert fleet.call(NEW, "reserve") == ("ok" if is_forgotten else "finished")


@each_release_as("reserver", "operator", "late")
def test_late_step_and_reserve_after_a_discard(fleet, reserver, operator, late):
    run_steps(fleet, reserver)
    assert fleet.call(operator, "discard") == "ok"
    is_forgotten = fleet.forgets(reserver, operator)

    assert fleet.call(late, "step", 4) == ("unknown" if is_forgotten else "removed")
    assert fleet.call(late, "reserve") == ("ok" if is_forgotten else "removed")
    assert fleet.is_idle() is not is_forgotten


@each_release_as("reserver", "operator", "late")
def test_late_end_after_a_discard(fleet, reserver, operator, late):
    run_steps(fleet, reserver)
    assert fleet.call(operator, "discard") == "ok"

    assert fleet.call(late, "end", 3) == ("ok" if fleet.forgets(reserver, operator) else "removed")
    assert fleet.is_idle()


@each_release_as("ender", "late")
def test_reserve_that_arrives_after_its_end(fleet, ender, late):
    assert fleet.call(ender, "end", 0) == "ok"
    is_forgotten = ender == OLD and OLD not in fleet.with_history

    assert fleet.call(late, "reserve") == ("ok" if is_forgotten else "finished")
    assert fleet.is_idle() is not is_forgotten


def roll_back_after_an_interrupted_end(fleet, interrupted, ender):
    run_steps(fleet, NEW)
    assert fleet.call(interrupted, "interrupted end", 3) == "interrupted"
    assert fleet.call(ender, "step", 4) == "ok"
    assert fleet.call(interrupted, "end", 3) == "late"
    assert fleet.call(ender, "end", 4) == "ok"


@each_release_as("interrupted", "ender", "late")
def test_repeat_of_an_interrupted_end_after_a_rollback(fleet, interrupted, ender, late):
    roll_back_after_an_interrupted_end(fleet, interrupted, ender)

    # Both ends are stored, and the reader chooses between them.
    assert fleet.call(late, "end", 3) == ("ok" if late == OLD else "late")
    assert fleet.call(late, "reserve") == "finished"
    assert fleet.is_idle()


@pytest.mark.parametrize("fleet", [BOTH], ids=["history"], indirect=True)
@each_release_as("writer", "late")
def test_release_that_merges_the_history_chooses_the_end_for_both(fleet, writer, late):
    roll_back_after_an_interrupted_end(fleet, NEW, NEW)
    for _ in range(MAX_BATCHES):
        assert fleet.call(writer, "modify") == "ok"

    assert fleet.call(late, "end", 3) == ("ok" if writer == OLD else "late")


@pytest.mark.parametrize("late", BOTH)
def test_0_9_0_remembers_an_operation_on_a_vm_that_has_a_history(fleet, late):
    with distjob.connect(fleet.settings) as jobs:
        jobs.reserve("vm", "maintenance", operation="an earlier one")
        jobs.end_reservation("vm", operation="an earlier one", last_step=0)
    run_steps(fleet, OLD)
    assert fleet.call(OLD, "end", 3) == "ok"

    assert fleet.call(late, "reserve") == "finished"
