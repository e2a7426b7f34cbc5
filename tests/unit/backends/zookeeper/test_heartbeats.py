"""Since when a session was not renewed, as a witness knows it; and that none is ended too soon."""

from __future__ import annotations

import random
from typing import Any

import pytest

from distjob_zookeeper import heartbeats as module
from distjob_zookeeper.heartbeats import HeartbeatTracker

TTL = 9.0


@pytest.fixture
def beats() -> HeartbeatTracker:
    beats = HeartbeatTracker()
    beats.track("s", TTL, 100.0)
    return beats


def test_nothing_is_known_of_who_was_not_read(beats: HeartbeatTracker) -> None:
    assert beats.remaining("s", 105.0) == (TTL, None)
    assert beats.remaining("nobody asked for this one", 105.0) == (0.0, None)


def test_it_is_counted_from_when_it_was_seen_to_change(beats: HeartbeatTracker) -> None:
    beats.observe("s", 4, 1000, 100.0)
    assert beats.remaining("s", 103.0) == (TTL - 3, 4)
    beats.observe("s", 4, 1000, 104.0)
    assert beats.remaining("s", 104.0) == (TTL - 4, 4)
    beats.observe("s", 5, 1010, 106.0)
    assert beats.remaining("s", 106.0) == (TTL, 5)
    assert beats.remaining("s", 105.9) == (TTL, 5), "never more than the TTL"
    assert beats.remaining("s", 115.0) == (0.0, 5)


def test_an_older_state_counts_anew(beats: HeartbeatTracker) -> None:
    """Of a server that lags, or was restored: what is compared is what it says."""
    beats.observe("s", 5, 1010, 100.0)
    beats.observe("s", 4, 1000, 106.0)
    assert beats.remaining("s", 106.0) == (TTL, 4)


def test_a_write_of_ones_own_came_after_all_beats_of_smaller_zxids(beats: HeartbeatTracker) -> None:
    for zxid, answered in ((900, 80.0), (1005, 83.0), (1030, 86.0)):
        beats.record_own_write(beats.zxid_epoch, zxid, answered)
    beats.observe("s", 4, 1000, 100.0)
    assert beats.remaining("s", 100.0)[0] == TTL - 17, "it was written before 1005, so before 83.0"
    beats.observe("s", 5, 1010, 100.0)
    assert beats.remaining("s", 100.0)[0] == TTL - 14
    beats.observe("s", 6, 1031, 100.0)
    assert beats.remaining("s", 100.0)[0] == TTL, "it is later than all that is known"


def test_writes_of_another_zookeeper_session_tell_nothing(beats: HeartbeatTracker) -> None:
    era = beats.zxid_epoch
    beats.record_own_write(era, 1005, 83.0)
    beats.new_zxid_epoch()
    beats.record_own_write(era, 1030, 86.0)  # answered before, told late
    beats.observe("s", 4, 1000, 100.0)
    assert beats.remaining("s", 100.0)[0] == TTL


def test_who_is_asked_for_is_followed_for_a_while(beats: HeartbeatTracker) -> None:
    assert beats.is_followed("s", 100.0 + 1.4 * TTL)
    assert not beats.is_followed("s", 100.0 + 1.6 * TTL)
    beats.track("s", TTL, 120.0)
    assert beats.is_followed("s", 121.0)
    assert beats.forget("s")
    assert not beats.forget("s")
    assert not beats.is_followed("s", 121.0)
    beats.observe("s", 4, 1000, 122.0)
    assert beats.remaining("s", 122.0) == (0.0, None), (
        "what ended stays so, unless it is asked for again"
    )


def test_those_whom_nobody_asks_for_are_forgotten(beats: HeartbeatTracker) -> None:
    for number in range(5000):
        beats.track(f"s-{number}", TTL, 100.0 + number)
    assert len(beats._observations) < 1100


# -- a campaign -----------------------------------------------------------------------------------


class World:
    """One beat, its owner, servers that lag, and a witness that reads when and where it likes."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.now, self.zxid = 0.0, 0
        self.log: list[tuple[float, int, int]] = [(0.0, 0, 0)]
        """Of the beat: when it was applied, version, zxid."""
        self.believes_until = 0.9 * TTL
        self.beats = HeartbeatTracker()
        self.ended = False

    def run(self) -> None:
        for _ in range(400):
            self.now += self.rng.choice((0.01, 0.3, 1.0, 3.0))
            if self.ended:
                return
            self.rng.choice((self.renew, self.look, self.look, self.write, self.judge))()

    def renew(self) -> None:
        """The owner sends now; it is applied, and answered, later, or not at all."""
        sent = self.now
        if sent >= self.believes_until:
            return
        self.now += self.rng.choice((0.0, 0.1, 2.0))
        if self.rng.random() < 0.3:
            return
        self.zxid += 1
        self.log.append((self.now, self.log[-1][1] + 1, self.zxid))
        if self.rng.random() < 0.8:
            self.believes_until = max(self.believes_until, sent + 0.9 * TTL)

    def write(self) -> None:
        self.zxid += 1
        zxid, era = self.zxid, self.beats.zxid_epoch
        self.now += self.rng.choice((0.0, 0.1, 2.0))
        self.beats.record_own_write(era, zxid, self.now)
        if self.rng.random() < 0.1:
            self.beats.new_zxid_epoch()

    def look(self) -> None:
        _, version, zxid = self.rng.choice(self.log[-3:])  # this server may lag
        self.beats.track("s", TTL, self.now)
        self.now += self.rng.choice((0.0, 0.5))
        self.beats.observe("s", version, zxid, self.now)

    def judge(self) -> None:
        left, version = self.beats.remaining("s", self.now)
        if self.rng.random() < 0.3:  # it is renewed, and heard of, before the end arrives
            self.renew()
            self.look()
        if left <= 0 and version == self.log[-1][1]:
            self.ended = True  # as the servers would, by the check
            assert self.now >= self.believes_until, "its owner still counts on it"


def test_no_session_is_ended_on_which_its_owner_counts() -> None:
    worlds = [World(seed) for seed in range(2000)]
    for world in worlds:
        world.run()
    assert sum(world.ended for world in worlds) > 100


def too_early(beats: HeartbeatTracker, session: str, now: float) -> tuple[float, int | None]:
    seen = beats._observations.get(session)
    return (0.7 * TTL - (now - seen.written_by), seen.version) if seen else (0.0, None)


def before_it_was_asked(
    beats: HeartbeatTracker, session: str, now: float
) -> tuple[float, int | None]:
    seen = beats._observations.get(session)
    return (TTL - now, seen.version) if seen else (0.0, None)


class Later(int):
    """A version that is looked up when it is compared: of another moment than the time left."""

    beats: HeartbeatTracker

    def __eq__(self, other: object) -> bool:
        seen = self.beats._observations.get("s")
        return seen is not None and seen.version == other

    __hash__ = int.__hash__


def of_two_moments(beats: HeartbeatTracker, session: str, now: float) -> tuple[float, int | None]:
    left, _ = LEFT(beats, session, now)
    version = Later(0)
    version.beats = beats
    return left, version


LEFT = module.HeartbeatTracker.remaining


@pytest.mark.parametrize("wrong", [too_early, before_it_was_asked, of_two_moments])
def test_the_campaign_finds_a_mistake(wrong: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module.HeartbeatTracker, "remaining", wrong)
    with pytest.raises(AssertionError, match="counts on it"):
        test_no_session_is_ended_on_which_its_owner_counts()


def test_the_campaign_finds_writes_of_another_era(monkeypatch: pytest.MonkeyPatch) -> None:
    """The zxid of a beat is taken for larger than it is: it was written later than is believed."""
    saw = module.HeartbeatTracker.observe

    def wrong(beats: HeartbeatTracker, session: str, version: int, zxid: int, now: float) -> None:
        saw(beats, session, version, zxid - 2, now)

    monkeypatch.setattr(module.HeartbeatTracker, "observe", wrong)
    with pytest.raises(AssertionError, match="counts on it"):
        test_no_session_is_ended_on_which_its_owner_counts()
