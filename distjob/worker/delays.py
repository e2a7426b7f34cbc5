"""Tell a lease that a blocked event loop has lost from one that an outage has lost.

In both cases the session's renewals time out. But only a blocked loop also delays its timers.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

from distjob.protocol.state import Session

INTERVAL = 0.1
"""The time between two timers, as a fraction of the TTL."""
BLOCKED = 0.4
"""A loop that is late by this fraction of the TTL is blocked. A renewal has 0.57 to spare."""


class LoopDelays:
    """Measures the delays of the running loop in the last TTL of a session."""

    def __init__(self, session: Session, now: Callable[[], float]) -> None:
        self._session, self._now = session, now
        self._loop = asyncio.get_running_loop()
        self._delays: deque[tuple[float, float]] = deque()
        """The start and the end of each delay, on the clock of the session."""
        self._schedule()

    def _schedule(self) -> None:
        self._due = self._loop.time() + INTERVAL * self._session.ttl
        self._timer = self._loop.call_at(self._due, self._measure)

    def _measure(self) -> None:
        now, deadline = self._now(), self._session.deadline
        if (start := now - (self._loop.time() - self._due)) < deadline:
            self._delays.append((start, now))
        while self._delays and self._delays[0][1] < deadline - self._session.ttl:
            self._delays.popleft()
        self._schedule()

    def finish(self) -> bool:
        """Stop the measurement, and return whether the loop was blocked before the deadline."""
        self._timer.cancel()
        self._measure()  # an overdue timer may not have had its turn
        self._timer.cancel()
        last, ttl = self._session.deadline, self._session.ttl
        late = (min(end, last) - max(start, last - ttl) for start, end in self._delays)
        return sum(max(0.0, seconds) for seconds in late) >= BLOCKED * ttl
