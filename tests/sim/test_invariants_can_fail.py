"""Mutation tests for the simulation's invariants.

A checker that detected nothing would pass every run. Each case therefore injects one bug with
monkeypatch, and the expected invariant must fail within a few hundred seeds.
"""

from __future__ import annotations

from collections.abc import Callable

import pytest

from distjob.testing.engine.errors import InvariantViolation
from distjob.testing.sim.checkers import invariants
from distjob.testing.sim.world import run
from support.mutants import async_jobs, jobs

MAX_SEEDS = 300
Patch = pytest.MonkeyPatch

# The bug, the invariant that must fail, and the profile (the mix of faults) of the runs.
CASES: list[tuple[Callable[[Patch], None], str, str]] = [
    (jobs.deadline_too_late, "mutual exclusion", "cut"),
    (async_jobs.adopted_by_two, "mutual exclusion", "calm"),
    (jobs.stale_commits_applied, "session expiry", "calm"),
    (jobs.author_unchecked, "session expiry", "sleep"),
    (jobs.live_sessions_evicted, "session expiry", "calm"),
    (async_jobs.adopted_from_live_owner, "session expiry", "calm"),
    (async_jobs.discarded_from_live_owner, "session expiry", "calm"),
    (jobs.tokens_repeat, "token order", "calm"),
    (async_jobs.adopted_with_the_old_token, "token order", "calm"),
    (jobs.tokens_restart_after_data_loss, "token order", "wipe"),
    (jobs.guard_accepts_everything, "fencing", "sleep"),
    (jobs.deadline_too_late, "fencing", "sleep"),
    (jobs.guard_comparison_inverted, "fencing", "calm"),
    (jobs.guard_updates_only_own_slots, "fencing", "sleep"),
    (jobs.guard_merges_slots, "fencing", "calm"),
    (jobs.fence_accepts_former_owner, "fencing", "sleep"),
    (jobs.slots_ignored, "grant order", "calm"),
    (jobs.mask_ignored, "grant order", "calm"),
    (jobs.queue_served_newest_first, "grant order", "calm"),
    (jobs.queue_limit_off_by_one, "grant order", "calm"),
    (async_jobs.masks_of_orphans_ignored, "grant order", "calm"),
    (async_jobs.masks_of_orphans_ignored, "grant order", "crash"),
    (async_jobs.steps_without_ownership, "nested jobs", "calm"),
    (async_jobs.steps_outlive_their_job, "nested jobs", "calm"),
    (async_jobs.async_jobs_ignore_older_waiters, "grant order", "calm"),
    (async_jobs.orphans_released, "owner loss", "crash"),
    (async_jobs.orphans_released, "owner loss", "sleep"),
    (async_jobs.all_jobs_orphaned, "owner loss", "crash"),
    (async_jobs.grants_confirmed_without_owner, "async job state", "calm"),
    (async_jobs.cleanup_dropped_with_session, "owner loss", "cut"),
    (async_jobs.cancelled_adoptions_end_the_job, "owner loss", "calm"),
    (async_jobs.detach_not_written, "owner loss", "calm"),
    (async_jobs.adopted_without_its_phase, "async job state", "calm"),
    (async_jobs.adopter_misses_the_phase, "async job state", "calm"),
    (async_jobs.phases_not_written, "async job state", "calm"),
    (async_jobs.progress_not_written, "async job state", "calm"),
    (async_jobs.abort_changes_the_phase, "async job state", "calm"),
    (async_jobs.aborts_not_notified, "abort delivery", "calm"),
    (async_jobs.aborts_not_written, "abort delivery", "calm"),
    (async_jobs.second_abort_replaces_first, "abort delivery", "calm"),
    (async_jobs.aborts_ignore_the_mask, "abort delivery", "calm"),
    (async_jobs.ticket_argument_ignored, "abort delivery", "calm"),
    (async_jobs.evicted_holders_not_woken, "eviction notice", "calm"),
    (async_jobs.late_ends_succeed, "eviction notice", "calm"),
    (async_jobs.eviction_notices_not_written, "grant order", "calm"),
    (async_jobs.eviction_notices_ignored, "eviction notice", "calm"),
    (async_jobs.eviction_notices_never_removed, "eviction notice", "calm"),
    (async_jobs.never_adopted, "valid refusals", "calm"),
    (jobs.refusals_not_probed, "valid refusals", "crash"),
    (jobs.waiters_time_out_early, "valid refusals", "calm"),
    (jobs.waiters_never_woken, "liveness", "calm"),
    (jobs.expired_sessions_never_evicted, "liveness", "crash"),
    (jobs.live_sessions_swept, "session expiry", "swept"),
    (jobs.cancelled_begins_not_withdrawn, "liveness", "calm"),
    (jobs.ends_not_written, "liveness", "calm"),
    (async_jobs.hold_limit_not_enforced, "liveness", "limits"),
    (jobs.sessions_left_open, "no leaks", "calm"),
    (jobs.idle_records_kept, "no leaks", "calm"),
    (jobs.deadline_before_first_renewal, "failure reporting", "calm"),
    (jobs.losses_reported_twice, "failure reporting", "sleep"),
    (jobs.losses_not_reported, "failure reporting", "sleep"),
    (jobs.records_unreadable, "no unexpected error", "calm"),
    (jobs.wakeup_computation_raises, "no unexpected error", "calm"),
    (jobs.signals_never_cleared, "termination", "calm"),
]


@pytest.mark.parametrize(
    ("mutant", "invariant", "profile"),
    CASES,
    ids=[f"{case[0].__name__}-{case[1].replace(' ', '_')}-{case[2]}" for case in CASES],
)
@pytest.mark.second_tier
def test_mutant_violates_the_expected_invariant(
    monkeypatch: Patch, mutant: Callable[[Patch], None], invariant: str, profile: str
) -> None:
    mutant(monkeypatch)
    others = set()
    for seed in range(MAX_SEEDS):
        try:
            run(seed, profile)
        except InvariantViolation as violation:
            # The message must also say how to replay the run.
            if violation.invariant == invariant and f"--seed {seed}" in str(violation):
                return
            others.add(violation.invariant)
    pytest.fail(f"{invariant!r} was not violated in {MAX_SEEDS} runs; other violations: {others}")


def test_every_invariant_has_a_case() -> None:
    documented = {line.split("  ")[0] for line in _documented_invariants()}
    tested_elsewhere = {"lease removal"}  # in test_invalid_leases.py
    assert documented == {invariant for _, invariant, _ in CASES} | tested_elsewhere


def _documented_invariants() -> list[str]:
    """Return the lines of the table of invariants in the checker module's docstring."""
    doc = (invariants.__doc__ or "").splitlines()
    return [line.strip() for line in doc if line.startswith("    ") and "  " in line.strip()]
