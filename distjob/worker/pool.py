"""Bound the handlers of one name in one worker.

At most ``size`` handlers work at once. A handler that waits for permits does not work, so another
job can start beside it. But it has a thread, so only ``size`` handlers may wait. They get that
right when they start, which is in the order of their jobs' age. Any other handler that finds its
permits taken is interrupted, and its job waits without an owner.

A job that already has permits can be part of a deadlock, which is only found among the requests in
the queues. So ``size`` more handlers may wait for such jobs.
"""

from __future__ import annotations

import threading
from typing import Literal


class Pool:
    """The state of each attempt with one handler. All methods are thread-safe."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._lock = threading.RLock()
        self._states: dict[object, Literal["working", "waiting", "ready"]] = {}
        """An attempt is ready if its wait is over, but ``size`` others are working."""
        self._may_wait: set[object] = set()

    def has_room(self) -> bool:
        """Return whether another handler can start."""
        with self._lock:
            return sum(state != "waiting" for state in self._states.values()) < self._size

    def has_room_to_wait(self, *, has_permits: bool) -> bool:
        """Return whether a handler that starts now may wait for permits."""
        return len(self._may_wait) < self._size * (2 if has_permits else 1)

    def add(self, attempt: object, *, has_permits: bool = False) -> None:
        """Add an attempt. Its handler can start once `start_working` has returned True."""
        with self._lock:
            self._states[attempt] = "ready"
            if self.has_room_to_wait(has_permits=has_permits):
                self._may_wait.add(attempt)

    def remove(self, attempt: object) -> None:
        """Remove an attempt, if it is still there."""
        with self._lock:
            self._states.pop(attempt, None)
            self._may_wait.discard(attempt)

    def start_waiting(self, attempt: object, *, has_permits: bool) -> bool:
        """Let an attempt wait for permits, or return False if it must not."""
        with self._lock:
            if has_permits and attempt in self._states and self.has_room_to_wait(has_permits=True):
                self._may_wait.add(attempt)
            if attempt in self._may_wait:
                self._states[attempt] = "waiting"
            return attempt in self._may_wait

    def start_working(self, attempt: object) -> bool:
        """Let an attempt work, or return False if it must ask again. It precedes new jobs."""
        with self._lock:
            if attempt not in self._states:
                return False
            has_room = sum(state == "working" for state in self._states.values()) < self._size
            self._states[attempt] = "working" if has_room else "ready"
            return has_room
