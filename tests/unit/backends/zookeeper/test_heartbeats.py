"""`HeartbeatTracker` computes the remaining time of a session, and never ends one too early.

A heartbeat is a node whose version rises at each renewal; a zxid is ZooKeeper's transaction id. The
calls are ``observe(session, version, zxid, now)`` and ``remaining(session, now)``, which returns
the seconds left and the version to check when ending the session.
"""

from __future__ import annotations

import random
from typing import Any

import pytest

from distjob_zookeeper import heartbeats as module
from distjob_zookeeper.heartbeats import HeartbeatTracker

TTL = 9.0


@pytest.fixture
def tracker() -> HeartbeatTracker:
    tracker = HeartbeatTracker()
    tracker.track("s", TTL, 100.0)
    return tracker


def test_unread_session_has_a_full_ttl_and_untracked_session_has_none(
    tracker: HeartbeatTracker,
) -> None:
    assert tracker.remaining("s", 105.0) == (TTL, None)
    assert tracker.remaining("nobody asked for this one", 105.0) == (0.0, None)


def test_remaining_time_counts_from_the_last_observed_change(tracker: HeartbeatTracker) -> None:
    tracker.observe("s", 4, 1000, 100.0)
    assert tracker.remaining("s", 103.0) == (TTL - 3, 4)
    tracker.observe("s", 4, 1000, 104.0)
    assert tracker.remaining("s", 104.0) == (TTL - 4, 4)
    tracker.observe("s", 5, 1010, 106.0)
    assert tracker.remaining("s", 106.0) == (TTL, 5)
    assert tracker.remaining("s", 105.9) == (TTL, 5), "never more than the TTL"
    assert tracker.remaining("s", 115.0) == (0.0, 5)


def test_older_version_restarts_the_countdown(tracker: HeartbeatTracker) -> None:
    """A lagging or restored server returns an older version, which is then the one to compare."""
    tracker.observe("s", 5, 1010, 100.0)
    tracker.observe("s", 4, 1000, 106.0)
    assert tracker.remaining("s", 106.0) == (TTL, 4)


def test_own_write_with_a_larger_zxid_bounds_the_time_of_a_heartbeat(
    tracker: HeartbeatTracker,
) -> None:
    for zxid, confirmed_at in ((900, 80.0), (1005, 83.0), (1030, 86.0)):
        tracker.record_own_write(tracker.zxid_epoch, zxid, confirmed_at)
    tracker.observe("s", 4, 1000, 100.0)
    assert tracker.remaining("s", 100.0)[0] == TTL - 17, "written before zxid 1005, so before 83.0"
    tracker.observe("s", 5, 1010, 100.0)
    assert tracker.remaining("s", 100.0)[0] == TTL - 14
    tracker.observe("s", 6, 1031, 100.0)
    assert tracker.remaining("s", 100.0)[0] == TTL, "written after all own writes"


def test_own_writes_of_an_earlier_zxid_epoch_are_ignored(tracker: HeartbeatTracker) -> None:
    epoch = tracker.zxid_epoch
    tracker.record_own_write(epoch, 1005, 83.0)
    tracker.new_zxid_epoch()
    tracker.record_own_write(epoch, 1030, 86.0)  # confirmed in the old epoch, recorded late
    tracker.observe("s", 4, 1000, 100.0)
    assert tracker.remaining("s", 100.0)[0] == TTL


def test_session_is_followed_for_a_limited_time_after_each_query(tracker: HeartbeatTracker) -> None:
    assert tracker.is_followed("s", 100.0 + 1.4 * TTL)
    assert not tracker.is_followed("s", 100.0 + 1.6 * TTL)
    tracker.track("s", TTL, 120.0)
    assert tracker.is_followed("s", 121.0)
    assert tracker.forget("s")
    assert not tracker.forget("s")
    assert not tracker.is_followed("s", 121.0)
    tracker.observe("s", 4, 1000, 122.0)
    assert tracker.remaining("s", 122.0) == (0.0, None), (
        "a forgotten session stays ended until it is tracked again"
    )


def test_sessions_that_are_no_longer_queried_are_evicted(tracker: HeartbeatTracker) -> None:
    for number in range(5000):
        tracker.track(f"s-{number}", TTL, 100.0 + number)
    assert len(tracker._observations) < 1100


# -- randomized simulation ------------------------------------------------------------------------


class Simulation:
    """A seeded run with a session's owner, lagging servers, and an observer that reads randomly."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.now, self.zxid = 0.0, 0
        self.log: list[tuple[float, int, int]] = [(0.0, 0, 0)]
        """The heartbeat's history, as (time applied, version, zxid)."""
        self.valid_until = 0.9 * TTL  # when the owner gives up its session
        self.tracker = HeartbeatTracker()
        self.ended = False

    def run(self) -> None:
        for _ in range(400):
            self.now += self.rng.choice((0.01, 0.3, 1.0, 3.0))
            if self.ended:
                return
            self.rng.choice(
                (
                    self.renew,
                    self.read_heartbeat,
                    self.read_heartbeat,
                    self.write,
                    self.end_if_expired,
                )
            )()

    def renew(self) -> None:
        """Send a renewal, which may be delayed or lost, and whose response may be lost."""
        sent = self.now
        if sent >= self.valid_until:
            return
        self.now += self.rng.choice((0.0, 0.1, 2.0))
        if self.rng.random() < 0.3:
            return
        self.zxid += 1
        self.log.append((self.now, self.log[-1][1] + 1, self.zxid))
        if self.rng.random() < 0.8:
            self.valid_until = max(self.valid_until, sent + 0.9 * TTL)

    def write(self) -> None:
        """Record a write by the observer itself, and sometimes start a new zxid epoch."""
        self.zxid += 1
        zxid, epoch = self.zxid, self.tracker.zxid_epoch
        self.now += self.rng.choice((0.0, 0.1, 2.0))
        self.tracker.record_own_write(epoch, zxid, self.now)
        if self.rng.random() < 0.1:
            self.tracker.new_zxid_epoch()

    def read_heartbeat(self) -> None:
        """Let the observer read the heartbeat."""
        _, version, zxid = self.rng.choice(self.log[-3:])  # this server may lag
        self.tracker.track("s", TTL, self.now)
        self.now += self.rng.choice((0.0, 0.5))
        self.tracker.observe("s", version, zxid, self.now)

    def end_if_expired(self) -> None:
        """End the session if the tracker allows it, and assert that its owner has given it up."""
        remaining, version = self.tracker.remaining("s", self.now)
        if self.rng.random() < 0.3:  # a renewal is applied and observed before the end arrives
            self.renew()
            self.read_heartbeat()
        if remaining <= 0 and version == self.log[-1][1]:
            self.ended = True  # the servers' version check has passed
            assert self.now >= self.valid_until, "its owner still counts on it"


def test_session_is_never_ended_while_its_owner_relies_on_it() -> None:
    simulations = [Simulation(seed) for seed in range(2000)]
    for simulation in simulations:
        simulation.run()
    assert sum(simulation.ended for simulation in simulations) > 100


def remaining_with_short_ttl(
    tracker: HeartbeatTracker, session: str, now: float
) -> tuple[float, int | None]:
    """Replace `remaining` with a bug: wait for only 0.7 TTL."""
    observation = tracker._observations.get(session)
    return (
        (0.7 * TTL - (now - observation.written_by), observation.version)
        if observation
        else (0.0, None)
    )


def remaining_from_time_zero(
    tracker: HeartbeatTracker, session: str, now: float
) -> tuple[float, int | None]:
    """Replace `remaining` with a bug: count from time 0, not from the last heartbeat."""
    observation = tracker._observations.get(session)
    return (TTL - now, observation.version) if observation else (0.0, None)


class LazyVersion(int):
    """A version that is looked up only when it is compared, later than the remaining time."""

    tracker: HeartbeatTracker

    def __eq__(self, other: object) -> bool:
        observation = self.tracker._observations.get("s")
        return observation is not None and observation.version == other

    __hash__ = int.__hash__


def remaining_with_late_version(
    tracker: HeartbeatTracker, session: str, now: float
) -> tuple[float, int | None]:
    """Replace `remaining` with a bug: read the time and the version at different moments."""
    remaining, _ = REAL_REMAINING(tracker, session, now)
    version = LazyVersion(0)
    version.tracker = tracker
    return remaining, version


REAL_REMAINING = module.HeartbeatTracker.remaining


@pytest.mark.parametrize(
    "buggy", [remaining_with_short_ttl, remaining_from_time_zero, remaining_with_late_version]
)
def test_simulation_detects_an_injected_bug(buggy: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module.HeartbeatTracker, "remaining", buggy)
    with pytest.raises(AssertionError, match="counts on it"):
        test_session_is_never_ended_while_its_owner_relies_on_it()


def test_simulation_detects_zxids_that_are_not_comparable(monkeypatch: pytest.MonkeyPatch) -> None:
    """If a heartbeat's zxid appears smaller than it is, the heartbeat appears older than it is."""
    real_observe = module.HeartbeatTracker.observe

    def buggy(tracker: HeartbeatTracker, session: str, version: int, zxid: int, now: float) -> None:
        real_observe(tracker, session, version, zxid - 2, now)

    monkeypatch.setattr(module.HeartbeatTracker, "observe", buggy)
    with pytest.raises(AssertionError, match="counts on it"):
        test_session_is_never_ended_while_its_owner_relies_on_it()
