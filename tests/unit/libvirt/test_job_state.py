"""Check each transition of `JobState` in each state that can be reached."""

from __future__ import annotations

from copy import copy
from dataclasses import astuple
from importlib import import_module

import pytest

from support.servers import require_libvirt


@pytest.fixture(scope="module")
def steps():
    """Return all triples of a state, the name of a transition, and the next state."""
    require_libvirt()
    module = import_module("distjob.libvirt._long.job_state")
    arguments = {
        "enter_block": [{"survives_stop": value} for value in (False, True)],
        "take_over": [{"survives_stop": value} for value in (False, True)],
        "call_succeeded": [{"is_backup": value} for value in (False, True)],
        "observe": [{"is_running": value} for value in (False, True)],
        "expect": [{"background": value} for value in module.Background],
    }
    events = [
        (name, given)
        for name, method in vars(module.JobState).items()
        if callable(method) and not name.startswith("_")
        for given in arguments.get(name, [{}])
    ]
    steps, seen, pending = [], set(), [module.JobState()]
    while pending:
        if astuple(old := pending.pop()) not in seen:
            seen.add(astuple(old))
            for name, given in events:
                getattr(new := copy(old), name)(**given)
                steps.append((old, name, new))
                pending.append(new)
    assert len(seen) == (1 + 4 * 3) * 3 * 4 * 2  # a single call never survives a stop
    return steps


@pytest.mark.parametrize(
    ("question", "set_by", "cleared_by"),
    [
        ("in_block", "enter_block take_over", ""),
        ("taken_over", "take_over", ""),
        ("resuming", "take_over", "begin_call"),
        ("survives_stop", "enter_block take_over", ""),
        ("repeating", "lack_evidence", "begin_call"),
        ("leaving", "leave", ""),
        ("stopping", "abort abort_one_call", "one_call_aborted"),
        ("in_background", "call_succeeded expect observe", "call_succeeded expect observe"),
        ("checks_backup", "call_succeeded expect", "call_succeeded expect ignore_result"),
        ("outcome_unknown", "doubt", "settle call_succeeded"),
    ],
)
def test_each_answer_changes_only_with_its_transitions(steps, question, set_by, cleared_by):
    changes = {True: set(), False: set()}
    for old, name, new in steps:
        if getattr(old, question) != getattr(new, question):
            changes[getattr(new, question)].add(name)
    assert changes == {True: set(set_by.split()), False: set(cleared_by.split())}


def test_abort_request_is_never_forgotten(steps):
    aborted = {astuple(new) for _, name, new in steps if name == "abort"}
    for old, _, new in steps:
        assert astuple(old) not in aborted or (new.stopping and astuple(new) in aborted)


def test_work_is_left_only_if_its_job_is_detached_and_no_abort_is_pending(steps):
    for old, name, new in steps:
        if name == "leave" and not old.leaving:
            assert new.leaving == (old.survives_stop and not old.stopping)


def test_end_of_one_kind_of_work_does_not_hide_the_other(steps):
    for old, name, new in steps:
        if (name == "settle" and old.in_background) or (name == "observe" and old.outcome_unknown):
            assert new.may_be_working
