"""Tests that leases never overlap when the simulated store loses writes in a failover.

After a failover, the store pauses grants until the old leases have expired. All tests but the first
disable one safeguard, and expect an invariant to fail.
"""

from __future__ import annotations

from collections import Counter

import pytest

from distjob.protocol import keepalive, update, wait
from distjob.testing import memory
from distjob.testing.engine.errors import InvariantViolation
from distjob.testing.sim.failover import FIRST_KEEPING_SEED, FailoverSimulation

SEEDS_PER_PART = 25
pytestmark = pytest.mark.long


def violates(invariant, *, pauses=True):
    """Return whether any of 300 seeded runs violates the named invariant."""
    for seed in range(300):
        try:
            FailoverSimulation(seed, pauses=pauses).run()
        except InvariantViolation as violation:
            if violation.invariant == invariant:
                return True
    return False


@pytest.mark.parametrize("part", range(4))
def test_no_two_leases_are_valid_together(part):
    """`run` raises if an invariant fails. The counts show that the critical cases occur."""
    event_counts = Counter()
    for seed in range(part * SEEDS_PER_PART, (part + 1) * SEEDS_PER_PART):
        event_counts += FailoverSimulation(seed).run().stats
    # "due": a waiter was ready for its grant. "survived": a lease stayed valid through a failover.
    for event in ("lost writes", "paused", "due", "survived", "not replicated"):
        assert event_counts[event] > 0, event


def test_no_two_leases_are_valid_together_if_ends_keep_joins(monkeypatch):
    kept, entries_kept = [], memory.entries_kept

    def recorded(*args):
        kept.append(entries_kept(*args))
        return kept[-1]

    monkeypatch.setattr(memory, "entries_kept", recorded)
    for seed in range(FIRST_KEEPING_SEED, FIRST_KEEPING_SEED + 2 * SEEDS_PER_PART):
        FailoverSimulation(seed).run()
    assert any(kept)


def test_leases_overlap_without_the_pause():
    assert violates("mutual exclusion", pauses=False)


def test_leases_overlap_if_a_surviving_session_does_not_verify_its_jobs(monkeypatch):
    monkeypatch.setattr(keepalive, "verify", lambda *_: iter(()))
    assert violates("mutual exclusion")


def test_an_orphaning_job_is_lost_if_no_replica_confirms_it(monkeypatch):
    """Such a job outlives its owner's session, so no pause can make up for its loss."""
    monkeypatch.setattr(update, "needs_replicas", lambda *_: False)
    assert violates("owner loss")


def test_a_waiter_is_late_if_it_does_not_claim_its_job_after_the_pause(monkeypatch):
    monkeypatch.setattr(wait, "_claim_at", lambda *_: float("inf"))
    assert violates("liveness")
