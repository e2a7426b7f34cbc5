"""Sessions whose deadlines are on another clock than ours: judged by what is seen of them.

A container may have a boot id of its own, or a time namespace; after a reboot all rows are so. Such
a deadline can't be compared with our clock, but it changes with each renewal: a session whose
deadline was seen unchanged for its whole TTL, by our clock, has ended.
"""

from __future__ import annotations

import sqlite3
from pathlib import Path

from distjob import clock

_OFFSETS = Path("/proc/self/timens_offsets")


def clock_name() -> str:
    """Names the clock of `distjob.clock.monotonic`: processes of equal names read equal times.

    The boot, and the offset of a time namespace if there is one. Raises OSError where the system
    tells no boot id.
    """
    boot = clock.boot_id()
    try:
        lines = [line.split() for line in _OFFSETS.read_text(encoding="ascii").splitlines()]
    except OSError:
        return boot  # a kernel without time namespaces
    offset = next((words[1:] for words in lines if words[0] == "boottime"), ["0", "0"])
    return boot if offset == ["0", "0"] else f"{boot}+{'.'.join(offset)}"


class Elsewhere:
    """Sessions of other clocks, and since when each was seen at rest by whoever reads our clock.

    It stands in the file. Many look for a moment only, a command or a try: none of them would ever
    see the session of a dead one at rest for its whole TTL.
    """

    table = """CREATE TABLE IF NOT EXISTS watched (
        session TEXT NOT NULL REFERENCES session (id) ON DELETE CASCADE,
        clock TEXT NOT NULL,
        deadline REAL NOT NULL,
        since REAL NOT NULL,
        PRIMARY KEY (session, clock)) WITHOUT ROWID"""

    def __init__(self, ours: str) -> None:
        self._ours = ours

    def purge(self, sql: sqlite3.Connection) -> list[str]:
        """Look at them, in a transaction, and delete those that have ended; returns which.

        They are never renewed any more.
        """
        now = clock.monotonic()
        sql.execute(_SEE, (self._ours, now, self._ours))
        dead = [row[0] for row in sql.execute(_AT_REST, (self._ours, self._ours, now))]
        sql.executemany("DELETE FROM session WHERE id = ?", [(session,) for session in dead])
        return dead


_SEE = """
    INSERT INTO watched (session, clock, deadline, since)
    SELECT id, ?, deadline, ? FROM session WHERE boot <> ?
    ON CONFLICT (session, clock) DO UPDATE SET deadline = excluded.deadline, since = excluded.since
    WHERE deadline <> excluded.deadline"""
_AT_REST = """
    SELECT id FROM session JOIN watched ON watched.session = id AND clock = ?
    WHERE boot <> ? AND since + ttl <= ?"""
