"""The deadline of the current client call, passed to the backend in a context variable.

A store has a timeout for a single request. A client call can need several requests and can have an
earlier deadline, so backends limit each wait with `left`. Each thread and each asyncio task has its
own deadline.
"""

from __future__ import annotations

from contextvars import ContextVar
from math import inf

from distjob._util import clock

_deadline: ContextVar[float] = ContextVar("distjob_deadline", default=inf)


def wait_until(moment: float) -> None:
    """Set the deadline for later store requests in this thread or task. This does not block.

    Args:
        moment: A value of `clock.monotonic`. With infinity, only the store's timeout applies.
    """
    _deadline.set(moment)


class suspended:  # noqa: N801  named like the context managers of `contextlib`
    """Run a block without the caller's deadline, and restore that deadline afterwards.

    This is not a generator, which a signal handler's exception could leave suspended. Its finalizer
    would restore the deadline during a later call.
    """

    def __enter__(self) -> None:
        self._token = _deadline.set(inf)

    def __exit__(self, *_: object) -> None:
        _deadline.reset(self._token)


def left(seconds: float) -> float:
    """Limit a timeout to the time left until the deadline. The result can be zero or negative."""
    deadline = _deadline.get()
    return seconds if deadline == inf else min(seconds, deadline - clock.monotonic())
