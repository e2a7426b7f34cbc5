"""Mutation tests for the checks in support/reserved_steps.py: each rule of a reservation counts."""

from __future__ import annotations

from functools import partial

import pytest

from distjob.testing.memory import MemoryServer, MemoryStore
from support.fixtures.stores import Opener
from support.guards import Guard
from support.mutants import async_jobs, reservations
from support.mutants.mutation import find_violation
from support.reserved_steps import check, generate, generate_rollback, generate_succession

MAX_SEEDS = 600

# The bug, and the part of the invariant that must fail.
CASES = [
    (reservations.repeats_not_recognised, "same ticket"),
    (reservations.exception_ends_the_job, "keeps the VM"),
    (reservations.end_of_the_lease_ends_the_job, "keeps the VM"),
    (async_jobs.orphans_released, "keeps the VM"),  # a crash ends the job
    (reservations.steps_do_not_wait, "one attempt"),
    (reservations.steps_take_the_job_from_its_owner, "one attempt"),
    (reservations.numbers_unchecked, "step order"),
    (reservations.numbers_checked_only_before_the_commit, "step order"),
    (reservations.end_ignores_the_operation, "next job"),
    (reservations.end_ignores_the_last_step, "late end"),
    (reservations.end_written_after_the_job_is_gone, "true reason"),
    (reservations.history_not_read_again_after_the_grant, "stays over"),
    (reservations.early_end_writes_nothing, "stays over"),
    (reservations.operations_remembered_only_with_the_history, "stays over"),
    (reservations.operation_checked_only_before_the_commit, "next job"),
    (reservations.first_end_counts, "true end"),
]
GENERATORS = {
    reservations.operation_checked_only_before_the_commit: generate_succession,
    reservations.first_end_counts: generate_rollback,
}
"""The bugs that need an order of calls which `generate` rarely produces."""
FLEETS = {reservations.operations_remembered_only_with_the_history: "default"}
"""The bugs that clients with the history do not have."""


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("mutant", "invariant"), CASES, ids=[bug.__name__ for bug, _ in CASES])
def test_bug_violates_the_invariant(mutant, invariant, manual_clock, quick_folder):
    def run(seed):
        schedule = GENERATORS.get(mutant, generate)(seed)
        schedule = schedule._replace(fleet=FLEETS.get(mutant, "history"))
        check([Opener(partial(MemoryStore, MemoryServer()))], manual_clock, guard, schedule)

    with Guard(quick_folder / "guard.db") as guard:
        seed, violation = find_violation(mutant, invariant, run, MAX_SEEDS)
    assert f"seed {seed}," in violation.__notes__[0]
