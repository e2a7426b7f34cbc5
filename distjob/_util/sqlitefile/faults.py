"""The reasons why a shared SQLite file cannot be used, and their mapping from SQLite's errors."""

from __future__ import annotations

import sqlite3
from enum import Enum


class FileFault(Enum):
    """A reason why the file cannot be used. The value is a description for error messages."""

    BUSY = "it stayed locked until the timeout"
    DISK = "the system refused to read or write it"
    UNUSABLE = "it cannot be opened, created, written or shared here"
    DENIED = "this user lacks the permission to write it"
    NOT_SQLITE = "it is not an SQLite file"
    FOREIGN = "it is another program's database"
    DAMAGED = "it is corrupt"
    LOST = "it was deleted or replaced while it was open"
    CLOSED = "it was closed"
    FORKED = "this process was forked while the file was in use, so its locks are unreliable"
    REENTERED = "this thread is already using the file, or is forking"


_FAULTS = {
    sqlite3.SQLITE_BUSY: FileFault.BUSY,
    sqlite3.SQLITE_LOCKED: FileFault.BUSY,
    sqlite3.SQLITE_PROTOCOL: FileFault.BUSY,
    sqlite3.SQLITE_CANTOPEN: FileFault.UNUSABLE,
    sqlite3.SQLITE_PERM: FileFault.UNUSABLE,
    sqlite3.SQLITE_READONLY: FileFault.UNUSABLE,
    sqlite3.SQLITE_NOTADB: FileFault.NOT_SQLITE,
}


def classify_error(error: sqlite3.Error) -> FileFault:
    """Return the `FileFault` that an SQLite error stands for."""
    # The low byte is the primary result code. Errors raised by the Python module have no code.
    code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR) & 0xFF
    if code in _FAULTS:
        return _FAULTS[code]
    if isinstance(error, sqlite3.OperationalError) and code != sqlite3.SQLITE_ERROR:
        return FileFault.DISK
    return FileFault.DAMAGED
