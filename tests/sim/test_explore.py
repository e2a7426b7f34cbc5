"""Every schedule of the explorer's scripts with one deviation; and planted mistakes, all found."""

from __future__ import annotations

import sys
from collections.abc import Callable

import pytest

from distjob.protocol import begin, housekeeping, update, wait
from distjob.protocol.state import ClientState, Session
from distjob.protocol.state.locks import LockToken, VMLocks
from distjob.rules.record import JobRecord
from distjob.testing.engine.errors import Cancelled
from distjob.testing.explore.deviations import format_plan, parse_plan
from distjob.testing.explore.schedule import Schedule
from distjob.testing.explore.scripts import BY_NAME, SCRIPTS
from distjob.testing.explore.search import Explorer
from support.mutants.jobs import (
    deadline_too_late,
    mask_ignored,
    stale_commits_applied,
    tokens_repeat,
)

Patch = pytest.MonkeyPatch
LEAST = {"handover": 250, "long": 330, "impatient": 280, "heir": 240}


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[pytest.mark.second_tier] * (name != "handover"))
        for name in BY_NAME
    ],
)
def test_every_schedule_with_one_deviation_keeps_what_must_hold(name: str) -> None:
    explorer = Explorer(BY_NAME[name], 1)
    explorer.explore()
    assert not explorer.violations, explorer.violations[:1]
    assert explorer.runs >= LEAST.get(name, 80)
    assert explorer.pruned > 0


def test_four_scripts_are_the_main_ones() -> None:
    assert sum(script.main for script in SCRIPTS) == 4


def test_a_plan_is_one_schedule() -> None:
    def told(plan: str) -> list[str]:
        lines: list[str] = []
        Schedule(BY_NAME["handover"], parse_plan(plan), trace=lines.append).run()
        return lines

    assert told("9 crash a") == told("9 crash a") != told("")
    assert format_plan(parse_plan("9 crash a; 17 first 2; 20 cancel b.w1")) == (
        "9 crash a; 17 first 2; 20 cancel b.w1"
    )


def test_error_after_timers_delay_a_renewal_past_the_deadline_is_no_violation() -> None:
    lines: list[str] = []
    Schedule(BY_NAME["discard"], parse_plan("15 early; 18 early"), trace=lines.append).run()
    assert any("Gone(" in line for line in lines)


def test_nothing_is_missed_by_not_going_on_from_known_states(monkeypatch: Patch) -> None:
    """Without that skipping the same is found, in more steps."""
    doubt_is_not_settled(monkeypatch)
    skipping = Explorer(BY_NAME["collision"], 1)
    skipping.explore()
    count = iter(range(10**9))
    monkeypatch.setattr(Schedule, "fingerprint", lambda self: next(count))
    whole = Explorer(BY_NAME["collision"], 1)
    whole.explore()
    assert whole.pruned == 0 < skipping.pruned
    assert skipping.violations
    assert {found.invariant for found in skipping.violations} == {
        one.invariant for one in whole.violations
    }


# -- planted mistakes ---------------------------------------------------------------------------


def newest_first(patch: Patch) -> None:
    honest = JobRecord.promote

    def promote(self: JobRecord, wall: float) -> JobRecord:
        turned = JobRecord(self.sync, self.agent, self.async_, self.queue[::-1])
        done = honest(turned, wall)
        return JobRecord(done.sync, done.agent, done.async_, done.queue[::-1])

    patch.setattr(JobRecord, "promote", promote)


def nobody_is_woken(patch: Patch) -> None:
    patch.setattr(update, "woken", lambda old, new, author: frozenset())


def deaths_are_not_watched(patch: Patch) -> None:
    """Nor looked for after a silence."""

    def nobody(state, record):
        yield from ()
        return frozenset()

    patch.setattr(wait, "watched", lambda record, ticket_id: frozenset())
    patch.setattr(wait, "find_expired", nobody)


def doubt_is_not_settled(patch: Patch) -> None:
    patch.setattr(Session, "mark_in_doubt", lambda self, vm: None)


def a_cancelled_begin_stays(patch: Patch) -> None:
    def abandon(self):
        yield from ()

    patch.setattr(begin._Attempt, "abandon", abandon)
    patch.setattr(ClientState, "reconcile", lambda self, vm, record: None)


def leftovers_are_forgotten(patch: Patch) -> None:
    def tidy(state: ClientState, session: Session):
        state.cleanup.pending.clear()
        yield from ()

    patch.setattr(housekeeping, "_remove_abandoned", tidy)


def a_turn_is_kept(patch: Patch) -> None:
    """Whoever is cancelled while it changes a VM keeps its turn."""
    honest, kept = VMLocks.release, []

    def leave(self: VMLocks, vm: str, mine: LockToken) -> None:
        if isinstance(sys.exc_info()[1], Cancelled):
            kept.append(mine)
        else:
            honest(self, vm, mine)

    patch.setattr(VMLocks, "release", leave)


def a_lost_session_goes_on(patch: Patch) -> None:
    patch.setattr(Session, "is_valid", lambda self, now: True)


MISTAKES: list[tuple[Callable[[Patch], None], str, str]] = [
    (deadline_too_late, "handover", "mutual exclusion"),
    (stale_commits_applied, "collision", "session expiry"),
    (mask_ignored, "long", "masks"),
    (newest_first, "handover", "grant order"),
    (tokens_repeat, "handover", "token order"),
    (nobody_is_woken, "handover", "no lost wakeups"),
    (deaths_are_not_watched, "told", "no lost wakeups"),
    (doubt_is_not_settled, "handover", "no abandoned tickets"),
    (a_cancelled_begin_stays, "handover", "no abandoned tickets"),
    (leftovers_are_forgotten, "handover", "no abandoned tickets"),
    (a_turn_is_kept, "threads", "no abandoned tickets"),
    (a_lost_session_goes_on, "handover", "mutual exclusion"),
]


@pytest.mark.parametrize(("mistake", "script", "invariant"), MISTAKES)
@pytest.mark.second_tier
def test_a_planted_mistake_is_found(mistake, script, invariant, monkeypatch: Patch) -> None:
    mistake(monkeypatch)
    explorer = Explorer(BY_NAME[script], 1)
    explorer.explore()
    assert invariant in {found.invariant for found in explorer.violations}
