"""Decide when the stop of a worker interrupts one handler.

A handler that is in a step gets `STEP_GRACE` to finish it. A short libvirt call is never
interrupted. Once a handler was interrupted, it aborts no work and stores no result.
"""

from __future__ import annotations

import math
import sys
from asyncio import CancelledError
from collections.abc import Callable, Iterator
from contextlib import contextmanager

STEP_GRACE = 5.0
"""Seconds for which a stop lets a step go on. Container runtimes kill a process after 10."""


def is_cancellation(error: BaseException) -> bool:
    """Return whether ``error`` cancels a task. Without a stop, the handler itself has done so."""
    return isinstance(error, CancelledError)


def cause_of_timeout(error: TimeoutError) -> BaseException | None:
    """Return the cause of ``error``. Before Python 3.11.3, asyncio sets only its context."""
    if sys.version_info < (3, 11, 3) and isinstance(error.__context__, CancelledError):
        return error.__cause__ or error.__context__
    return error.__cause__


def follows_timeout(error: BaseException) -> bool:
    """Return whether ``error`` is that of an asyncio timeout, or was raised in its ``except``."""
    return any(
        isinstance(each, TimeoutError) and isinstance(cause_of_timeout(each), CancelledError)
        for each in (error, error.__context__)
    )


class Stop:
    """The stop of a worker, as one attempt sees it."""

    def __init__(self, is_requested: Callable[[], bool], now: Callable[[], float]) -> None:
        self.is_requested, self._now = is_requested, now
        self.is_in_step = self._has_interrupted = False
        self.is_forced: Callable[[], bool] = lambda: False
        """Whether all tasks were cancelled, as at the end of `asyncio.run`."""
        self.short_calls: set[object] = set()
        self._grace_until = math.inf

    def is_due(self) -> bool:
        """Return whether the handler's waits and long calls must end."""
        if not self.is_requested():
            return False
        if self._has_interrupted or not self.is_in_step:
            return True
        self._grace_until = min(self._grace_until, self._now() + STEP_GRACE)
        return self._now() >= self._grace_until

    def deliver_if_due(self) -> bool:
        """If the stop is due, note that the caller interrupts the handler, and return True."""
        return self.is_due() and self.deliver()

    def deliver(self) -> bool:
        """If a stop is requested, note that the caller interrupts the handler, and return True."""
        if self.is_requested():
            self._has_interrupted = True
        return self._has_interrupted

    def was_interrupted(self) -> bool:
        """Return whether the handler has got the exception of a stop."""
        return self._has_interrupted or self.is_forced()

    @contextmanager
    def short_call(self) -> Iterator[None]:
        """Keep the handler's task from being cancelled during the block."""
        self.short_calls.add(call := object())
        try:
            yield
        finally:
            self.short_calls.remove(call)
