"""Each invariant of the simulated worlds can fail: break the rule it guards, and it says so.

A watch that sees nothing would be content with everything. Every case here breaks one thing, by
monkeypatch, and must be caught, by the right name, within a few hundred worlds.
"""

from __future__ import annotations

from collections.abc import Callable

import pytest

from distjob.testing.sim.checkers import invariants
from distjob.testing.sim.history import Violated
from distjob.testing.sim.world import run
from support.mutants import async_jobs, jobs

WORLDS = 300
Patch = pytest.MonkeyPatch

CASES: list[tuple[Callable[[Patch], None], str, str]] = [
    (jobs.deadline_too_late, "one holder", "cut"),
    (async_jobs.adopted_by_two, "one holder", "calm"),
    (jobs.stale_commits_applied, "life and death", "calm"),
    (jobs.author_unchecked, "life and death", "sleep"),
    (jobs.the_living_evicted, "life and death", "calm"),
    (async_jobs.adopted_from_the_living, "life and death", "calm"),
    (async_jobs.discarded_from_the_living, "life and death", "calm"),
    (jobs.tokens_stand_still, "tokens rise", "calm"),
    (async_jobs.adopted_with_the_old_token, "tokens rise", "calm"),
    (jobs.tokens_fall_after_a_loss, "tokens rise", "wipe"),
    (jobs.guard_lets_all_in, "guard", "sleep"),
    (jobs.deadline_too_late, "guard", "sleep"),
    (jobs.guard_upside_down, "guard", "calm"),
    (jobs.guard_sees_slots_apart, "guard", "sleep"),
    (jobs.guard_sees_slots_as_one, "guard", "calm"),
    (jobs.left_jobs_are_held, "guard", "storm"),
    (jobs.slots_ignored, "let in", "calm"),
    (jobs.mask_ignored, "let in", "calm"),
    (jobs.newest_first, "let in", "calm"),
    (jobs.one_too_many, "let in", "calm"),
    (async_jobs.masks_of_orphans_ignored, "let in", "calm"),
    (async_jobs.masks_of_orphans_ignored, "let in", "crash"),
    (async_jobs.steps_of_anybody, "steps", "calm"),
    (async_jobs.steps_outlive_their_job, "steps", "calm"),
    (async_jobs.migrations_pass_older_modifications, "let in", "calm"),
    (async_jobs.orphans_released, "owner loss", "crash"),
    (async_jobs.orphans_released, "owner loss", "sleep"),
    (async_jobs.all_jobs_orphaned, "owner loss", "crash"),
    (async_jobs.orphans_of_waiters, "phase kept", "calm"),
    (async_jobs.orphans_forgotten, "owner loss", "cut"),
    (async_jobs.cancelled_adoptions_end_the_job, "owner loss", "calm"),
    (async_jobs.detached_and_kept, "owner loss", "calm"),
    (async_jobs.adopted_without_its_phase, "phase kept", "calm"),
    (async_jobs.adopted_and_not_looked_at, "phase kept", "calm"),
    (async_jobs.phases_not_written, "phase kept", "calm"),
    (async_jobs.progress_not_written, "phase kept", "calm"),
    (async_jobs.phases_set_by_others, "phase kept", "calm"),
    (async_jobs.aborts_not_told, "abort heard", "calm"),
    (async_jobs.aborts_not_written, "abort heard", "calm"),
    (async_jobs.aborts_asked_twice, "abort heard", "calm"),
    (async_jobs.aborts_past_the_mask, "abort heard", "calm"),
    (async_jobs.tickets_not_heeded, "abort heard", "calm"),
    (async_jobs.force_not_told, "force told", "calm"),
    (async_jobs.late_ends_succeed, "force told", "calm"),
    (async_jobs.evictions_not_written, "let in", "calm"),
    (async_jobs.evictions_not_heeded, "force told", "calm"),
    (async_jobs.evictions_never_forgotten, "force told", "calm"),
    (async_jobs.never_adopted, "true refusals", "calm"),
    (jobs.the_dead_believed, "true refusals", "crash"),
    (jobs.impatience, "true refusals", "calm"),
    (jobs.nobody_is_woken, "in time", "calm"),
    (jobs.the_dead_never_evicted, "in time", "crash"),
    (jobs.the_living_swept, "life and death", "swept"),
    (jobs.cancelled_begins_forgotten, "in time", "calm"),
    (jobs.ends_forgotten, "in time", "calm"),
    (async_jobs.held_for_ever, "in time", "limits"),
    (jobs.sessions_left_open, "nothing left", "calm"),
    (jobs.idle_records_kept, "nothing left", "calm"),
    (jobs.lost_at_once, "no false alarm", "calm"),
    (jobs.losses_told_twice, "no false alarm", "sleep"),
    (jobs.losses_not_told, "no false alarm", "sleep"),
    (jobs.records_unreadable, "no surprise", "calm"),
    (jobs.wake_ups_to_the_wrong, "no surprise", "calm"),
    (jobs.flags_never_cleared, "no spinning", "calm"),
]


@pytest.mark.parametrize(
    ("broken", "invariant", "profile"),
    CASES,
    ids=[f"{case[0].__name__}-{case[1].replace(' ', '_')}-{case[2]}" for case in CASES],
)
@pytest.mark.second_tier
def test_it_is_seen(
    monkeypatch: Patch, broken: Callable[[Patch], None], invariant: str, profile: str
) -> None:
    broken(monkeypatch)
    others = set()
    for seed in range(WORLDS):
        try:
            run(seed, profile)
        except Violated as violated:
            if violated.invariant == invariant and f"--seed {seed}" in str(violated):
                return
            others.add(violated.invariant)
    pytest.fail(f"{invariant!r} was not seen in {WORLDS} worlds; seen: {others}")


def test_every_invariant_has_a_case() -> None:
    named = {line.split("  ")[0] for line in _listed()}
    assert named == {invariant for _, invariant, _ in CASES}


def _listed() -> list[str]:
    doc = (invariants.__doc__ or "").splitlines()
    return [line.strip() for line in doc if line.startswith("    ") and "  " in line.strip()]
