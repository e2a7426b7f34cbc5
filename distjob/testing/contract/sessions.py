"""Contract tests for opening, renewing and ending sessions, and for commits that name them.

The reply `Gone` lists the sessions that a commit names and that have ended. ``guarantees.grace`` is
the most seconds by which a session may outlive its TTL.

``commit(vm, expected_version, value, author, wake)`` is a compare-and-set.
``committed(store, vm, value, author, *wake)`` overwrites a value and returns its new version.
``author`` is the session that writes, and ``wake`` names the sessions to notify.
"""

from __future__ import annotations

import threading

import pytest

from distjob._util import clock
from distjob.store import ABSENT, Committed, Gone, Stale, Store, Versioned, Woken
from distjob.testing.contract.helpers import (
    EVENT_TIMEOUT,
    SHORT,
    TTL,
    Connect,
    committed,
    last_seen_alive,
    receive_woken,
    wait_until_ended,
)

UNKNOWN_SESSIONS = ("", "*", "no such session", "a\0b", "\N{SNOWMAN}", "x" * 1000, "' OR 1=1 --")


class Sessions:
    """A session ends permanently when it expires or is closed. The values that it wrote remain.

    The fixtures come from `StoreContract`. ``own_session`` is the id of a live session on
    ``store``, and ``short`` is a TTL that expires during a test.
    """

    def test_session_ids_are_never_reused(self, store: Store, connect: Connect) -> None:
        other = connect()
        ids = []
        for number in range(25):
            ids += [store.open_session(TTL, "same"), other.open_session(TTL, "same")]
            if number % 2:
                store.close_session(ids[-2])
        assert len(set(ids)) == 50

    def test_remaining_counts_down_from_the_ttl(self, store: Store, connect: Connect) -> None:
        before_open = clock.monotonic()
        session = store.open_session(TTL, "me")
        for reader in (store, connect()):
            assert 0 < reader.remaining([session])[session] <= TTL
        if store.guarantees.ends == "timed":  # the store reports exact expiry times
            assert store.remaining([session])[session] > TTL - (clock.monotonic() - before_open) - 1

    def test_remaining_returns_exactly_the_requested_sessions(
        self, store: Store, own_session: str
    ) -> None:
        assert dict(store.remaining([])) == {}
        left = store.remaining((own_session, *UNKNOWN_SESSIONS))
        assert set(left) == {own_session, *UNKNOWN_SESSIONS}
        assert 0 < left[own_session] <= TTL
        assert {left[session] for session in UNKNOWN_SESSIONS} == {0.0}

    @pytest.mark.parametrize("unknown", UNKNOWN_SESSIONS)
    def test_unknown_session_is_treated_as_ended(
        self, store: Store, own_session: str, unknown: str
    ) -> None:
        assert not store.keep_alive(unknown)
        store.close_session(unknown)
        gone = Gone(sessions=frozenset({unknown}))
        assert store.commit("vm", ABSENT, b"x", unknown, ()) == gone
        assert store.commit("vm", ABSENT, b"x", own_session, (unknown,)) == gone

    def test_session_without_renewal_expires_permanently(
        self, store: Store, connect: Connect, short: float
    ) -> None:
        other = connect()
        before_open = clock.monotonic()
        session = store.open_session(short, "me")
        opened_at = clock.monotonic()
        assert last_seen_alive(other, session) < opened_at + short + store.guarantees.grace + 2
        assert 0.9 * short < clock.monotonic() - before_open
        for _ in range(2):
            assert not store.keep_alive(session)
            assert store.remaining([session]) == {session: 0.0}
            reply = store.commit("vm", ABSENT, b"x", session, ())
            assert reply == Gone(sessions=frozenset({session}))
        store.close_session(session)
        assert store.open_session(short, "me") != session

    def test_expiry_is_detected_by_whichever_operation_comes_first(
        self, store: Store, connect: Connect, own_session: str, short: float
    ) -> None:
        ended = [store.open_session(short, "x") for _ in range(4)]
        renewed, author, woken, closed = ended
        # A "told" store expires sessions itself and reports it, so polling does not trigger the
        # expiry.
        if store.guarantees.ends == "told":
            other = connect()
            for session in ended:
                wait_until_ended(other, session, EVENT_TIMEOUT + short + store.guarantees.grace)
        else:
            threading.Event().wait(short + store.guarantees.grace + 0.05)
        assert not store.keep_alive(renewed)
        gone = Gone(sessions=frozenset({author}))
        assert store.commit("vm", ABSENT, b"x", author, ()) == gone
        gone = Gone(sessions=frozenset({woken}))
        assert store.commit("vm", ABSENT, b"x", own_session, (woken,)) == gone
        store.close_session(closed)
        assert store.remaining(ended) == dict.fromkeys(ended, 0.0)

    def test_keep_alive_renews_for_the_full_ttl(
        self, store: Store, connect: Connect, short: float
    ) -> None:
        other = connect()
        # on a busy machine a renewal may be late; then retry with a longer TTL
        for factor in (2, 8, 32):
            ttl = max(short, factor * SHORT)
            if self._check_renewals(1.5 * ttl, store, other, ttl):
                return
        raise AssertionError("the machine is too busy: a renewal was late for every TTL tried")

    def _check_renewals(self, seconds: float, store: Store, other: Store, ttl: float) -> bool:
        """Renew a session for ``seconds``, and assert that each renewal restores the full TTL.

        Return False if a renewal was so late that the session may have expired.
        """
        session = store.open_session(ttl, "me")
        opened_at = renewed = clock.monotonic()
        while clock.monotonic() - opened_at < seconds:
            threading.Event().wait(ttl / 3)
            sent = clock.monotonic()
            alive = store.keep_alive(session)
            left = other.remaining([session])[session]
            checked_at = clock.monotonic()
            if checked_at - renewed >= ttl:
                return False
            assert alive
            assert 0 < left <= ttl
            if store.guarantees.ends == "timed":
                assert left >= ttl - (checked_at - sent) - 0.01
            renewed = sent
        return True

    def test_close_session_ends_session_immediately(
        self, store: Store, connect: Connect, own_session: str
    ) -> None:
        store.close_session(own_session)
        assert connect().remaining([own_session]) == {own_session: 0.0}
        assert not store.keep_alive(own_session)
        store.close_session(own_session)

    def test_closing_store_does_not_end_its_sessions(self, connect: Connect) -> None:
        closed_store, open_store = connect(), connect()
        session = closed_store.open_session(TTL, "me")
        version = committed(closed_store, "vm", b"x", session)
        closed_store.close()
        assert open_store.remaining([session])[session] > 0
        own_session = open_store.open_session(TTL, "me")
        assert isinstance(
            open_store.commit("other", ABSENT, b"x", own_session, (session,)), Committed
        )
        assert open_store.read("vm") == Versioned(version=version, value=b"x")

    def test_value_remains_after_its_author_session_ends(
        self, store: Store, own_session: str
    ) -> None:
        version = committed(store, "vm", b"x", own_session)
        store.close_session(own_session)
        assert store.read("vm") == Versioned(version=version, value=b"x")

    # A commit checks the author first, then the version, then the sessions to wake.

    def test_gone_reply_lists_exactly_the_ended_sessions(
        self, connect: Connect, own_session: str, short: float
    ) -> None:
        other = connect()
        live = other.open_session(TTL, "living")
        closed = other.open_session(TTL, "closed")
        other.close_session(closed)
        expired = other.open_session(short, "expired")
        wait_until_ended(other, expired)
        reply = other.commit("vm", ABSENT, b"x", own_session, (live, closed, own_session, expired))
        assert reply == Gone(sessions=frozenset({closed, expired}))

    def test_commit_refused_as_gone_neither_writes_nor_wakes(
        self, store: Store, connect: Connect, own_session: str
    ) -> None:
        other = connect()
        live = other.open_session(TTL, "living")
        first = committed(store, "vm", b"one", own_session)
        for value in (b"two", None):
            reply = store.commit("vm", first, value, own_session, (live, "ended"))
            assert reply == Gone(sessions=frozenset({"ended"}))
        assert store.read("vm") == Versioned(version=first, value=b"one")
        second = committed(store, "other vm", b"three", own_session, live)
        woken = receive_woken(other, live, second)
        assert woken == [Woken(vm="other vm", version=second, value=b"three")]

    def test_commit_refused_as_stale_neither_writes_nor_wakes(
        self, store: Store, connect: Connect, own_session: str
    ) -> None:
        other = connect()
        live = other.open_session(TTL, "living")
        first = committed(store, "vm", b"one", own_session)
        reply = store.commit("vm", ABSENT, b"two", own_session, (live,))
        assert reply == Stale(version=first, value=b"one")
        second = committed(store, "other vm", b"three", own_session, live)
        woken = receive_woken(other, live, second)
        assert woken == [Woken(vm="other vm", version=second, value=b"three")]

    def test_commit_checks_author_then_version_then_sessions_to_wake(
        self, store: Store, own_session: str
    ) -> None:
        version = committed(store, "vm", b"one", own_session)
        for expected in (ABSENT, version):
            reply = store.commit("vm", expected, b"two", "ended", ("ended too", own_session))
            assert isinstance(reply, Gone)
            assert {"ended"} <= reply.sessions <= {"ended", "ended too"}
        reply = store.commit("vm", ABSENT, b"two", own_session, ("ended",))
        assert reply == Stale(version=version, value=b"one")
        assert store.read("vm") == Versioned(version=version, value=b"one")
