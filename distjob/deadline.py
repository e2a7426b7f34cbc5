"""How long the caller of a store's verb waits: the deadline of a call goes down to each verb.

A store has a time-out for one answer; a call may need several, and want to wait for less. Whatever
waits in a backend asks `left` for how long. Each thread, and each task, has a deadline of its own.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from math import inf

from distjob import clock

_until: ContextVar[float] = ContextVar("distjob_patience", default=inf)


def wait_until(moment: float) -> None:
    """Have verbs that are called here from now on give up by ``moment``, of `clock.monotonic`.

    Infinite: they have the store's time-out alone.
    """
    _until.set(moment)


@contextmanager
def apart() -> Iterator[None]:
    """Nothing that is begun in here has the caller's deadline, nor changes it."""
    before = _until.set(inf)
    try:
        yield
    finally:
        _until.reset(before)


def left(seconds: float) -> float:
    """``seconds``, or what is left of the caller's deadline, if that is less: it may be over."""
    until = _until.get()
    return seconds if until == inf else min(seconds, until - clock.monotonic())
