"""The simulation exercises ends that keep unseen joins, and detects one that keeps too much."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from distjob.protocol import update
from distjob.rules import tail
from distjob.testing.engine.errors import InvariantViolation
from distjob.testing.sim.world import run

MAX_SEEDS = 300


def test_crowded_runs_keep_joins() -> None:
    assert sum(run(seed, "crowded").stats["join kept"] for seed in range(15)) >= 10


def keep_leaves(old, new, value):
    keep = tail.joins_to_keep(old, new, value)
    return keep and replace(keep, unless=(tail._ASYNC,))


def ignore_freed_slots(old, new, value):
    watches_the_same = tail.watched_by_newcomer(old) == tail.watched_by_newcomer(new)
    return tail.joins_to_keep(old, old, value) if watches_the_same else None


def ignore_watched_sessions(old, new, value):
    return tail.joins_to_keep(old, replace(new, queue=old.queue), value)


@pytest.mark.second_tier
@pytest.mark.parametrize(
    ("mutant", "invariant"),
    [
        (keep_leaves, "grant order"),
        (ignore_freed_slots, "grant order"),
        (ignore_watched_sessions, "liveness"),
    ],
)
def test_end_that_keeps_too_much_violates_an_invariant(monkeypatch, mutant, invariant) -> None:
    monkeypatch.setattr(update, "joins_to_keep", mutant)
    with pytest.raises(InvariantViolation) as caught:  # noqa: PT012  any of the seeds may fail
        for seed in range(MAX_SEEDS):
            run(seed, "crowded")
    assert caught.value.invariant == invariant
