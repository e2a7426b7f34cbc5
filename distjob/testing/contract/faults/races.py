"""Fault tests for operations that are not atomic.

A store may need several requests for one operation. The proxy stalls each of them in turn, while
another client acts. A race inside one request cannot be forced from outside, so two further tests
try it many times. A slow machine can hide a race from these tests, but they assert no time.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from itertools import count, pairwise
from typing import TypeVar

import pytest

from distjob._util import clock
from distjob.errors import BackendUnavailable
from distjob.store import ABSENT, Committed, Gone, Store
from distjob.testing.contract.faults.base import TTL, Connect, FaultFixtures
from distjob.testing.contract.faults.harness import Harness
from distjob.testing.contract.helpers import EVENT_TIMEOUT, SHORT, try_until
from distjob.testing.contract.ranges import with_ranges
from distjob.testing.tcp_proxy import Proxy

T = TypeVar("T")
MAX_REQUESTS = 8
"""The most requests of one operation that are stalled in turn."""
REVIVED = "a renewal revived a session that had been reported as ended"
FELL = "a commit got a lower version than an earlier deletion of the same value"


class Races(FaultFixtures):
    """An ended session stays ended, and the versions of a VM follow the order of its commits."""

    def test_stalled_renewal_does_not_revive_ended_session(
        self, harness: Harness, connect: Connect, proxy: Proxy
    ) -> None:
        store = connect(proxy.address)
        session = store.open_session(TTL, "me")
        requests = count_requests(proxy, lambda: store.keep_alive(session))
        # A store that expires sessions by itself need not notice an expiry in a commit.
        reports = (by_remaining, by_commit) if store.guarantees.ends == "timed" else (by_remaining,)
        with ExitStack() as stack, ThreadPoolExecutor(2 * MAX_REQUESTS) as pool:
            races = []
            for report in reports:
                for step in range(requests):
                    link = stack.enter_context(Proxy((harness.host, harness.port)))
                    owner = stack.enter_context(closing(connect(link.address)))
                    races.append(partial(race_renewal, owner, link, step, connect(), report))
            for future in [pool.submit(race) for race in races]:
                future.result()

    def test_renewal_at_the_deadline_does_not_revive_ended_session(self, connect: Connect) -> None:
        owner, observer = connect(), connect()
        if owner.guarantees.ends != "timed":
            pytest.skip("only a store with timed `ends` tells the exact deadline of a session")
        ttl = max(SHORT, owner.guarantees.shortest_ttl)
        due: dict[str, float] = {}
        for number in range(30):
            session = owner.open_session(ttl, "me")
            asked_at = clock.monotonic()
            due[session] = asked_at + owner.remaining([session])[session] - number % 10 * 0.0002
            threading.Event().wait(0.005)

        def renew() -> None:
            for session, moment in due.items():
                threading.Event().wait(moment - clock.monotonic())
                owner.keep_alive(session)

        ended: set[str] = set()
        with ThreadPoolExecutor(1) as pool:
            renewing, done = pool.submit(renew), False
            while not done:
                done = renewing.done()
                alive = {name for name, left in observer.remaining(list(due)).items() if left}
                assert not alive & ended, REVIVED
                ended = set(due) - alive
            renewing.result()

    @pytest.mark.parametrize("method", ["commit", "commit_range"])
    def test_stalled_commit_gets_higher_version_than_deletion_that_overtook_it(
        self, connect: Connect, proxy: Proxy, method: str
    ) -> None:
        slow, fast = (writer(store, method) for store in (connect(proxy.address), connect()))
        names = (f"vm-{number}" for number in count())
        for step in range(count_requests(proxy, lambda: slow(next(names), ABSENT, b"x"))):
            name, deleted = next(names), None
            # The stalled commit may hold a lock, so the other client may time out.
            with (
                stalled_at(proxy, step, partial(slow, name, ABSENT, b"slow")) as late,
                suppress(BackendUnavailable),
            ):
                if isinstance(created := fast(name, ABSENT, b"fast"), Committed):
                    deleted = fast(name, created.version, None)
            with suppress(BackendUnavailable):
                if isinstance(reply := late.result(), Committed) and isinstance(deleted, Committed):
                    assert reply.version > deleted.version, FELL

    def test_versions_rise_while_clients_compete_to_create_and_delete_a_value(
        self, connect: Connect
    ) -> None:
        """Only its creator deletes the value, so the list has the order of the creations."""
        turns: list[list[int]] = []

        def compete(commit: Callable[[str, int, bytes | None], object]) -> None:
            for _ in range(60):
                if isinstance(created := commit("vm", ABSENT, b"x"), Committed):
                    turns.append(turn := [created.version])
                    deleted = commit("vm", created.version, None)
                    assert isinstance(deleted, Committed), deleted
                    turn.append(deleted.version)

        with ThreadPoolExecutor(4) as pool:
            list(pool.map(compete, [writer(connect(timeout=TTL), "commit") for _ in range(4)]))
        assert turns
        assert all(a < b for a, b in pairwise(version for turn in turns for version in turn)), FELL


def writer(store: Store, method: str) -> Callable[[str, int, bytes | None], object]:
    """Return a function ``(name, expected, value)`` that calls ``method`` with a new session."""
    session = store.open_session(6 * TTL, "writer")
    if method == "commit_range":
        return partial(with_ranges(store).commit_range, "r", author=session)
    return partial(store.commit, author=session, wake=())


def count_requests(proxy: Proxy, operation: Callable[[], object]) -> int:
    """Return the number of requests that ``operation`` sends when it is called a second time."""
    try_until(operation)
    before = proxy.requests
    try_until(operation)
    return min(proxy.requests - before, MAX_REQUESTS)


@contextmanager
def stalled_at(proxy: Proxy, step: int, operation: Callable[[], T]) -> Iterator[Future[T]]:
    """Run the block while ``operation`` is stalled after ``step`` requests, or has finished."""
    with ThreadPoolExecutor(1) as pool:
        stalled = proxy.stall_after(step)
        future = pool.submit(operation)
        try:
            while not stalled.is_set() and not future.done():
                wait([future], 0.005)
            yield future
        finally:
            proxy.flow()


def by_remaining(store: Store, _author: str, session: str) -> bool:
    """Return whether `Store.remaining` reports the end of ``session``."""
    return not store.remaining([session])[session]


def by_commit(store: Store, author: str, session: str) -> bool:
    """Return whether a commit that wakes ``session`` reports its end."""
    return store.commit(author, ABSENT, None, author, (session,)) == Gone(frozenset({session}))


def race_renewal(
    owner: Store, link: Proxy, step: int, observer: Store, report: Callable[[Store, str, str], bool]
) -> None:
    """Stall a renewal after ``step`` requests until the session has expired, and then resume it."""
    author = try_until(lambda: observer.open_session(6 * TTL, "observer"))
    ttl = max(SHORT, owner.guarantees.shortest_ttl)
    session = try_until(lambda: owner.open_session(ttl, "me"))
    give_up_at, has_ended = clock.monotonic() + ttl + EVENT_TIMEOUT, False
    # The stalled renewal may hold a lock, so the observer may time out.
    with stalled_at(link, step, lambda: owner.keep_alive(session)), suppress(BackendUnavailable):
        while not has_ended and clock.monotonic() < give_up_at:
            threading.Event().wait(0.05)
            has_ended = report(observer, author, session)
    # If the renewal has timed out, its request arrives a little later.
    for _ in range(3 if has_ended else 0):
        assert try_until(lambda: by_remaining(observer, author, session)), REVIVED
        threading.Event().wait(0.02)
