"""The change of a file's layout, which is the number in ``meta.schema``.

Records and sessions have the same tables in both layouts. Layout 1 can lack the tables ``watched``,
``range_value`` and ``stage``, which a client adds when it connects. The first namespace that
advances changes the layout of the whole file, and lists each namespace that has records in
``stage``.

A file can also have the triggers ``refuse_0_1_0`` and ``refuse_0_3_0``. The first protects a
session of the same name, which never expires. The second rejects an id without `SESSION_SUFFIX`.
"""

from __future__ import annotations

import sqlite3

from distjob.backend.migration import check_next_stage
from distjob.ranges import Stage
from distjob_sqlite.ranges import READ_STAGE, SCHEMA, SHARED_SCHEMA, TABLES


def advance(conn: sqlite3.Connection, namespace: str, stage: Stage) -> None:
    """Do the work of `Ranges.advance_stage` in a transaction."""
    if (current := conn.execute(READ_STAGE, (namespace,)).fetchone()[0]) >= stage:
        return
    check_next_stage(f"SQLite namespace {namespace!r}", current, stage)
    if conn.execute("UPDATE meta SET schema = ?1 WHERE schema <> ?1", (SCHEMA,)).rowcount:
        # A namespace without records has nothing to move.
        conn.execute("INSERT OR REPLACE INTO stage SELECT DISTINCT namespace, 0 FROM record")
    if stage is Stage.RANGES:
        conn.execute("DELETE FROM stage WHERE namespace = ?", (namespace,))
    else:
        conn.execute("INSERT OR REPLACE INTO stage VALUES (?, ?)", (namespace, int(stage)))


def add_tables_after_restore(conn: sqlite3.Connection) -> bool:
    """Create the tables of ranges, if a backup without them was restored into the open file.

    Return False for a file with the new schema, in which a missing table is damage.
    """
    if not conn.execute("SELECT 1 FROM meta WHERE schema = ?", (SHARED_SCHEMA,)).fetchall():
        return False
    for table in TABLES:
        conn.execute(table)
    return True
