"""The window: how many requests a client may have in flight, and which operation sends next.

The size follows the store's delay, as in delay-based congestion control. The *base delay* is what a
request takes if it does not queue behind others of this client. A reply that takes little longer
enlarges a full window. A slow reply or a failure shrinks it.

Each request that has few others beside it measures the base delay again. So if the store becomes
more distant, the window shrinks once, learns the new delay, and grows again.

The window is not needed for safety. protocol/flow.py applies it to the operations.
"""

from __future__ import annotations

from collections import OrderedDict
from enum import IntEnum, auto
from math import inf

from distjob.protocol.effects import Signal

MIN_SIZE = 4
INITIAL_SIZE = 32
"""Several clients can send this many requests at once before any of them has seen a slow reply."""
RESET_AFTER = 10.0
"""Seconds of light load after which the size is outdated, and returns to `INITIAL_SIZE`."""
REQUEST_TIMEOUT = 2.0
"""The default timeout of the stores, in seconds."""
QUEUEING_SHARE = 0.2
"""The part of the time between base delay and timeout that a request may queue in the store.

It is small because the window doubles once more before the first slow reply arrives.
"""
SLOW_REPLY = 0.4
"""Seconds from which replies are too slow for the fixed deadline of a call such as `try_begin`."""
FAIR_TURN = 16
"""One in this many places ignores the priorities, so that no kind of work starves.

It exceeds the requests of a job with limits. Otherwise, calls would start faster than they finish.
"""


class Priority(IntEnum):
    """Why an operation needs a place in the window, from the most urgent reason to the least."""

    IMMEDIATE = auto()
    """The request serves the whole session, as a renewal does, and never waits."""
    HELD = auto()
    """The request is for a held job, for which other clients may be waiting."""
    STARTED = auto()
    """The request continues a call, whose earlier requests would otherwise be wasted."""
    QUERY = auto()
    """The request starts a query, or is periodic work. Queries and new jobs take turns."""
    NEW_JOB = auto()


class Window:
    """A semaphore with priorities and an adaptive size. Any object identifies an operation."""

    def __init__(self, min_size: int = MIN_SIZE) -> None:
        self._min_size = min_size
        self.size = float(INITIAL_SIZE)
        self.places: set[object] = set()
        """The operations that have a request in flight, or may send one."""
        self.waiters: dict[object, Priority] = {}
        self.answered_at = -inf
        """When the store last answered a request other than a renewal."""
        self.error_suffix = ""
        """``": <error>"`` if the last request failed, otherwise empty."""
        self.slow_delay = 0.0
        """The delay of a recent slow reply. 0 if there is none, or the store has hung since."""
        self._slow_at = -inf
        self.reported_at = -inf
        """When a long wait was last reported."""
        self._queues = {priority: OrderedDict[object, Signal]() for priority in Priority}
        self._turn = 0
        """How many places have gone to waiters."""
        self._last_turn = dict.fromkeys(Priority, 0)
        self._base_delays: dict[type, float] = {}
        """By type of request, because a slow disk delays only the writes."""
        self._busy_at = -inf

    def is_full(self) -> bool:
        """Return whether an operation without a place would have to wait."""
        return len(self.places) >= self.size

    def try_enter(self, operation: object) -> bool:
        """Take a place if one is free and no operation waits. `leave` must follow."""
        if self.waiters or len(self.places) >= self.size:
            return False
        self.places.add(operation)
        return True

    def enqueue(self, operation: object, priority: Priority, signal: Signal) -> None:
        """Wait for a place, in exchange for the present one. `leave` must follow.

        ``signal`` is set when ``operation`` is in `places`, which can be at once.
        """
        self.waiters[operation] = priority
        self._queues[priority][operation] = signal
        self.places.discard(operation)
        self._fill()

    def leave(self, operation: object) -> None:
        """Free the place of ``operation``, or end its wait. Safe to call twice."""
        self.places.discard(operation)
        if not self.waiters:
            return
        if operation in self.waiters:
            del self._queues[self.waiters[operation]][operation], self.waiters[operation]
        self._fill()

    def note_reply(self, kind: type, in_flight: int, sent_at: float, now: float) -> None:
        """Adapt the size to the delay of a request that was sent as one of ``in_flight``."""
        self.answered_at, self.error_suffix = now, ""
        delay, base = now - sent_at, self._base_delays.get(kind, 0.0)
        if delay >= SLOW_REPLY or self.slow_delay:
            self.note_delay(delay, now)
        if in_flight <= MIN_SIZE or delay < base:
            base = self._base_delays[kind] = delay
        if len(self.places) >= self.size / 2:
            self._busy_at = now
        elif in_flight <= MIN_SIZE and now > self._busy_at + RESET_AFTER:
            self.size = INITIAL_SIZE
        if delay == base and not self.waiters:  # the usual case: nothing has queued anywhere
            return
        # A store that answers after the default timeout runs with a higher one.
        headroom = REQUEST_TIMEOUT - base if base < REQUEST_TIMEOUT else base / 2
        lateness = (delay - base) / (QUEUEING_SHARE * headroom)
        if lateness > 1:
            # A very late reply counts more than several prompt ones: on a pool of connections, some
            # requests time out while most are prompt. The replies to one window only halve it.
            self._shrink(min(lateness**2 / 2, max(0.0, self.size - in_flight / 2)))
        elif self.waiters:
            # One place for each reply doubles the window, and so the delay of a saturated store.
            # If that would come close to the timeout, the window grows more slowly.
            self.size += 1 if 2 * delay <= headroom else headroom / (2 * delay)

    def note_delay(self, delay: float, now: float) -> None:
        """Update `slow_delay`. A faster reply replaces it only after `RESET_AFTER`."""
        if delay >= self.slow_delay or now > self._slow_at + RESET_AFTER:
            self.slow_delay, self._slow_at = (delay if delay >= SLOW_REPLY else 0.0), now

    def note_failure(self, error: Exception) -> None:
        """Shrink the window after a request that the store did not serve."""
        self.error_suffix = f": {error}"
        self._shrink(0.5)

    def _shrink(self, places: float) -> None:
        self.size = max(self._min_size, min(self.size, len(self.places)) - places)

    def _fill(self) -> None:
        """Give the free places to the next waiters. If interrupted, the next call continues."""
        while self.waiters and len(self.places) < self.size:
            priority = self._next_priority()
            queue = self._queues[priority]
            operation = next(iter(queue))
            queue[operation].set()
            self.places.add(operation)
            del queue[operation], self.waiters[operation]
            self._turn = self._last_turn[priority] = self._turn + 1

    def _next_priority(self) -> Priority:
        """Return the priority whose first waiter gets the next place."""
        waiting = [priority for priority, queue in self._queues.items() if queue]
        if waiting[0] >= Priority.QUERY or self._turn % FAIR_TURN == FAIR_TURN - 1:
            return min(waiting, key=self._last_turn.__getitem__)
        return waiting[0]
