"""Fault tests for delayed requests: a change that arrives after `Store.settle` is not applied.

``commit(vm, expected_version, value, author, wake)`` is a compare-and-set.
``author`` is the session that writes, and ``wake`` names the sessions to notify.
"""

from __future__ import annotations

import threading

from distjob._util import clock
from distjob.errors import BackendUnavailable
from distjob.store import ABSENT, Committed, Store, Versioned
from distjob.testing.contract.appending import append, log_entries
from distjob.testing.contract.faults.base import (
    DELIVERY_TIME,
    TTL,
    Connect,
    FaultFixtures,
    assert_value_stays,
    commit_with_retry,
    failed,
)
from distjob.testing.contract.faults.replies import TARGET_VM, impatient
from distjob.testing.contract.helpers import EVENT_TIMEOUT, try_until
from distjob.testing.contract.ranges import put, with_ranges
from distjob.testing.tcp_proxy import Proxy


class DelayedRequests(FaultFixtures):
    """After `settle` returns, no earlier request of the session can change a value.

    ``failed`` returns the `BackendUnavailable` that a call raises. Its ``unanswered`` flag means
    that the change may have been applied. ``through`` is a store that is connected through
    ``proxy``.
    """

    def test_delayed_commit_arriving_after_settle_is_not_applied(
        self, connect: Connect, proxy: Proxy
    ) -> None:
        store, session = impatient(connect, proxy)
        proxy.hold_next_request(holding=TARGET_VM.encode())
        assert failed(lambda: store.commit(TARGET_VM, ABSENT, b"late", session, ())).unanswered
        assert proxy.holding.is_set(), "the request never reached the proxy"
        proxy.cut()
        try_until(lambda: store.settle(session))
        assert try_until(lambda: store.read(TARGET_VM)) == Versioned(version=ABSENT, value=None)
        proxy.release()
        assert_value_stays(store, TARGET_VM, None)
        try_until(lambda: store.commit(TARGET_VM, ABSENT, b"next", session, ()))
        assert try_until(lambda: store.read(TARGET_VM)).value == b"next"
        assert try_until(lambda: store.keep_alive(session))

    def test_delayed_range_commit_arriving_after_settle_is_not_applied(
        self, connect: Connect, proxy: Proxy
    ) -> None:
        plain, session = impatient(connect, proxy)
        store = with_ranges(plain)
        first = try_until(lambda: put(store, "r", "a", b"one", session))
        proxy.hold_next_request(holding=b"a late value")
        error = failed(
            lambda: store.commit_range("r", "a", first.version, b"a late value", session)
        )
        assert error.unanswered
        assert proxy.holding.is_set(), "the request never reached the proxy"
        proxy.cut()
        try_until(lambda: store.settle(session))
        proxy.release()
        threading.Event().wait(DELIVERY_TIME)
        assert try_until(lambda: store.read_range("r", "a")) == first

    def test_delayed_append_arriving_after_settle_is_not_applied(
        self, connect: Connect, proxy: Proxy
    ) -> None:
        store, session = impatient(connect, proxy)
        commit_with_retry(store, TARGET_VM, session, value=b"one")
        proxy.hold_next_request(holding=b"a late line")
        assert failed(lambda: store.append(TARGET_VM, b"a late line", session)).unanswered
        assert proxy.holding.is_set(), "the request never reached the proxy"
        proxy.cut()
        try_until(lambda: store.settle(session))
        assert try_until(lambda: store.read(TARGET_VM)).value == b"one"
        proxy.release()
        assert_value_stays(store, TARGET_VM, b"one")
        assert log_entries(append_once(store, TARGET_VM, b"next", session).value) == [b"next"]

    def test_commit_with_lost_reply_has_final_outcome_after_settle(
        self, through: Store, proxy: Proxy
    ) -> None:
        session = through.open_session(TTL, "me")
        for _ in range(5):  # some servers abort a request when its connection closes
            proxy.drop_next_reply(to=TARGET_VM.encode())
            assert failed(lambda: through.commit(TARGET_VM, ABSENT, b"one", session, ())).unanswered
            try_until(lambda: through.settle(session))
            current = try_until(lambda: through.read(TARGET_VM))
            assert_value_stays(through, TARGET_VM, current.value)
            if current.value == b"one":
                return
        raise AssertionError("none of the commits was applied")

    def test_commits_succeed_after_timed_out_settle_is_retried(
        self, connect: Connect, proxy: Proxy
    ) -> None:
        """This must hold whether or not the server executed the first `settle`."""
        store, session = impatient(connect, proxy)
        proxy.stall()
        failed(lambda: store.settle(session))
        proxy.flow()
        try_until(lambda: store.settle(session))
        deadline = clock.monotonic() + TTL / 2
        while not isinstance(store.commit("vm", ABSENT, b"x", session, ()), Committed):
            assert clock.monotonic() < deadline, "the timed-out settle still blocks commits"


def append_once(store: Store, vm: str, line: bytes, author: str) -> Versioned:
    """Append ``line`` and return the value. After a timeout, retry only if the line is missing."""
    deadline = clock.monotonic() + EVENT_TIMEOUT
    while True:
        assert clock.monotonic() < deadline, "the store did not accept the append"
        try:
            return append(store, vm, line, author)
        except BackendUnavailable:
            try_until(lambda: store.settle(author))
        current = try_until(lambda: store.read(vm))
        if line in log_entries(current.value):
            return current
