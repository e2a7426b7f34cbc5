"""Keep an SQLite file of the store or of a guard in use while a test acts."""

from __future__ import annotations

import sqlite3
from contextlib import AbstractContextManager, contextmanager

from distjob._util.sqlitefile.file import SqliteFile


def transaction(file: SqliteFile) -> AbstractContextManager[sqlite3.Connection]:
    """Run a ``with`` block as the action of `SqliteFile.write`."""
    return contextmanager(file._transaction)()
