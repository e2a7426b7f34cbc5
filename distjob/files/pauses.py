"""How long to pause while others write to an SQLite file: it tells nobody when they are done.

Each try takes some of the processor's time, which the one who writes needs, too. If a thousand try
every few milliseconds it gets none. So the longest pause grows with those who share the file.
"""

from __future__ import annotations

import random
import sqlite3
import time
from contextlib import suppress

SHORTEST = 0.0002
"""Seconds: about what a commit takes. A crowd pauses for so long for each who is in it."""
LONGEST = 0.004
"""Seconds, among a few: who pauses for longer seldom finds the gap between a busy one's commits."""
TRIES = 50
"""For so many more tries there stays time, whatever the crowd: a renewal must find its gap."""


class Pauses:
    """The pauses of one call, each longer than the last. ``users``: a SELECT of how many share."""

    def __init__(self, users: str) -> None:
        self._users = users
        self._next = SHORTEST
        self._longest = 0.0
        """0: the users were not counted yet."""

    def refused(self, sql: sqlite3.Connection | None) -> None:
        """Count the users, once, if this takes long. That can be done while another writes."""
        if sql is not None and self._next >= LONGEST and not self._longest:
            with suppress(sqlite3.Error):  # the next try tells what is wrong with the file
                self._longest = sql.execute(self._users).fetchall()[0][0] * SHORTEST

    def sleep(self, patience: float) -> None:
        """Pause; ``patience``: seconds until the call is given up."""
        time.sleep(random.uniform(self._next / 2, self._next))  # noqa: S311  no secret
        self._next = min(self._next * 1.5, max(LONGEST, min(self._longest, patience / TRIES)))
