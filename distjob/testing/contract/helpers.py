"""Timeouts and helper functions for the contract tests. A backend's own tests may use them too.

A wake-up (`Woken`) is an event that notifies a session of a changed value.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from math import inf
from typing import TypeVar

from distjob._util import clock
from distjob.errors import BackendUnavailable
from distjob.store import (
    Committed,
    Ended,
    Missed,
    Stale,
    Store,
    Versioned,
    Woken,
)

T = TypeVar("T")
Connect = Callable[[], Store]

TTL = 30.0
"""The TTL in seconds for sessions that must outlive their test."""
SHORT = 0.3
"""The TTL in seconds for sessions that should expire in a test. The ``short`` fixture raises it
to the store's minimum.
"""
EVENT_TIMEOUT = 20.0
"""The timeout in seconds for an event that must happen."""


def committed(store: Store, vm: str, value: bytes | None, author: str, *wake: str) -> int:
    """Overwrite the value of ``vm``, retrying on conflicts.

    Args:
        store: The store to write to.
        vm: The VM's name.
        value: The new value, or None to remove the value.
        author: The session that commits.
        *wake: The sessions to wake.

    Returns:
        The new version.

    Raises:
        AssertionError: The commit was refused for a reason other than a stale version.
    """
    while True:
        reply = store.commit(vm, store.read(vm).version, value, author, wake)
        if isinstance(reply, Committed):
            return reply.version
        assert isinstance(reply, Stale)


def increment(store: Store, vm: str, author: str, times: int) -> list[int]:
    """Increment the decimal counter in the value of ``vm`` by compare-and-set.

    Only the first attempt reads the value. Later attempts use the previous reply.

    Args:
        store: The store to write to.
        vm: The VM's name.
        author: The session that commits.
        times: The number of increments.

    Returns:
        The version of each successful commit.

    Raises:
        AssertionError: A commit was refused for a reason other than a stale version.
    """
    current: Versioned | Stale = store.read(vm)
    versions: list[int] = []
    while len(versions) < times:
        value = b"%d" % (int(current.value or b"0") + 1)
        reply = store.commit(vm, current.version, value, author, ())
        if isinstance(reply, Committed):
            versions.append(reply.version)
            current = Versioned(version=reply.version, value=value)
        else:
            assert isinstance(reply, Stale), reply
            current = reply
    return versions


def wait_until_ended(store: Store, session: str, patience: float = EVENT_TIMEOUT) -> None:
    """Poll until ``session`` has ended.

    The poll interval is at most 0.1 s, because some stores cannot predict when a session expires.

    Args:
        store: The store to poll.
        session: The session's id.
        patience: The timeout in seconds, 20 by default.

    Raises:
        AssertionError: The session is still alive after the timeout.
    """
    last_seen_alive(store, session, patience)


def last_seen_alive(store: Store, session: str, patience: float = EVENT_TIMEOUT) -> float:
    """Wait like `wait_until_ended`. Return when the last poll that found the session was sent.

    The session was certainly alive at that time, however slow this process is.
    """
    alive_at, asked_at = -inf, clock.monotonic()
    deadline, pause = asked_at + patience, threading.Event()
    while (left := store.remaining([session])[session]) > 0:
        assert asked_at < deadline, "the session never ended"
        pause.wait(min(left + 0.005, 0.1))
        alive_at, asked_at = asked_at, clock.monotonic()
    return alive_at


def try_until(call: Callable[[], T]) -> T:
    """Retry ``call`` every 0.1 s while it raises `BackendUnavailable`.

    Args:
        call: A store operation without arguments.

    Returns:
        The first result of ``call``.

    Raises:
        AssertionError: The store is still unavailable after `EVENT_TIMEOUT` seconds.
    """
    deadline = clock.monotonic() + EVENT_TIMEOUT
    pause = threading.Event()
    while True:
        try:
            return call()
        except BackendUnavailable:
            assert clock.monotonic() < deadline, (
                f"the store is still unavailable after {EVENT_TIMEOUT} s"
            )
            pause.wait(0.1)


def receive_woken(store: Store, session: str, last: int, vm: str = "") -> list[Woken]:
    """Receive events until a wake-up with version ``last`` or later arrives.

    Args:
        store: The store that opened ``session``.
        session: The session that receives.
        last: The version to wait for.
        vm: The VM that the awaited wake-up must be for. By default, any VM.

    Returns:
        All wake-ups that were received, in order.

    Raises:
        AssertionError: The wake-up did not arrive within `EVENT_TIMEOUT` seconds, or the store sent
            `Ended` for a live session.
    """
    deadline = clock.monotonic() + EVENT_TIMEOUT
    woken: list[Woken] = []
    while not any(event.version >= last and vm in ("", event.vm) for event in woken):
        left = deadline - clock.monotonic()
        assert left > 0, f"no wake-up with version {last} arrived; received {woken}"
        for event in store.receive(session, left):
            if isinstance(event, Woken):
                woken.append(event)
            elif isinstance(event, Ended):
                assert store.remaining([event.session]) == {event.session: 0.0}
            else:
                assert isinstance(event, Missed)
    return woken


class Receiving:
    """A `Store.receive` call in a background thread. ``seconds`` is set to its duration."""

    def __init__(self, store: Store, session: str, timeout: float) -> None:
        self.seconds = 0.0
        self._args = (store, session, timeout)
        self._started = threading.Event()
        self._pool = ThreadPoolExecutor(1)
        self._future = self._pool.submit(self._receive)
        self._started.wait(EVENT_TIMEOUT)

    def _receive(self) -> Sequence[object]:
        store, session, timeout = self._args
        start = clock.monotonic()
        self._started.set()
        events = store.receive(session, timeout)
        self.seconds = clock.monotonic() - start
        return events

    def result(self) -> Sequence[object]:
        """Wait for the call to finish and return its events."""
        with self._pool:
            return self._future.result(EVENT_TIMEOUT)
