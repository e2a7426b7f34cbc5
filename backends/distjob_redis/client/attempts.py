"""When to open another connection, and when to stop waiting for it. Both APIs use these rules."""

from __future__ import annotations

import logging
from math import inf

from distjob._util import clock

log = logging.getLogger("distjob.redis")

BORROW_DELAY = 0.25
"""Seconds that calls wait for a new connection before they borrow one that is open."""
RETRY_INTERVAL = 1.0
"""Seconds between failed attempts, while an open connection serves the calls."""
STUCK_AFTER = 30.0
"""Seconds after which an attempt no longer prevents another. A credential provider can hang."""


class Attempts:
    """The state of the attempts to connect, for a server whose timeout is ``timeout`` seconds."""

    def __init__(self, timeout: float) -> None:
        self._delay = min(BORROW_DELAY, timeout / 4)
        self._running_until = self._retry_at = -inf
        self._borrow_at = inf
        self._warned = False

    def is_due(self, *, is_served: bool) -> bool:
        """Return whether to begin an attempt. ``is_served`` says that another connection works."""
        return clock.monotonic() >= max(self._running_until, self._retry_at if is_served else -inf)

    def until_borrowing(self) -> float:
        """Return the seconds for which calls should still wait for the new connection."""
        return min(self._delay, self._borrow_at - clock.monotonic())

    def begin(self) -> None:
        """Note the start of an attempt."""
        now = clock.monotonic()
        self._running_until = now + STUCK_AFTER
        self._borrow_at = min(self._borrow_at, now + self._delay)

    def succeed(self) -> None:
        """Note that a connection was opened."""
        self._running_until = self._retry_at = -inf
        self._borrow_at, self._warned = inf, False

    def fail(self, error: BaseException, *, is_served: bool) -> None:
        """Note a failure. Log the first one that no call reports."""
        self._retry_at = clock.monotonic() + RETRY_INTERVAL
        self._running_until = self._borrow_at = -inf
        if is_served and not self._warned:
            self._warned = True
            log.warning("cannot open another connection, so calls share the open ones: %s", error)
