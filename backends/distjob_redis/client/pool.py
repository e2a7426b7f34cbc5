"""A bounded pool of blocking connections, which a signal handler that raises cannot exhaust.

With redis-py's pool, a begin and end take 10 to 11 % more CPU time (redis-py 8.2; medians of 150
alternating rounds). That pool would also reconnect without our checks of the server.
"""

from __future__ import annotations

import threading
import weakref
from collections import deque
from collections.abc import Callable
from math import inf
from typing import Any

from distjob._util import clock
from distjob._util.deadline import left
from distjob.backend.interrupts import ThreadEvent

MAX_CONNECTIONS = 16
"""The most connections for commands. More threads than this gain little under the GIL."""
IDLE_TIMEOUT = 10.0
"""Seconds without a command after which `Pool.close_spare` closes a connection."""
_RECHECK_INTERVAL = 1.0
"""Seconds after which a waiter looks for a free slot itself, in case a wake-up was interrupted."""


class Slot:
    """The right to have one connection. A slot that its owner loses is free once it is deleted."""

    __slots__ = ("__weakref__", "connection", "used_at")

    def __init__(self) -> None:
        self.connection: Any = None
        self.used_at = 0.0


class _Waiter:
    __slots__ = ("ready", "slot")

    def __init__(self) -> None:
        self.ready = ThreadEvent()
        self.slot: Slot | None = None


class Pool:
    """Lends slots: the most recently used one first, and to waiters in the order of their arrival.

    Args:
        discard: Closes a connection. It may be called twice for the same one.
    """

    def __init__(self, discard: Callable[[Any], None]) -> None:
        self._discard = discard
        self._idle: deque[Slot] = deque()
        """The free slots that have a connection, the most recently used one last."""
        self._slots: dict[weakref.ref[Slot], Any] = {}
        """All slots in use or idle, with their connections."""
        self._waiters: deque[_Waiter] = deque()
        self._progress_at = -inf
        """When a waiter last got a connection that works."""
        self._lock = threading.RLock()  # reentrant, because a signal handler may use the store

    def take(self, timeout: float) -> Slot | None:
        """Return a slot, with or without a connection.

        Returns None at the call's deadline, or if no command has ended for ``timeout`` seconds.
        """
        if not self._waiters:
            try:
                return self._idle.pop()
            except IndexError:
                pass
        waiter, started_at = _Waiter(), clock.monotonic()
        try:
            self._waiters.append(waiter)
            while True:
                self._serve_waiters()
                seconds = left(max(started_at, self._progress_at) + timeout - clock.monotonic())
                if (
                    waiter.slot
                    or seconds <= 0
                    or waiter.ready.wait(min(seconds, _RECHECK_INTERVAL))
                ):
                    break
        finally:
            with self._lock:
                if waiter in self._waiters:
                    self._waiters.remove(waiter)
        return waiter.slot

    def fill(self, slot: Slot, connection: Any) -> None:
        """Put a new connection into ``slot``."""
        slot.connection = self._slots[weakref.ref(slot)] = connection

    def give_back(self, slot: Slot) -> None:
        """Return a slot whose connection is ready for the next command."""
        slot.used_at = clock.monotonic()
        self._idle.append(slot)
        if self._waiters:
            self._serve_waiters()

    def remove(self, slot: Slot) -> None:
        """Close the connection of ``slot``, if any, and free its place."""
        if slot.connection is not None:
            self._discard(slot.connection)
        self._slots.pop(weakref.ref(slot), None)
        if self._waiters:
            self._serve_waiters()

    def close_idle(self) -> None:
        """Close all idle connections."""
        self._close_oldest(keep=0, used_before=inf)

    def close_spare(self) -> None:
        """Close the connections that have been idle for `IDLE_TIMEOUT`, except for one."""
        self._close_oldest(keep=1, used_before=clock.monotonic() - IDLE_TIMEOUT)
        self._forget_lost()

    def _close_oldest(self, keep: int, used_before: float) -> None:
        while len(self._idle) > keep:
            try:
                if self._idle[0].used_at >= used_before:
                    return
                slot = self._idle.popleft()
            except IndexError:  # another thread has taken the last one
                return
            self.remove(slot)

    def _serve_waiters(self) -> None:
        with self._lock:
            while self._waiters and (slot := self._free_slot()):
                waiter = self._waiters[0]
                waiter.slot = slot
                self._waiters.popleft()  # only now: a waiter that has no slot must stay in line
                waiter.ready.set()

    def _free_slot(self) -> Slot | None:
        try:
            slot = self._idle.pop()
        except IndexError:
            self._forget_lost()
            if len(self._slots) >= MAX_CONNECTIONS:
                return None
            slot = Slot()
            self._slots[weakref.ref(slot)] = None
        else:
            self._progress_at = slot.used_at
        return slot

    def _forget_lost(self) -> None:
        """Free the slots whose owners were interrupted before they could return them."""
        for reference in self._slots.copy():
            if reference() is None and (connection := self._slots.pop(reference, None)):
                self._discard(connection)
