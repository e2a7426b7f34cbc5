"""A bounded pool of blocking connections, which a signal handler that raises cannot exhaust.

A plain pool fails a call when Redis refuses a new connection, and an exception from a signal
handler deadlocks its semaphore. redis-py's would also reconnect without our checks of the server.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Callable, Iterator
from math import inf
from operator import call
from typing import Any

from distjob._util import clock

MAX_CONNECTIONS = 16
"""The most connections for commands. More threads than this gain little under the GIL."""
IDLE_TIMEOUT = 10.0
"""Seconds without a command after which `Pool.close_spare` closes a connection."""


class Slot:
    """The right to have one connection. A slot that its owner loses is free once it is deleted."""

    __slots__ = ("__weakref__", "connection", "generation", "is_suspect", "used_at")

    def __init__(self, generation: int) -> None:
        self.connection: Any = None
        self.generation = generation
        self.is_suspect = False
        self.used_at = 0.0


class Pool:
    """Lends slots, the most recently used one first. It never waits, and takes no lock.

    Args:
        discard: Closes a connection. It may be called twice for the same one.
    """

    def __init__(self, discard: Callable[[Any], None]) -> None:
        self._discard = discard
        self.idle: deque[Slot] = deque()
        """The free slots, the most recently used one last."""
        self._slots: dict[weakref.ref[Slot], Any] = {}
        """All slots in use or idle, with their connections."""
        self._generation = 0
        """The number of calls of `drop`."""

    def take(self) -> Slot | None:
        """Return an idle slot, if there is one."""
        try:
            while (slot := self.idle.pop()).generation != self._generation:
                self.remove(slot)
        except IndexError:
            return None
        return slot

    def add(self) -> Slot | None:
        """Return a new slot without a connection, or None if the pool is full."""
        slot = Slot(self._generation)
        self._slots[weakref.ref(slot)] = None  # before counting, so that other threads count it too
        if self.room() >= 0:
            return slot
        self.remove(slot)
        return None

    def room(self) -> int:
        """Return how many slots can be added. Suspect ones must not prevent their replacement."""
        self._forget_lost()
        return MAX_CONNECTIONS - len([slot for slot in self._live_slots() if not slot.is_suspect])

    def has_connection(self, *, or_suspect: bool = False) -> bool:
        """Return whether a connection is open, be it idle or in use."""
        for slot in self._live_slots():  # no generator: an interrupted one would keep its slot
            is_open = slot.connection is not None and slot.generation == self._generation
            if is_open and (or_suspect or not slot.is_suspect):
                return True
        return False

    def fill(self, slot: Slot, connection: Any) -> None:
        """Put a new connection into ``slot``."""
        slot.connection = self._slots[weakref.ref(slot)] = connection

    def give_back(self, slot: Slot) -> None:
        """Return a slot whose connection is ready for the next command."""
        slot.used_at = clock.monotonic()
        if slot.generation == self._generation:
            self.idle.append(slot)
        else:
            self.remove(slot)

    def remove(self, slot: Slot) -> None:
        """Close the connection of ``slot``, if any, and free its place."""
        if slot.connection is not None:
            self._discard(slot.connection)
        self._slots.pop(weakref.ref(slot), None)

    def drop(self) -> None:
        """Close the idle connections now, and the others when they are given back."""
        self._generation += 1
        self._close_oldest(keep=0, used_before=inf)

    def close_spare(self) -> None:
        """Close the connections that have been idle for `IDLE_TIMEOUT`, except for one."""
        self._close_oldest(keep=1, used_before=clock.monotonic() - IDLE_TIMEOUT)
        self._forget_lost()

    def _close_oldest(self, keep: int, used_before: float) -> None:
        while len(self.idle) > keep:
            try:
                if self.idle[0].used_at >= used_before:
                    return
                slot = self.idle.popleft()
            except IndexError:  # another thread has taken the last one
                return
            self.remove(slot)

    def _live_slots(self) -> Iterator[Slot]:
        return filter(None, map(call, self._slots.copy()))

    def _forget_lost(self) -> None:
        """Free the slots whose owners were interrupted before they could return them."""
        for reference in self._slots.copy():
            if reference() is None and (connection := self._slots.pop(reference, None)):
                self._discard(connection)
