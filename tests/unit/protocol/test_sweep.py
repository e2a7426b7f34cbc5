"""The cost and schedule of the sweep, which removes the jobs and requests of expired sessions.

One client in each namespace, the sweeper, does this periodically. A client becomes the sweeper by
acquiring the job of a reserved VM, which costs one commit.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from math import inf
from typing import Any, NamedTuple

import pytest

from distjob import BackendUnavailable, Client
from distjob._util import deadline
from distjob.protocol.effects import Clock, Scan
from distjob.protocol.state import cache
from distjob.protocol.sweep import PERIOD, next_sweep, periodic_sweep
from distjob.rules.codec import encode
from distjob.rules.record import JobRecord
from distjob.rules.ticket import Eviction, Owner
from distjob.store import ABSENT, Reply, Versioned
from distjob.testing.memory import MemoryServer, MemoryStore
from support.expired import store_expired_jobs


class CountingStore(MemoryStore):
    """Counts the calls of each store method."""

    def __init__(self, server: MemoryServer) -> None:
        super().__init__(server)
        self.calls: Counter[str] = Counter()


def counting(method: str) -> Callable[..., Any]:
    def call(self: CountingStore, *args: Any) -> Any:
        self.calls[method] += 1
        # deadline.left(inf) is the time until the current deadline, or inf if there is none.
        assert method != "scan" or deadline.left(inf) == inf, "a scan must have no deadline"
        return getattr(MemoryStore, method)(self, *args)

    return call


for _method in ("read", "commit", "append", "settle", "remaining", "scan"):
    setattr(CountingStore, _method, counting(_method))


def calls_of_one_sweep(jobs: Client, store: CountingStore) -> dict[str, int]:
    store.calls.clear()
    jobs._router.first.runner.run(periodic_sweep(jobs._state))
    return dict(store.calls)


def test_periodic_sweep_sends_few_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    # real sweeps are minutes apart, so nothing is still cached
    monkeypatch.setattr(cache, "MAX_RECORD_AGE", 0.0)
    server = MemoryServer()
    stores = CountingStore(server), CountingStore(server)
    with Client(stores[0]) as sweeper, Client(stores[1]) as other:
        assert calls_of_one_sweep(sweeper, stores[0]) == {"commit": 1, "scan": 1, "remaining": 1}
        for _ in range(2):
            assert calls_of_one_sweep(sweeper, stores[0]) == {"scan": 1, "remaining": 1}
            assert calls_of_one_sweep(other, stores[1]) == {"commit": 1, "remaining": 1}
        # Store a record with the requests of three sessions that have ended.
        store_expired_jobs(MemoryStore(server), "vm", 3)
        calls = calls_of_one_sweep(sweeper, stores[0])
        assert calls == {"scan": 1, "remaining": 1, "read": 1, "commit": 1}


class SlowStore(MemoryStore):
    """Each commit uses up all the time until its deadline."""

    def read(self, vm: str) -> Versioned:
        assert deadline.left(inf) > 0, "the read must get a new deadline"
        return super().read(vm)

    def commit(self, *args: Any) -> Reply:
        reply = super().commit(*args)
        # This does not wait: it sets the deadline to a moment in the past.
        deadline.wait_until(0.0)
        return reply


def test_sweep_removes_eviction_notices_of_ended_sessions() -> None:
    """A waiter was evicted, and its session ended before it acknowledged the notice."""
    server = MemoryServer()
    store_expired_jobs(MemoryStore(server), "another", 1)
    session = server.open_session(30.0, "hung")
    notice = Eviction("ticket", session, Owner("operator", "host", 1))
    server.commit("vm", ABSENT, encode(JobRecord(evicted=(notice,))), session, ())
    with Client(SlowStore(server)) as jobs:
        assert [vm.vm for vm in jobs.sweep()] == ["another"]
        assert server.read("vm").value is not None, "the session is still alive"
        server.close_session(session)
        assert jobs.sweep() == []
        assert server.read("vm").value is None


def test_client_refused_by_max_queued_skips_the_sweep_without_an_error() -> None:
    server = MemoryServer()
    stores = CountingStore(server), CountingStore(server)
    with Client(stores[0]) as sweeper, Client(stores[1], max_queued=1) as other:
        calls_of_one_sweep(sweeper, stores[0])
        assert "scan" not in calls_of_one_sweep(other, stores[1])
        assert other._state.cleanup.sweep_at > other._state.clock.monotonic()


def test_slow_scan_that_fails_still_delays_the_next_sweep() -> None:
    with Client(MemoryStore(MemoryServer())) as jobs:
        jobs._router.first.runner.run(periodic_sweep(jobs._state))
        state = jobs._state
        steps = periodic_sweep(state)
        assert isinstance(next(steps), Scan)
        state.clock = OffsetClock(state.clock, 10.0)
        with pytest.raises(StopIteration):
            steps.throw(BackendUnavailable("no answer in 10 seconds"))
        # The interval is 100 times the scan's 10 seconds; 900 leaves some slack.
        assert state.cleanup.sweep_at - state.clock.monotonic() >= 900.0


class OffsetClock(NamedTuple):
    """A clock that is ahead of another."""

    other: Clock
    seconds: float

    def monotonic(self) -> float:
        return self.other.monotonic() + self.seconds

    def wall(self) -> float:
        return self.other.wall()


def test_sweep_interval_is_at_least_the_period_and_a_hundred_scan_durations() -> None:
    with Client(MemoryStore(MemoryServer()), ttl=5.0) as jobs:
        state = jobs._state
        now = state.clock.monotonic()
        # A client that is not the sweeper multiplies the period by a jitter between 1 and 3.
        assert PERIOD <= next_sweep(state) - now <= 3.1 * PERIOD
        assert next_sweep(state, scan_duration=10.0) - now >= 1000.0
        jobs._router.first.runner.run(periodic_sweep(state))
        assert next_sweep(state) - state.clock.monotonic() <= PERIOD, "the sweeper has no jitter"
