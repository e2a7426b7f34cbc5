"""Thousands of simulated worlds: real protocol, virtual time, every fault.

See docs/explanation/simulation.md. A failure names its seed and profile, shows the last steps, and
says how to replay just that world.
"""

from __future__ import annotations

from collections import Counter

import pytest

from distjob.protocol import shutdown
from distjob.testing.engine.errors import InvariantViolation
from distjob.testing.sim.async_jobs import PHASES
from distjob.testing.sim.profiles import PROFILES
from distjob.testing.sim.world import run

CHUNK = 150
CHUNKS = [(name, part) for name in PROFILES for part in range(3 if name == "storm" else 2)]

SEEN: Counter[str] = Counter()
RUN: set[tuple[str, int]] = set()

AT_LEAST = {
    # what users met
    "granted": 10_000,
    "waited": 5_000,
    "nested": 500,
    "mask set": 500,
    "granted by mask change": 30,
    "expired ticket removed": 200,
    "busy": 1_000,
    "cancel": 500,
    "JobTimeout": 500,
    "QueueFull": 1_000,
    "OutcomeUnknown": 20,
    "BackendUnavailable": 20,
    "LeaseLost": 5,
    "NotOwner": 20,
    "ClientClosed": 20,
    "lease lost": 50,
    "held too long": 100,
    "waiter saw eviction": 100,
    "write refused": 10,
    # async jobs' lives
    "phase set": 3_000,
    "progress set": 500,
    "detached": 1_000,
    "adopted": 1_000,
    "detached, adopted": 1_000,
    "orphaned, adopted": 50,
    "expired, adopted": 50,
    "adopt refused: NotOwner": 500,
    "adopt refused: WrongJob": 50,
    "adopt lost the race": 500,
    "auto-detached": 5,
    "discarded": 200,
    "abort lost the race": 20,
    "force lost the race": 2,
    "abort": 500,
    "abort stored": 500,
    "abort stored during a sync job": 50,
    "abort refused: JobTimeout": 200,
    "abort refused: WrongJob": 500,
    "abort awaited": 150,
    "abort seen": 500,
    "evict returned": 300,
    "ticket evicted": 400,
    "holder saw eviction": 150,
    "crash of an owner": 100,
    "suspension of an owner": 50,
    "partition of an owner": 50,
    **{
        f"{how} in phase {phase}": 500 if how == "detached" and phase == "none" else 15
        for how in ("detached", "orphaned", "released")
        for phase in ("none", *PHASES)
    },
    # what went wrong
    "refused request": 500,
    "lost request": 500,
    "lost reply": 500,
    "late write": 500,
    "resent commit": 500,
    "lost event": 100,
    "slow event": 50,
    "duplicate event": 50,
    "crash": 300,
    "partition": 300,
    "restart": 200,
    "wipe": 100,
    "suspension": 300,
    "clock jump": 300,
    "close": 50,
    # what the dead had left, and nobody asked for
    "swept": 50,
}


together = pytest.mark.xdist_group("simulation")
"""What was seen is counted in one process."""


@pytest.mark.parametrize("profile", PROFILES)
def test_invariants_hold_in_a_sample_of_runs(profile: str) -> None:
    """The second tier runs many more seeds, and checks that every fault occurs in them."""
    for seed in range(1000, 1015):
        run(seed, profile)


@together
@pytest.mark.parametrize(("profile", "part"), CHUNKS)
@pytest.mark.second_tier
def test_every_invariant_holds(profile: str, part: int) -> None:
    for seed in range(part * CHUNK, (part + 1) * CHUNK):
        try:
            SEEN.update(run(seed, profile).stats)
        except InvariantViolation as broken:
            pytest.fail(f"{broken.invariant}: {broken}", pytrace=False)
    RUN.add((profile, part))


@together
@pytest.mark.second_tier
def test_the_worlds_are_worth_it() -> None:
    """Every fault struck and every outcome was met, many times; judged over a whole run."""
    if len(RUN) < len(CHUNKS):
        pytest.skip("only some of the worlds were run, or one of them failed")
    rare = {what: SEEN[what] for what, least in AT_LEAST.items() if SEEN[what] < least}
    assert not rare
    assert len(CHUNKS) * CHUNK >= 2_000


@pytest.mark.parametrize("profile", ["clocks", "storm", "swept"])
@pytest.mark.second_tier
def test_who_leaves_many_records_closes_as_well(
    monkeypatch: pytest.MonkeyPatch, profile: str
) -> None:
    monkeypatch.setattr(shutdown, "MAX_SERIAL_RECORDS", 0)
    for seed in range(60):
        run(seed, profile)


@pytest.mark.parametrize("profile", PROFILES)
def test_a_seed_is_one_world(profile: str) -> None:
    first, again = run(7, profile), run(7, profile)
    assert (first.stats, first.steps, first.now) == (again.stats, again.steps, again.now)
