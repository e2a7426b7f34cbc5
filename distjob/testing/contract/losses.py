"""The contract test for a store that loses acknowledged writes in a fail-over or a crash."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from math import inf
from typing import Any

import pytest

from distjob._util import clock, deadline
from distjob.errors import BackendUnavailable
from distjob.store import ABSENT, NO_VERSION, Committed, Marked, Paused, Recovered, Stale, Store
from distjob.testing.contract.helpers import TTL, Connect, committed, increment, try_until
from distjob.testing.contract.ranges import put, with_ranges

LosingWrites = Callable[[], AbstractContextManager[object]]

LONG_TTL = 600.0
"""The TTL in seconds of the session whose writes are lost. No other session has such a long one."""
LOST_COMMITS = 100
"""More versions than a database reserves in advance; a sequence of PostgreSQL reserves 32."""
REPLICA_WAIT = 0.5
"""The seconds for which a commit may wait for replicas that receive nothing."""


class Losses:
    """Lost writes never let two clients hold one job. The fixtures come from `StoreContract`."""

    @pytest.fixture
    def losing_writes(self) -> LosingWrites | None:
        """Return a context manager function that makes the store lose the writes of its block.

        On entry, wait for the replicas and then stop the replication. On exit, fail over to a
        replica. Without replicas, take a snapshot on entry, and restart from it on exit. Stores
        that are open must be able to reach the new server.
        """
        return None

    def test_lost_writes_pause_grants_and_do_not_lower_versions(
        self, connect: Connect, losing_writes: LosingWrites | None
    ) -> None:
        """One test checks all the rules, because a fail-over takes seconds."""
        store = connect()
        claims = store.guarantees
        if not claims.pauses and claims.failover != "lossy":
            pytest.skip("the store claims neither `pauses` nor a lossy `failover`")
        if losing_writes is None:
            pytest.skip("NOT TESTED: the safety of lost writes; override `losing_writes`")
        opened_at = clock.monotonic()
        holder = store.open_session(LONG_TTL, "holder")
        if claims.pauses:
            assert store.keep_alive(holder) is True
            assert store.commit("vm", NO_VERSION, _exclusive(), holder, ()) == Stale(ABSENT, None)
            committed(store, "granted", _exclusive(), holder)
            committed(store, "replicated", _replicated(), holder)
        with losing_writes():
            last = max(increment(store, "vm", holder, LOST_COMMITS))
            last_in_range = _write_range(store, holder)
            confirmed = _commit_replicated(store, holder)

        assert try_until(lambda: store.read("vm")).version < last, "`losing_writes` lost no write"
        # The old session writes first, because connecting or opening may repair the versions.
        try_until(lambda: _check_versions(store, holder, last, last_in_range))
        other = try_until(connect)
        session = try_until(lambda: other.open_session(TTL, "other"))
        _check_versions(other, session, last, last_in_range)
        assert other.read("vm").version > last
        for read in confirmed:
            assert read(other), "a `Marked.replicated` commit was confirmed and then lost"
        if claims.pauses:
            _check_pause(other, session, until=opened_at + 0.9 * LONG_TTL)
            _check_renewals(store, holder)


def _exclusive() -> Marked:
    value = Marked(b"exclusive")
    value.exclusive = True
    return value


def _replicated() -> Marked:
    value = Marked(b"replicated")
    value.replicated = True
    return value


def _write_range(store: Store, author: str) -> int:
    """Overwrite a value in a range many times. Return its last version; 0 without ranges."""
    if not store.guarantees.ranges:
        return 0
    return max(put(with_ranges(store), "r", "a", b"x", author).version for _ in range(LOST_COMMITS))


def _check_versions(store: Store, author: str, last: int, last_in_range: int) -> None:
    """Assert that commits get higher versions than the lost ones, unless they are refused."""
    in_range = None
    if store.guarantees.ranges:
        ranged = with_ranges(store)
        in_range = ranged.commit_range("r", "a", ranged.read_range("r", "a").version, b"x", author)
    reply = store.commit("vm", store.read("vm").version, b"x", author, ())
    for result, lost, subject in ((reply, last, "a VM"), (in_range, last_in_range, "a range")):
        if isinstance(result, Committed):
            assert result.version > lost, f"a version in {subject} fell after a loss of writes"


def _commit_replicated(store: Any, author: str) -> list[Callable[[Any], bytes | None]]:
    """Commit values that the replicas cannot get. Return a reader for each that is confirmed."""
    if not store.guarantees.pauses or store.guarantees.failover != "lossy":
        return []
    commits: dict[Callable[[], object], Callable[[Any], bytes | None]] = {
        partial(store.commit, "b", ABSENT, _replicated(), author, ()): lambda s: s.read("b").value
    }
    if store.guarantees.ranges:
        commit_range = partial(store.commit_range, "r", "b", ABSENT, _replicated(), author)
        commits[commit_range] = lambda s: s.read_range("r", "b").value
    confirmed = []
    for commit, read in commits.items():
        try:
            with deadline.suspended():
                deadline.wait_until(clock.monotonic() + REPLICA_WAIT)
                reply = commit()
        except BackendUnavailable as error:
            is_truthful = error.unanswered or not try_until(partial(read, store))
            assert is_truthful, "a commit was reported as not sent, but was applied"
        else:
            assert isinstance(reply, Committed), reply
            confirmed.append(read)
    return confirmed


def _check_pause(store: Store, author: str, until: float) -> None:
    """Assert that exclusive values, and only those, are refused at least ``until`` that time."""
    for expected in (ABSENT, NO_VERSION):
        reply = store.commit("idle", expected, _exclusive(), author, ())
        assert isinstance(reply, Paused), f"expected `Paused` after a loss of writes, got {reply}"
        assert until < clock.monotonic() + reply.seconds < inf, (
            "the pause ends before a session that may rely on a lost write"
        )
    assert store.read("idle").value is None
    committed(store, "granted", None, author)


def _check_renewals(store: Store, session: str) -> None:
    """Assert that a session from before the loss has ended, or that its client learns of it."""
    first, second = (try_until(lambda: store.keep_alive(session)) for _ in range(2))
    assert not first or isinstance(first, Recovered), "expected `Recovered` after a loss of writes"
    assert not second or second == first, "`Recovered` changed without another loss of writes"
