"""Bound the handlers of one name in one worker.

At most ``size`` handlers work at once. A handler that waits for permits does not work, so another
job can start beside it. But it has a thread, so only ``size`` handlers may wait. They get that
right when they start, which is in the order of their jobs' age. Any other handler that finds its
permits taken is interrupted, and its job waits without an owner.

A job without an owner has no place in a queue, so other callers could pass it for ever. Therefore
``size`` more handlers may wait, each for resources for which no other one does. A job that has
permits can be part of a deadlock, which is only found in the queues, and such jobs have
``size`` further places.
"""

from __future__ import annotations

import threading
from typing import Literal

from distjob._util.locks import signal_safe


class Pool:
    """The state of each attempt with one handler. All methods are thread-safe."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._lock = signal_safe(threading.RLock())
        self._states: dict[object, Literal["working", "waiting", "ready"]] = {}
        """An attempt is ready if its wait is over, but ``size`` others are working."""
        self._may_wait: dict[object, tuple[str, ...]] = {}
        """The attempts that may wait, each with its resources once they are known."""

    def has_room(self) -> bool:
        """Return whether another handler can start."""
        with self._lock:
            return sum(state != "waiting" for state in self._states.values()) < self._size

    def has_room_to_wait(self, resources: tuple[str, ...], *, has_permits: bool) -> bool:
        """Return whether a handler that starts now may wait for these ``resources``."""
        with self._lock:
            is_first = bool(resources) and resources not in self._may_wait.values()
            return len(self._may_wait) < self._size * (3 if has_permits else 2 if is_first else 1)

    def add(
        self, attempt: object, resources: tuple[str, ...] = (), *, has_permits: bool = False
    ) -> None:
        """Add an attempt. Its handler can start once `start_working` has returned True."""
        with self._lock:
            self._states[attempt] = "ready"
            if self.has_room_to_wait(resources, has_permits=has_permits):
                self._may_wait[attempt] = resources

    def remove(self, attempt: object) -> None:
        """Remove an attempt, if it is still there."""
        with self._lock:
            self._states.pop(attempt, None)
            self._may_wait.pop(attempt, None)

    def start_waiting(
        self, attempt: object, resources: tuple[str, ...], *, has_permits: bool
    ) -> bool:
        """Let an attempt wait for permits, or return False if it must not."""
        with self._lock:
            if attempt in self._may_wait or (
                attempt in self._states
                and self.has_room_to_wait(resources, has_permits=has_permits)
            ):
                self._states[attempt], self._may_wait[attempt] = "waiting", resources
            return attempt in self._may_wait

    def start_working(self, attempt: object, *, is_aborted: bool) -> bool:
        """Let an attempt work, or return False if it must ask again. It precedes new jobs.

        An aborted one only cleans up, and must not wait for the others.
        """
        with self._lock:
            if attempt not in self._states:
                return False
            working = sum(state == "working" for state in self._states.values())
            may_work = is_aborted or working < self._size
            self._states[attempt] = "working" if may_work else "ready"
            return may_work
