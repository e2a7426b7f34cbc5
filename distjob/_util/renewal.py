"""The renewal that the keep-alive loop is waiting for, passed to the backend in a context variable.

A backend normally gives up after its timeout, and the loop tries again. That never succeeds if each
reply takes longer. So a backend that can ask again while it listens for the earlier reply may wait
until the session's deadline. The loop cannot act meanwhile, so the backend calls back.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import NamedTuple


class PendingRenewal(NamedTuple):
    """The conditions under which a request may outlast the store's timeout."""

    deadline: float
    """The session's deadline, as a value of `distjob._util.clock.monotonic`."""
    is_needed: Callable[[], bool]
    """Returns False once the request must end early, for example because the client closes."""
    on_timeout: Callable[[Exception], None]
    """Must be called each time that the store's timeout passes without a reply."""


pending_renewal: ContextVar[PendingRenewal | None] = ContextVar("distjob_renewal", default=None)
