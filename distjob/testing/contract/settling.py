"""Contract tests for `Store.settle`.

When `settle` returns, every commit that the session sent earlier has been applied or never will be.

``commit(vm, expected_version, value, author, wake)`` is a compare-and-set.
``committed(store, vm, value, author, *wake)`` overwrites a value and returns its new version.
``author`` is the session that writes, and ``wake`` names the sessions to notify.
A value of None deletes the VM's value.
"""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from distjob.store import ABSENT, Committed, Gone, Settled, Stale, Store, Versioned
from distjob.testing.contract.helpers import EVENT_TIMEOUT, TTL, Connect, committed, receive_woken


class Settling:
    """`settle` affects only commits in flight. `FaultContract` tests it with delayed requests.

    The fixtures come from `StoreContract`. ``own_session`` is the id of a live session on
    ``store``.
    """

    def test_settle_keeps_applied_commits_and_the_session(
        self, store: Store, own_session: str
    ) -> None:
        version = committed(store, "vm", b"x", own_session, own_session)
        for _ in range(2):
            store.settle(own_session)
        assert store.read("vm") == Versioned(version=version, value=b"x")
        assert [woken.version for woken in receive_woken(store, own_session, version)] == [version]
        assert store.keep_alive(own_session)
        assert store.remaining([own_session])[own_session] > 0

    def test_commit_after_settle_is_applied(self, store: Store, own_session: str) -> None:
        store.settle(own_session)
        first = committed(store, "vm", b"one", own_session)
        for _ in range(3):
            store.settle(own_session)
        reply = store.commit("vm", first, b"two", own_session, (own_session,))
        assert isinstance(reply, Committed)
        assert store.commit("vm", first, b"three", own_session, ()) == Stale(reply.version, b"two")

    def test_settle_of_ended_session_does_not_revive_it(
        self, store: Store, own_session: str
    ) -> None:
        ended = store.open_session(TTL, "ended")
        store.settle(ended)
        store.close_session(ended)
        for session in (ended, "no such session"):
            store.settle(session)
            assert store.remaining([session]) == {session: 0.0}
            assert store.commit("vm", ABSENT, b"x", session, ()) == Gone(frozenset({session}))
        committed(store, "vm", b"x", own_session)

    def test_settle_does_not_affect_other_sessions(
        self, connect: Connect, own_session: str
    ) -> None:
        other = connect()
        other_session = other.open_session(TTL, "other")
        version = committed(other, "vm", b"x", other_session)
        other.settle(other_session)
        store = connect()
        session = store.open_session(TTL, "mine")
        assert isinstance(
            store.commit("vm", version, b"y", session, (other_session, own_session)), Committed
        )

    @pytest.mark.parametrize("value", [b"x", None])
    def test_commit_refused_as_settled_is_not_applied(
        self, store: Store, own_session: str, value: bytes | None
    ) -> None:
        """Four threads commit in a loop while the main thread settles their session."""
        stop = threading.Event()

        def commit(vm: str) -> None:
            current = store.read(vm)
            while not stop.is_set():
                reply = store.commit(vm, current.version, value, own_session, ())
                if isinstance(reply, Settled):
                    assert store.read(vm).version == current.version, "a refused commit was applied"
                else:
                    current = store.read(vm)

        with ThreadPoolExecutor(4) as pool:
            futures = [pool.submit(commit, f"vm-{number}") for number in range(4)]
            try:
                for _ in range(20):
                    store.settle(own_session)
            finally:
                stop.set()
            for future in futures:
                future.result(EVENT_TIMEOUT)
