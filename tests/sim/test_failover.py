"""Tests that leases never overlap when the simulated store loses writes in a failover.

After a failover, the store pauses grants until the old leases have expired. All tests but the first
disable one safeguard, and expect an invariant to fail.
"""

from __future__ import annotations

from collections import Counter

import pytest

from distjob.protocol.recovery import verify
from distjob.rules.record import JobRecord
from support.failover_simulation import FailoverSimulation
from support.mutants.mutation import find_violation

SEEDS_PER_PART = 32
MAX_SEEDS = 2000
pytestmark = pytest.mark.timeout(900)


def assert_violates(invariant, mutant=lambda patch: None, *, pauses=True):
    find_violation(
        mutant, invariant, lambda seed: FailoverSimulation(seed, pauses=pauses).run(), MAX_SEEDS
    )


@pytest.mark.parametrize("part", range(4))
def test_no_two_leases_are_valid_together(part):
    """`run` raises if an invariant fails. The counts show that the critical cases occur."""
    event_counts = Counter()
    for seed in range(part * SEEDS_PER_PART, (part + 1) * SEEDS_PER_PART):
        event_counts += FailoverSimulation(seed).run().stats
    # "due": a waiter was ready for its grant. "survived": a lease stayed valid through a failover.
    for event in ("lost writes", "paused", "due", "survived", "not replicated"):
        assert event_counts[event] > 0, event
    assert event_counts["appended"] >= 200


@pytest.mark.third_tier
def test_leases_overlap_without_the_pause():
    assert_violates("mutual exclusion", pauses=False)


@pytest.mark.third_tier
def test_leases_overlap_if_a_surviving_session_does_not_verify_its_jobs():
    assert_violates("mutual exclusion", lambda patch: patch.replace(verify, lambda *_: iter(())))


@pytest.mark.third_tier
def test_an_orphaning_job_is_lost_if_no_replica_confirms_it():
    """Such a job outlives its owner's session, so no pause can make up for its loss."""
    assert_violates(
        "owner loss", lambda patch: patch.setattr(JobRecord, "to_replicate", lambda *_: None)
    )


@pytest.mark.third_tier
def test_a_waiter_is_late_if_it_does_not_claim_its_job_after_the_pause():
    assert_violates("liveness", lambda patch: patch.setattr(JobRecord, "due", lambda _: ()))
