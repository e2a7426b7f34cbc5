"""Decide when ``connect`` tries again: during a failover, and after a lost reply.

A backend marks an error with its possible cause. Only a marked error is retried, so a store that
accepts no connection is reported at once.

- If servers have answered and may be about to fail over, ``connect`` waits. A cluster that has lost
  its majority for good looks the same as one in an election, and is reported after the wait.
- If a server has accepted the connection and a reply is missing, ``connect`` makes one more
  attempt. A frozen server looks the same, and is reported after that attempt.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Literal, TypeAlias

from distjob._util import clock

MIN_WAIT, MAX_WAIT = 5.0, 20.0
"""The bounds of the wait in seconds. Between them it is one TTL, which a failover must fit in."""
_INTERVAL = 0.25
_Cause: TypeAlias = Literal["failover", "lost reply"]
_MARK = "_possible_cause"
_waits: ContextVar[bool] = ContextVar("distjob_waits_for_failover", default=True)


def mark(error: BaseException, cause: _Cause = "failover") -> None:
    """Record the possible cause of ``error``, in place of an earlier one."""
    setattr(error, _MARK, cause)


def cause_of(error: BaseException) -> _Cause | None:
    """Return the cause that `mark` has recorded for ``error``, if any."""
    return getattr(error, _MARK, None)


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
        self._has_lost_reply = False

    def delay_after(self, error: BaseException) -> float | None:
        """Return the seconds until the next attempt, or None if ``error`` is final."""
        if not _waits.get() or clock.monotonic() >= self._deadline:
            return None
        cause = cause_of(error)
        if cause == "failover":
            return _INTERVAL
        if cause == "lost reply" and not self._has_lost_reply:
            self._has_lost_reply = True
            return 0.0
        return None
