"""Store and check each namespace's identity: a UUID that reveals a replaced or wrong store.

`distjob.backend.identity` has the rules.
"""

from __future__ import annotations

import sqlite3
from pathlib import Path

from distjob.backend.identity import Identity

# Not part of the numbered layout: releases without identities ignore the table.
_TABLE = """CREATE TABLE IF NOT EXISTS identity (
    namespace TEXT PRIMARY KEY, id TEXT NOT NULL) WITHOUT ROWID"""
_CREATE = "INSERT OR IGNORE INTO identity VALUES (?, ?)"
_REPLACE = "INSERT OR REPLACE INTO identity VALUES (?, ?)"
_READ = "SELECT CAST(id AS BLOB) FROM identity WHERE namespace = ?"


def check_identity(
    path: Path, namespace: str, identity: Identity, conn: sqlite3.Connection
) -> None:
    """Check the namespace's identity. Raises `Fault`.

    If ``identity`` proposes a UUID, that is written first: where none is stored, or in any case if
    ``identity.overwrites``.
    """
    conn.execute(_TABLE)
    rows = conn.execute(_READ, (namespace,)).fetchall()
    # The proposal is the UUID to write. There is none if this client may not write one.
    if (proposal := identity.proposal()) and (identity.overwrites or not rows):
        conn.execute(_REPLACE if identity.overwrites else _CREATE, (namespace, proposal))
        rows = conn.execute(_READ, (namespace,)).fetchall()
    identity.check(rows[0][0] if rows else None, str(path))
