"""The deadline of the current client call, passed to the backend in a context variable.

A store has a timeout for a single request. A client call can need several requests and can have an
earlier deadline, so backends limit each wait with `left`. Each thread and each asyncio task has its
own deadline.

A renewal may wait longer. A backend normally gives up after its timeout, and the keep-alive loop
tries again. That never succeeds if each reply takes longer. So a backend that can ask again while
it listens for the earlier reply may wait until the session's deadline, which `pending_renewal`
gives. The loop cannot act meanwhile, so the backend calls back.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from math import inf
from typing import NamedTuple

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


class PendingRenewal(NamedTuple):
    """The conditions under which a request may outlast the store's timeout."""

    deadline: float
    """The session's deadline, as a value of `distjob._util.clock.monotonic`."""
    is_needed: Callable[[], bool]
    """Returns False once the request must end early, for example because the client closes."""
    on_timeout: Callable[[Exception], None]
    """Must be called each time that the store's timeout passes without a reply."""


pending_renewal: ContextVar[PendingRenewal | None] = ContextVar("distjob_renewal", default=None)
