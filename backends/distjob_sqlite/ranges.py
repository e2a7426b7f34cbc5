"""The tables of ranges, the stage of each namespace, and the lock-out of older releases.

Releases before 0.4.0 accept only a file whose ``meta.schema`` is 1. In such a file, all namespaces
are at `Stage.RESERVED_NAMES`. The first namespace that advances changes the schema, which locks the
older releases out of the whole file. The table ``stage`` then lists the namespaces that have not
reached `Stage.RANGES`.

An older controller that is already connected does not read the schema again. But it can commit only
with a session. The transaction that changes the schema verifies that it has none, and adds a
trigger that refuses to create one.
"""

from __future__ import annotations

import sqlite3

from distjob.backend.migration import check_next_stage
from distjob.ranges import Stage

SHARED_SCHEMA, SCHEMA = 1, 2
"""The layout version of a file that older releases can use, and of any other."""
SESSION_SUFFIX = "-r"
"""Ends the id of every session of a release that knows ranges."""

# With a rowid, because a history is too large for a row of a WITHOUT ROWID table.
TABLES = (
    """CREATE TABLE IF NOT EXISTS range_value (
        namespace TEXT NOT NULL,
        range_name TEXT NOT NULL,
        name BLOB NOT NULL CHECK (typeof(name) = 'blob'),
        version INTEGER NOT NULL CHECK (typeof(version) = 'integer'),
        value BLOB NOT NULL CHECK (typeof(value) = 'blob'),
        PRIMARY KEY (namespace, range_name, name))""",
    """CREATE TABLE IF NOT EXISTS stage (
        namespace TEXT PRIMARY KEY,
        stage INTEGER NOT NULL CHECK (stage IN (0, 1))) WITHOUT ROWID""",
)
# The older releases report this error as damage, and advise to move the file away.
LOCK_OUT = f"""CREATE TRIGGER IF NOT EXISTS refuse_0_3_0 BEFORE INSERT ON session
    WHEN NEW.id NOT LIKE '%{SESSION_SUFFIX}' BEGIN
        SELECT RAISE(ABORT, 'NOT damaged but migrated: keep the file and upgrade this controller');
    END"""

READ_STAGE = f"""
    SELECT CASE WHEN schema = {SHARED_SCHEMA} THEN {Stage.RESERVED_NAMES:d}
    ELSE ifnull((SELECT stage FROM stage WHERE namespace = ?), {Stage.RANGES:d}) END FROM meta"""  # noqa: S608
_WHERE = "namespace = ? AND range_name = ? AND name"
READ = f"SELECT version, value FROM range_value WHERE {_WHERE} = ?"  # noqa: S608
READ_MANY = f"SELECT name, version, value FROM range_value WHERE {_WHERE}"  # noqa: S608
LIST = f"SELECT name, version, value FROM range_value WHERE {_WHERE} > ? ORDER BY name LIMIT ?"  # noqa: S608
DELETE = f"DELETE FROM range_value WHERE {_WHERE} = ?"  # noqa: S608
UPSERT = """
    INSERT INTO range_value VALUES (?, ?, ?, ?, ?)
    ON CONFLICT (namespace, range_name, name)
    DO UPDATE SET version = excluded.version, value = excluded.value"""


def older_controllers(conn: sqlite3.Connection) -> set[str]:
    """Return the owners of older releases' sessions in all namespaces. Purge the sessions first."""
    rows = conn.execute(
        "SELECT owner FROM session WHERE id NOT LIKE ? AND id <> 'refuse_0_1_0'",
        (f"%{SESSION_SUFFIX}",),
    )
    return {owner for (owner,) in rows}


def advance(conn: sqlite3.Connection, namespace: str, stage: Stage) -> set[str]:
    """Do the work of `Ranges.advance_stage` in a transaction that has purged the sessions."""
    if (current := conn.execute(READ_STAGE, (namespace,)).fetchone()[0]) >= stage:
        return set()
    check_next_stage(f"SQLite namespace {namespace!r}", current, stage)
    if owners := older_controllers(conn):
        return owners
    if conn.execute("UPDATE meta SET schema = ?1 WHERE schema <> ?1", (SCHEMA,)).rowcount:
        conn.execute(LOCK_OUT)
        # A namespace without records has nothing to move.
        conn.execute("INSERT OR REPLACE INTO stage SELECT DISTINCT namespace, 0 FROM record")
    if stage is Stage.RANGES:
        conn.execute("DELETE FROM stage WHERE namespace = ?", (namespace,))
    else:
        conn.execute("INSERT OR REPLACE INTO stage VALUES (?, ?)", (namespace, int(stage)))
    return set()
