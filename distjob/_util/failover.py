"""Let ``connect`` wait while a cluster replaces its leader or primary.

A backend marks an error from connecting if servers have answered and may be about to fail over.
Only such an error is retried, so a store that is down is reported at once. A cluster that has lost
its majority for good looks the same as one in an election, and is reported after the wait.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from distjob._util import clock

MIN_WAIT, MAX_WAIT = 5.0, 20.0
"""The bounds of the wait in seconds. Between them it is one TTL, which a failover must fit in."""
_INTERVAL = 0.25
_MARK = "_is_failover"
_waits: ContextVar[bool] = ContextVar("distjob_waits_for_failover", default=True)


def mark(error: BaseException) -> None:
    """Record that a failover may be the cause of ``error``."""
    setattr(error, _MARK, True)


def is_marked(error: BaseException) -> bool:
    """Return whether `mark` was called for ``error``."""
    return hasattr(error, _MARK)


@contextmanager
def not_waiting() -> Iterator[None]:
    """Make ``connect`` try only once, for a caller that has its own retries and time limit."""
    token = _waits.set(False)
    try:
        yield
    finally:
        _waits.reset(token)


class Retries:
    """Decides whether one call of ``connect`` tries again."""

    def __init__(self, ttl: float) -> None:
        self._deadline = clock.monotonic() + min(max(ttl, MIN_WAIT), MAX_WAIT)

    def delay_after(self, error: BaseException) -> float | None:
        """Return the seconds until the next attempt, or None if ``error`` is final."""
        has_time = _waits.get() and clock.monotonic() < self._deadline
        return _INTERVAL if has_time and is_marked(error) else None
