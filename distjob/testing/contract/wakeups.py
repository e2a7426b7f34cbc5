"""Contract tests for wake-ups: which sessions a commit wakes, and when `receive` returns.

A wake-up is an event that notifies a session of a changed value.

``commit(vm, expected_version, value, author, wake)`` is a compare-and-set.
``committed(store, vm, value, author, *wake)`` overwrites a value and returns its new version.
``author`` is the session that writes, and ``wake`` names the sessions to notify.
A value of None deletes the VM's value.
"""

from __future__ import annotations

from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor

from distjob._util import clock
from distjob.store import ABSENT, Committed, Store, Woken
from distjob.testing.contract.helpers import (
    EVENT_TIMEOUT,
    TTL,
    Connect,
    Receiving,
    committed,
    increment,
    receive_woken,
)


class WakeUps:
    """Wake-ups for a VM arrive in order and only at the named sessions. The last one always does.

    The fixtures come from `StoreContract`. ``own_session`` is the id of a live session on
    ``store``.
    """

    def test_commit_wakes_exactly_the_named_sessions(self, connect: Connect) -> None:
        stores = [connect() for _ in range(3)]
        first, second, bystander = (store.open_session(TTL, "waiter") for store in stores)
        first_version = committed(stores[2], "vm-1", b"one", bystander, first, second)
        second_version = committed(stores[2], "vm-2", b"two", bystander, bystander)
        woken = [Woken(vm="vm-1", version=first_version, value=b"one")]
        assert receive_woken(stores[0], first, first_version) == woken
        assert receive_woken(stores[1], second, first_version) == woken
        assert receive_woken(stores[2], bystander, second_version) == [
            Woken(vm="vm-2", version=second_version, value=b"two")
        ]

    def test_session_can_be_woken_by_its_own_commit(self, store: Store, own_session: str) -> None:
        version = committed(store, "vm", b"x", own_session, own_session)
        assert receive_woken(store, own_session, version) == [
            Woken(vm="vm", version=version, value=b"x")
        ]

    def test_removal_sends_wake_up_without_value(self, store: Store, own_session: str) -> None:
        committed(store, "vm", b"x", own_session)
        version = committed(store, "vm", None, own_session, own_session)
        assert receive_woken(store, own_session, version) == [
            Woken(vm="vm", version=version, value=None)
        ]

    def test_naming_a_session_twice_still_wakes_it(self, store: Store, own_session: str) -> None:
        version = committed(store, "vm", b"x", own_session, own_session, own_session)
        assert receive_woken(store, own_session, version)[-1].version == version

    def test_wake_ups_of_one_vm_arrive_in_order_including_the_last(
        self, store: Store, connect: Connect, own_session: str
    ) -> None:
        waiter = connect()
        waiting = waiter.open_session(TTL, "waiter")
        versions = [committed(store, "vm", b"%d" % n, own_session, waiting) for n in range(50)]
        woken = receive_woken(waiter, waiting, versions[-1])
        assert [event.version for event in woken] == sorted({event.version for event in woken})
        assert {event.version for event in woken} <= set(versions)
        for event in woken:
            assert event.value in (b"%d" % versions.index(event.version), None)

    def test_wake_up_is_delivered_only_once(self, store: Store, own_session: str) -> None:
        first = committed(store, "vm", b"x", own_session, own_session)
        receive_woken(store, own_session, first)
        assert store.keep_alive(own_session)
        second = committed(store, "vm", b"x", own_session, own_session)
        assert [event.version for event in receive_woken(store, own_session, second)] == [second]

    def test_wake_up_ends_pending_receive(self, store: Store, connect: Connect) -> None:
        waiter = connect()
        waiting = waiter.open_session(TTL, "waiter")
        own_session = store.open_session(TTL, "me")
        assert list(waiter.receive(waiting, 0.0)) == []
        receiving = Receiving(waiter, waiting, EVENT_TIMEOUT)
        version = committed(store, "vm", b"x", own_session, waiting)
        assert receiving.result() == [Woken(vm="vm", version=version, value=b"x")]
        assert receiving.seconds < 2

    def test_no_wake_up_is_lost_when_clients_alternate(self, connect: Connect) -> None:
        """Two clients take turns to commit and wake each other. One lost wake-up blocks both."""
        stores = [connect(), connect()]
        sessions = [store.open_session(30.0, "worker") for store in stores]

        def take_turns(number: int) -> None:
            store, version = stores[number], ABSENT
            for turn in range(number, 100, 2):
                if turn:
                    version = _wait_for_value(store, sessions[number], b"%d" % turn)
                reply = store.commit(
                    "vm", version, b"%d" % (turn + 1), sessions[number], (sessions[1 - number],)
                )
                assert isinstance(reply, Committed)

        with ThreadPoolExecutor(2) as pool:
            list(pool.map(take_turns, range(2)))
        assert stores[0].read("vm").value == b"100"

    def test_receive_without_events_returns_at_timeout(
        self, store: Store, own_session: str
    ) -> None:
        for timeout in (0.0, 0.2):
            start = clock.monotonic()
            assert list(store.receive(own_session, timeout)) == []
            assert timeout * 0.9 <= clock.monotonic() - start < timeout + 2

    def test_interrupt_ends_pending_receive(self, store: Store, own_session: str) -> None:
        receiving = Receiving(store, own_session, EVENT_TIMEOUT)
        store.interrupt()
        assert receiving.result() == []
        assert receiving.seconds < 2

    def test_early_interrupt_ends_only_the_next_receive(
        self, store: Store, own_session: str
    ) -> None:
        store.interrupt()
        start = clock.monotonic()
        assert list(store.receive(own_session, EVENT_TIMEOUT)) == []
        assert clock.monotonic() - start < 2
        start = clock.monotonic()
        assert list(store.receive(own_session, 0.2)) == []
        assert clock.monotonic() - start >= 0.18

    def test_pending_receive_does_not_block_other_operations(
        self, store: Store, own_session: str
    ) -> None:
        receiving = Receiving(store, own_session, EVENT_TIMEOUT)
        start = clock.monotonic()
        versions = increment(store, "vm", own_session, 10)
        assert store.keep_alive(own_session)
        assert store.read("vm").version == versions[-1]
        assert clock.monotonic() - start < 5
        store.interrupt()
        assert receiving.result() == []

    def test_end_of_watched_session_causes_no_false_events(
        self, store: Store, connect: Connect, own_session: str
    ) -> None:
        """`Ended` is optional. If it arrives, `receive_woken` checks that the session has ended."""
        other = connect()
        watched = other.open_session(TTL, "watched")
        assert store.remaining([watched])[watched] > 0
        other.close_session(watched)
        version = committed(store, "vm", b"x", own_session, own_session)
        receive_woken(store, own_session, version)


def _wait_for_value(store: Store, session: str, value: bytes) -> int:
    """Wait for a wake-up for a commit that wrote ``value``, and return its version."""
    deadline = clock.monotonic() + EVENT_TIMEOUT
    while (left := deadline - clock.monotonic()) > 0:
        events: Iterable[object] = store.receive(session, left)
        for event in events:
            if isinstance(event, Woken) and (event.value or store.read(event.vm).value) == value:
                return event.version
    msg = f"never woken with {value!r}"
    raise AssertionError(msg)
