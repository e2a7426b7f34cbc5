"""Fault tests for `Store.receive` when its connection breaks, hangs or is closed.

A wake-up (`Woken`) is an event that notifies a session of a changed value.

``committed(store, vm, value, author, *wake)`` overwrites a value and returns its new version.
``author`` is the session that writes, and ``wake`` names the sessions to notify.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from distjob._util import clock
from distjob.errors import BackendUnavailable
from distjob.store import Ended, Missed, Store, Woken
from distjob.testing.contract.faults.base import (
    TTL,
    Connect,
    FaultFixtures,
    commit_with_retry,
    failed,
    receive_until,
    woken_or_missed,
)
from distjob.testing.contract.faults.harness import Harness
from distjob.testing.contract.helpers import EVENT_TIMEOUT, Receiving, committed
from distjob.testing.tcp_proxy import Proxy

NOTIFY_TIMEOUT = 5.0
"""The upper bound in seconds for an immediate notification on a busy machine."""


class Listening(FaultFixtures):
    """Each wake-up is delivered, or a `Missed` event reports that wake-ups may have been lost.

    ``through`` is a store that is connected through ``proxy``. ``failed`` asserts that a call
    raises `BackendUnavailable`.
    """

    def test_wake_up_after_disconnect_is_delivered_or_reported_missed(
        self, through: Store, proxy: Proxy, connect: Connect
    ) -> None:
        direct = connect()
        session, other = through.open_session(TTL, "me"), direct.open_session(TTL, "other")
        assert list(through.receive(session, 0.0)) == []
        for _ in range(3):
            proxy.cut()
            version = committed(direct, "vm", b"x", other, session)
            events = receive_until(through, session, Missed, Woken("vm", version, b"x"))
            assert woken_or_missed(events, version)
        version = committed(direct, "vm", b"last", other, session)
        receive_until(through, session, Woken("vm", version, b"last"))

    def test_wake_up_during_outage_is_delivered_or_reported_missed(
        self, through: Store, proxy: Proxy, connect: Connect
    ) -> None:
        direct = connect()
        session, other = through.open_session(TTL, "me"), direct.open_session(TTL, "other")
        assert list(through.receive(session, 0.0)) == []
        proxy.refuse()
        failed(lambda: through.receive(session, NOTIFY_TIMEOUT))
        version = committed(direct, "vm", b"x", other, session)
        with suppress(BackendUnavailable):
            assert list(through.receive(session, 0.1)) == [], "received an event while disconnected"
        proxy.accept()
        events = receive_until(through, session, Missed, Woken("vm", version, b"x"))
        assert woken_or_missed(events, version)

    def test_receive_detects_half_open_connection(self, connect: Connect, proxy: Proxy) -> None:
        """The connection delivers no data and is never closed."""
        store, direct = connect(proxy.address, ttl=3.0, timeout=1.0), connect()
        session, other = store.open_session(TTL, "me"), direct.open_session(TTL, "other")
        assert list(store.receive(session, 1.2)) == []  # an idle connection must not fail
        proxy.stall()
        start = clock.monotonic()
        failed(lambda: store.receive(session, EVENT_TIMEOUT))
        assert clock.monotonic() - start < 8.0
        version = committed(direct, "vm", b"x", other, session)
        proxy.flow()
        events = receive_until(store, session, Missed, Woken("vm", version, b"x"))
        assert woken_or_missed(events, version)

    def test_receive_fails_on_server_restart_and_then_recovers(
        self, harness: Harness, connect: Connect
    ) -> None:
        harness.need("restart")
        store = connect()
        session = store.open_session(12 * TTL, "me")  # the restart of a container can be slow
        receiving = Receiving(store, session, EVENT_TIMEOUT)
        harness.stop()
        try:
            with pytest.raises(BackendUnavailable):
                receiving.result()
        finally:
            harness.start()
        version = commit_with_retry(store, "vm", session, session)
        assert woken_or_missed(
            receive_until(store, session, Missed, Woken("vm", version, b"x")), version
        )
        assert store.keep_alive(session)

    def test_close_ends_pending_receive(self, connect: Connect) -> None:
        store = connect()
        session = store.open_session(TTL, "me")
        with ThreadPoolExecutor(1) as pool:
            waiting = pool.submit(store.receive, session, 3 * EVENT_TIMEOUT)
            with pytest.raises(TimeoutError):
                waiting.result(0.1)
            start = clock.monotonic()
            store.close()
            error = waiting.exception(EVENT_TIMEOUT)
        assert error is None or (isinstance(error, BackendUnavailable) and "closed" in str(error))
        assert clock.monotonic() - start < NOTIFY_TIMEOUT
        for operation in (lambda: store.read("vm"), lambda: store.receive(session, 1.0)):
            assert "closed" in str(failed(operation))
        store.interrupt()
        store.close()

    def test_new_session_does_not_receive_wake_ups_of_previous_session(
        self, connect: Connect
    ) -> None:
        store, other = connect(), connect()
        old, other_session = store.open_session(TTL, "old"), other.open_session(TTL, "you")
        committed(other, "vm", b"for the old one", other_session, old)
        store.close_session(old)
        new = store.open_session(TTL, "new")
        version = committed(other, "vm", b"for the new one", other_session, new)
        events = receive_until(store, new, Woken("vm", version, b"for the new one"))
        assert [event for event in events if isinstance(event, Woken)] == events[-1:]
        with suppress(BackendUnavailable):
            assert [event for event in store.receive(old, 0.1) if isinstance(event, Woken)] == []

    def test_session_closed_by_another_client_notifies_owner_and_watcher(
        self, harness: Harness, connect: Connect
    ) -> None:
        """A client becomes a watcher of a session by calling `remaining` for it."""
        harness.need("ends")
        store, other = connect(), connect()
        session, other_session = store.open_session(TTL, "me"), other.open_session(TTL, "you")
        assert list(store.receive(session, 0.0)) == []
        assert other.remaining([session])[session] > 0
        receiving = Receiving(store, session, EVENT_TIMEOUT)
        other.close_session(session)
        assert receiving.result() == [Ended(session)]
        assert receiving.seconds < NOTIFY_TIMEOUT
        assert Ended(session) in receive_until(other, other_session, Ended(session))
        assert not store.keep_alive(session)
