"""Room on the disk that an SQLite file has in advance, so that jobs can be ended on a full disk.

Decides how much is kept free in the file, and when it is used. All of it is best effort: if others
write, the next time will do.
"""

from __future__ import annotations

import sqlite3
from contextlib import suppress


def reserve(sql: sqlite3.Connection, size: int) -> None:
    """Keep free pages of ``size`` bytes in the file, whose place on the disk nobody else can take.

    What stands in the WAL fits in there, so that `make_room` succeeds on a full disk.
    """
    with suppress(sqlite3.Error):  # others write, or the disk is full: the next time will do
        (free,) = sql.execute("PRAGMA freelist_count").fetchone()
        (page,) = sql.execute("PRAGMA page_size").fetchone()
        if free * page < size / 2:
            sql.execute("CREATE TABLE IF NOT EXISTS reserve (bytes)")
            sql.execute("INSERT INTO reserve VALUES (zeroblob(?))", (size,))
            sql.execute("PRAGMA wal_checkpoint").fetchall()  # free pages are not written
            sql.execute("DROP TABLE IF EXISTS reserve")


def make_room(sql: sqlite3.Connection) -> None:
    """The disk is full: what the WAL holds goes to the file, so that the next try can begin the
    WAL anew, in the space that it has.
    """
    with suppress(sqlite3.Error):  # busy, or no room there either: the error is told
        if sql.in_transaction:
            sql.execute("ROLLBACK")
        sql.execute("PRAGMA wal_checkpoint(RESTART)").fetchall()
