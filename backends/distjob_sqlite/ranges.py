"""The tables of ranges, and the stage of each namespace.

In a file whose ``meta.schema`` is 1, all namespaces are at `Stage.RESERVED_NAMES`. In any other,
the table ``stage`` lists the namespaces that have not reached `Stage.RANGES`. See migration.py.
"""

from __future__ import annotations

from distjob.ranges import Stage

SHARED_SCHEMA, SCHEMA = 1, 2
"""The layout version of a file in which no namespace has ranges, and of any other."""
SESSION_SUFFIX = "-r"
"""Ends the id of every session. An existing file can have a trigger that requires it."""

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
