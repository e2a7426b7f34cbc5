"""What it costs that one client of each namespace takes out what the dead have left."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from math import inf
from typing import Any, NamedTuple

import pytest

from distjob import BackendUnavailable, Client, deadline
from distjob.protocol.effects import Clock, Scan, Within
from distjob.protocol.state import cache
from distjob.protocol.sweep import PERIOD, next_sweep, periodic_sweep
from distjob.rules.codec import encode
from distjob.rules.record import JobRecord
from distjob.rules.ticket import Eviction, Owner
from distjob.store import ABSENT, Reply, Versioned
from distjob.testing.memory import MemoryServer, MemoryStore
from support.expired import left_by_the_dead


class CountingStore(MemoryStore):
    """Counts what is asked of it."""

    def __init__(self, server: MemoryServer) -> None:
        super().__init__(server)
        self.asked: Counter[str] = Counter()


def counting(verb: str) -> Callable[..., Any]:
    def call(self: CountingStore, *arguments: Any) -> Any:
        self.asked[verb] += 1
        assert verb != "scan" or deadline.left(inf) == inf, "it may take long"
        return getattr(MemoryStore, verb)(self, *arguments)

    return call


for _verb in ("read", "commit", "append", "settle", "remaining", "scan"):
    setattr(CountingStore, _verb, counting(_verb))


def cost_of_a_turn(jobs: Client, store: CountingStore) -> dict[str, int]:
    store.asked.clear()
    jobs._router.first.runner.run(periodic_sweep(jobs._state))
    return dict(store.asked)


def test_an_idle_store_is_asked_little(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cache, "MAX_RECORD_AGE", 0.0)  # there are minutes between two turns
    server = MemoryServer()
    stores = CountingStore(server), CountingStore(server)
    with Client(stores[0]) as sweeper, Client(stores[1]) as other:
        assert cost_of_a_turn(sweeper, stores[0]) == {"commit": 1, "scan": 1, "remaining": 1}
        for _ in range(2):
            assert cost_of_a_turn(sweeper, stores[0]) == {"scan": 1, "remaining": 1}
            assert cost_of_a_turn(other, stores[1]) == {"commit": 1, "remaining": 1}
        left_by_the_dead(MemoryStore(server), "vm", 3)
        found = cost_of_a_turn(sweeper, stores[0])
        assert found == {"scan": 1, "remaining": 1, "read": 1, "commit": 1}


class SlowStore(MemoryStore):
    """Each change takes all the time that it was given."""

    def read(self, vm: str) -> Versioned:
        assert deadline.left(inf) > 0, "it is given none"
        return super().read(vm)

    def commit(self, *given: Any) -> Reply:
        reply = super().commit(*given)
        deadline.wait_until(0.0)
        return reply


def test_what_the_dead_were_to_be_told_goes_too() -> None:
    """Somebody was evicted while he waited, and has died before he heard of it."""
    server = MemoryServer()
    left_by_the_dead(MemoryStore(server), "another", 1)
    session = server.open_session(30.0, "hung")
    told = Eviction("ticket", session, Owner("operator", "host", 1))
    server.commit("vm", ABSENT, encode(JobRecord(evicted=(told,))), session, ())
    with Client(SlowStore(server)) as jobs:
        assert [vm.vm for vm in jobs.sweep()] == ["another"]
        assert server.read("vm").value is not None, "he lives"
        server.close_session(session)
        assert jobs.sweep() == []
        assert server.read("vm").value is None


def test_where_nobody_may_wait_the_others_are_refused_in_silence() -> None:
    server = MemoryServer()
    stores = CountingStore(server), CountingStore(server)
    with Client(stores[0]) as sweeper, Client(stores[1], max_queued=1) as other:
        cost_of_a_turn(sweeper, stores[0])
        assert "scan" not in cost_of_a_turn(other, stores[1])
        assert other._state.cleanup.sweep_at > other._state.clock.monotonic()


def test_so_does_one_that_fails_after_long() -> None:
    with Client(MemoryStore(MemoryServer())) as jobs:
        jobs._router.first.runner.run(periodic_sweep(jobs._state))
        state = jobs._state
        steps = periodic_sweep(state)
        assert isinstance(next(steps), Within)
        assert isinstance(next(steps), Scan)
        state.clock = Later(state.clock, 10.0)
        with pytest.raises(StopIteration):
            steps.throw(BackendUnavailable("no answer in 10 seconds"))
        assert state.cleanup.sweep_at - state.clock.monotonic() >= 900.0


class Later(NamedTuple):
    """A clock that is ahead of another."""

    other: Clock
    seconds: float

    def monotonic(self) -> float:
        return self.other.monotonic() + self.seconds

    def wall(self) -> float:
        return self.other.wall()


def test_a_sweep_takes_a_hundredth_of_the_time() -> None:
    with Client(MemoryStore(MemoryServer()), ttl=5.0) as jobs:
        state = jobs._state
        now = state.clock.monotonic()
        assert PERIOD <= next_sweep(state) - now <= 3.1 * PERIOD
        assert next_sweep(state, scan_duration=10.0) - now >= 1000.0
        jobs._router.first.runner.run(periodic_sweep(state))
        assert next_sweep(state) - state.clock.monotonic() <= PERIOD, "the sweeper keeps to it"
