"""Fault tests for lost requests and replies.

`BackendUnavailable.unanswered` must be true if a change may have been applied, and false otherwise.

``commit(vm, expected_version, value, author, wake)`` is a compare-and-set.
``author`` is the session that writes, and ``wake`` names the sessions to notify.
"""

from __future__ import annotations

from collections.abc import Callable

import pytest

from distjob._util import clock
from distjob.errors import BackendUnavailable
from distjob.store import ABSENT, Committed, Missed, Stale, Store, Woken
from distjob.testing.contract.faults.base import (
    TTL,
    Connect,
    FaultFixtures,
    assert_truthful,
    commit_with_retry,
    failed,
    receive_until,
    woken_or_missed,
)
from distjob.testing.contract.helpers import try_until
from distjob.testing.tcp_proxy import Proxy

TARGET_VM = "lost-on-its-way"
"""A distinctive VM name by which the proxy recognizes the request to drop or delay."""
SHORT_TIMEOUT = 0.5
"""The request timeout in seconds for tests that wait for a timeout."""


def impatient(connect: Connect, proxy: Proxy) -> tuple[Store, str]:
    """Return a store with `SHORT_TIMEOUT` and its session. A busy machine may need retries."""
    store = try_until(lambda: connect(proxy.address, timeout=SHORT_TIMEOUT))
    return store, try_until(lambda: store.open_session(TTL, "me"))


def unanswered(operation: Callable[[], object]) -> bool:
    """Return whether ``operation`` fails with an unknown outcome. Return False if it succeeds."""
    try:
        operation()
    except BackendUnavailable as error:
        return error.unanswered
    return False


class Replies(FaultFixtures):
    """A store never sends a change twice, and never reports an uncertain outcome as certain.

    ``through`` is a store that is connected through ``proxy``. ``failed`` returns the
    `BackendUnavailable` that a call raises.
    """

    @pytest.mark.parametrize("failure", ["cut", "silent"])
    def test_commit_with_lost_reply_is_unanswered_and_applied_once(
        self, connect: Connect, proxy: Proxy, failure: str
    ) -> None:
        store, session = impatient(connect, proxy)
        for _ in range(5):  # some servers abort a request when its connection closes
            proxy.dropped.clear()
            (proxy.drop_next_reply if failure == "cut" else proxy.swallow_replies)(
                to=TARGET_VM.encode()
            )
            assert failed(
                lambda: store.commit(TARGET_VM, ABSENT, b"one", session, (session,))
            ).unanswered
            assert proxy.dropped.is_set(), "the request never reached the proxy"
            proxy.cut()
            current = try_until(lambda: store.read(TARGET_VM))
            if current.value is not None:
                break
        assert current.value == b"one"
        reply = try_until(lambda: store.commit(TARGET_VM, ABSENT, b"two", session, ()))
        assert reply == Stale(current.version, b"one")
        events = receive_until(store, session, Missed, Woken(TARGET_VM, current.version, b"one"))
        assert woken_or_missed(events, current.version)
        versions = {current.version}
        for _ in range(5):  # the wake-up may be lost while the store is still reconnecting
            versions.add(
                version := commit_with_retry(store, TARGET_VM, session, session, value=b"three")
            )
            events += receive_until(store, session, Missed, Woken(TARGET_VM, version, b"three"))
            if events[-1] == Woken(TARGET_VM, version, b"three"):
                break
        assert events[-1] == Woken(TARGET_VM, version, b"three")
        woken_versions = {event.version for event in events if isinstance(event, Woken)}
        assert woken_versions <= versions, "the commit was applied twice"

    def test_commit_with_lost_request_is_unanswered_and_not_applied(
        self, through: Store, proxy: Proxy
    ) -> None:
        session = through.open_session(TTL, "me")
        proxy.drop_next_request(holding=TARGET_VM.encode())
        assert failed(
            lambda: through.commit(TARGET_VM, ABSENT, b"one", session, (session,))
        ).unanswered
        assert proxy.dropped.is_set(), "the request never reached the proxy"
        assert try_until(lambda: through.read(TARGET_VM)).value is None
        assert isinstance(
            try_until(lambda: through.commit(TARGET_VM, ABSENT, b"x", session, ())), Committed
        )

    def test_commit_that_times_out_is_unanswered(self, connect: Connect, proxy: Proxy) -> None:
        store, session = impatient(connect, proxy)
        proxy.stall()
        start = clock.monotonic()
        error = failed(lambda: store.commit("vm", ABSENT, b"one", session, ()))
        assert clock.monotonic() - start < TTL / 2, "the timeout is too long to keep the session"
        proxy.flow()
        assert_truthful(error, store, "vm")
        assert try_until(lambda: store.keep_alive(session))

    def test_failed_read_is_never_unanswered(self, connect: Connect, proxy: Proxy) -> None:
        """A read changes nothing, so the store may also retry it."""
        store, session = impatient(connect, proxy)
        commit_with_retry(store, TARGET_VM, session)
        proxy.drop_next_reply(to=TARGET_VM.encode())
        assert not unanswered(lambda: store.read(TARGET_VM))
        assert proxy.dropped.is_set(), "the request never reached the proxy"
        operations: tuple[Callable[[], object], ...] = (
            lambda: store.read(TARGET_VM),
            lambda: store.remaining(["x"]),
            lambda: list(store.scan()),
        )
        for operation in operations:
            assert try_until(lambda: store.read(TARGET_VM)).value == b"x"
            proxy.stall()
            assert not failed(operation).unanswered
            proxy.flow()

    @pytest.mark.parametrize("operation", ["open_session", "keep_alive", "close_session"])
    def test_session_operation_that_times_out_is_unanswered(
        self, connect: Connect, proxy: Proxy, operation: str
    ) -> None:
        store, session = impatient(connect, proxy)
        call: dict[str, Callable[[], object]] = {
            "open_session": lambda: store.open_session(TTL, "me"),
            "keep_alive": lambda: store.keep_alive(session),
            "close_session": lambda: store.close_session(session),
        }
        proxy.stall()
        assert failed(call[operation]).unanswered
        proxy.flow()
        alive = try_until(lambda: store.keep_alive(session))
        assert alive or operation == "close_session"

    def test_request_that_was_never_sent_is_not_unanswered(
        self, connect: Connect, proxy: Proxy
    ) -> None:
        store, session = impatient(connect, proxy)
        proxy.refuse()
        failed(lambda: store.read("vm"))  # makes the store notice that the connection is closed
        operations: tuple[Callable[[], object], ...] = (
            lambda: store.commit("vm", ABSENT, b"one", session, ()),
            lambda: store.keep_alive(session),
            lambda: store.open_session(TTL, "me"),
            lambda: store.close_session(session),
            lambda: store.settle(session),
            lambda: store.read("vm"),
        )
        for operation in operations:
            assert not failed(operation).unanswered
        proxy.accept()
        assert try_until(lambda: store.read("vm")).value is None
