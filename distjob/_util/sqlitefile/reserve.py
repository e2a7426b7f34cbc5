"""Reserve disk space inside an SQLite file, so that jobs can still be ended on a full disk.

Both functions are best effort, and ignore errors.
"""

from __future__ import annotations

import sqlite3
from contextlib import suppress


def reserve_space(conn: sqlite3.Connection, size: int) -> None:
    """Add ``size`` bytes of free pages to the file, if less than half of that is free.

    The content of the WAL fits into these pages, so that `reclaim_wal` succeeds on a full disk.
    """
    with suppress(sqlite3.Error):  # busy, or the disk is full: a later call tries again
        (free_pages,) = conn.execute("PRAGMA freelist_count").fetchone()
        (page_size,) = conn.execute("PRAGMA page_size").fetchone()
        if free_pages * page_size < size / 2:
            conn.execute("CREATE TABLE IF NOT EXISTS reserve (bytes)")
            conn.execute("INSERT INTO reserve VALUES (zeroblob(?))", (size,))
            # before the DROP: free pages are not written
            conn.execute("PRAGMA wal_checkpoint").fetchall()
            conn.execute("DROP TABLE IF EXISTS reserve")


def reclaim_wal(conn: sqlite3.Connection) -> None:
    """Checkpoint the WAL after a "disk full" error, so that the next write can reuse its space."""
    with suppress(sqlite3.Error):  # The caller reports the original error.
        if conn.in_transaction:
            conn.execute("ROLLBACK")
        conn.execute("PRAGMA wal_checkpoint(RESTART)").fetchall()
