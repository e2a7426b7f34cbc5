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
    (jobs.live_sessions_evicted, "life and death", "calm"),
    (async_jobs.adopted_from_live_owner, "life and death", "calm"),
    (async_jobs.discarded_from_live_owner, "life and death", "calm"),
    (jobs.tokens_repeat, "tokens rise", "calm"),
    (async_jobs.adopted_with_the_old_token, "tokens rise", "calm"),
    (jobs.tokens_restart_after_data_loss, "tokens rise", "wipe"),
    (jobs.guard_accepts_everything, "guard", "sleep"),
    (jobs.deadline_too_late, "guard", "sleep"),
    (jobs.guard_comparison_inverted, "guard", "calm"),
    (jobs.guard_updates_only_own_slots, "guard", "sleep"),
    (jobs.guard_merges_slots, "guard", "calm"),
    (jobs.fence_accepts_former_owner, "guard", "storm"),
    (jobs.slots_ignored, "let in", "calm"),
    (jobs.mask_ignored, "let in", "calm"),
    (jobs.queue_served_newest_first, "let in", "calm"),
    (jobs.queue_limit_off_by_one, "let in", "calm"),
    (async_jobs.masks_of_orphans_ignored, "let in", "calm"),
    (async_jobs.masks_of_orphans_ignored, "let in", "crash"),
    (async_jobs.steps_without_ownership, "steps", "calm"),
    (async_jobs.steps_outlive_their_job, "steps", "calm"),
    (async_jobs.async_jobs_ignore_older_waiters, "let in", "calm"),
    (async_jobs.orphans_released, "owner loss", "crash"),
    (async_jobs.orphans_released, "owner loss", "sleep"),
    (async_jobs.all_jobs_orphaned, "owner loss", "crash"),
    (async_jobs.grants_confirmed_without_owner, "phase kept", "calm"),
    (async_jobs.cleanup_dropped_with_session, "owner loss", "cut"),
    (async_jobs.cancelled_adoptions_end_the_job, "owner loss", "calm"),
    (async_jobs.detach_not_written, "owner loss", "calm"),
    (async_jobs.adopted_without_its_phase, "phase kept", "calm"),
    (async_jobs.adopter_misses_the_phase, "phase kept", "calm"),
    (async_jobs.phases_not_written, "phase kept", "calm"),
    (async_jobs.progress_not_written, "phase kept", "calm"),
    (async_jobs.abort_changes_the_phase, "phase kept", "calm"),
    (async_jobs.aborts_not_notified, "abort heard", "calm"),
    (async_jobs.aborts_not_written, "abort heard", "calm"),
    (async_jobs.second_abort_replaces_first, "abort heard", "calm"),
    (async_jobs.aborts_ignore_the_mask, "abort heard", "calm"),
    (async_jobs.ticket_argument_ignored, "abort heard", "calm"),
    (async_jobs.evicted_holders_not_woken, "force told", "calm"),
    (async_jobs.late_ends_succeed, "force told", "calm"),
    (async_jobs.eviction_notices_not_written, "let in", "calm"),
    (async_jobs.eviction_notices_ignored, "force told", "calm"),
    (async_jobs.eviction_notices_never_removed, "force told", "calm"),
    (async_jobs.never_adopted, "true refusals", "calm"),
    (jobs.refusals_not_probed, "true refusals", "crash"),
    (jobs.waiters_time_out_early, "true refusals", "calm"),
    (jobs.waiters_never_woken, "in time", "calm"),
    (jobs.expired_sessions_never_evicted, "in time", "crash"),
    (jobs.live_sessions_swept, "life and death", "swept"),
    (jobs.cancelled_begins_not_withdrawn, "in time", "calm"),
    (jobs.ends_not_written, "in time", "calm"),
    (async_jobs.hold_limit_not_enforced, "in time", "limits"),
    (jobs.sessions_left_open, "nothing left", "calm"),
    (jobs.idle_records_kept, "nothing left", "calm"),
    (jobs.deadline_before_first_renewal, "no false alarm", "calm"),
    (jobs.losses_reported_twice, "no false alarm", "sleep"),
    (jobs.losses_not_reported, "no false alarm", "sleep"),
    (jobs.records_unreadable, "no surprise", "calm"),
    (jobs.wakeup_computation_raises, "no surprise", "calm"),
    (jobs.signals_never_cleared, "no spinning", "calm"),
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
