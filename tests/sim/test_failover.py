"""No two leases are valid together when the simulated store loses writes at a fail-over."""

from __future__ import annotations

from collections import Counter

import pytest

from distjob.protocol import keepalive, update, wait
from distjob.testing.engine.errors import InvariantViolation
from distjob.testing.sim.failover import FailoverSimulation

CHUNK = 25
pytestmark = pytest.mark.long


def violates(invariant, *, pauses=True):
    for seed in range(300):
        try:
            FailoverSimulation(seed, pauses=pauses).run()
        except InvariantViolation as broken:
            if broken.invariant == invariant:
                return True
    return False


@pytest.mark.parametrize("part", range(4))
def test_no_two_leases_are_valid_together(part):
    seen = Counter()
    for seed in range(part * CHUNK, (part + 1) * CHUNK):
        seen += FailoverSimulation(seed).run().stats
    for event in ("lost writes", "paused", "due", "survived", "not replicated"):
        assert seen[event] > 0, event


def test_leases_overlap_without_the_pause():
    assert violates("mutual exclusion", pauses=False)


def test_leases_overlap_if_a_surviving_session_does_not_verify_its_jobs(monkeypatch):
    monkeypatch.setattr(keepalive, "verify", lambda *_: iter(()))
    assert violates("mutual exclusion")


def test_an_orphaning_job_is_lost_if_no_replica_confirms_it(monkeypatch):
    monkeypatch.setattr(update, "needs_replicas", lambda *_: False)
    assert violates("owner loss")


def test_a_waiter_is_late_if_it_does_not_claim_its_job_after_the_pause(monkeypatch):
    monkeypatch.setattr(wait, "_claim_at", lambda *_: float("inf"))
    assert violates("liveness")
