"""The tables of the SQLite store, and the checks that a file must pass when it is opened.

A file is refused if it belongs to another program, has another layout, is on a network file system,
or can be opened under another path.

If the file is deleted or replaced while it is open, old and new controllers could each grant the
same job. A controller that has the old file therefore gets `BackendUnavailable` until it restarts.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Callable
from pathlib import Path

from distjob._util.sqlitefile.faults import FileFault
from distjob._util.sqlitefile.file import SqliteFile
from distjob._util.sqlitefile.filesystems import NETWORK, filesystems, find_alias
from distjob.backend.connection import StoreError
from distjob.errors import ConfigError
from distjob_sqlite.clocks import ForeignSessions
from distjob_sqlite.faults import corruption_error, translate_fault
from distjob_sqlite.ranges import SCHEMA, SHARED_SCHEMA, TABLES

# WITHOUT ROWID: each row is written to only one b-tree. VM names are BLOBs, because they may
# contain NUL. The table "mail" holds each session's pending wake-ups (notices that a record has
# changed). meta.version is the last record version that was issued. session.boot names the
# monotonic clock of the deadline.
_LAYOUT = (
    """CREATE TABLE meta (
        only_row INTEGER PRIMARY KEY CHECK (only_row = 1),
        schema INTEGER NOT NULL,
        version INTEGER NOT NULL CHECK (typeof(version) = 'integer'))""",
    """CREATE TABLE record (
        namespace TEXT NOT NULL,
        vm BLOB NOT NULL CHECK (typeof(vm) = 'blob'),
        version INTEGER NOT NULL CHECK (typeof(version) = 'integer'),
        value BLOB NOT NULL CHECK (typeof(value) = 'blob'),
        PRIMARY KEY (namespace, vm)) WITHOUT ROWID""",
    """CREATE TABLE session (
        id TEXT PRIMARY KEY,
        namespace TEXT NOT NULL,
        owner TEXT NOT NULL,
        boot TEXT NOT NULL,
        ttl REAL NOT NULL CHECK (typeof(ttl) = 'real'),
        deadline REAL NOT NULL CHECK (typeof(deadline) = 'real')) WITHOUT ROWID""",
    """CREATE TABLE mail (
        session TEXT NOT NULL REFERENCES session (id) ON DELETE CASCADE,
        vm BLOB NOT NULL CHECK (typeof(vm) = 'blob'),
        version INTEGER NOT NULL CHECK (typeof(version) = 'integer'),
        PRIMARY KEY (session, vm)) WITHOUT ROWID""",
    f"INSERT INTO meta VALUES (1, {SCHEMA}, 0)",  # noqa: S608  a constant
)


class Database(SqliteFile):
    """One connection to the store's file, used by one thread at a time.

    Operations raise `distjob.backend.connection.StoreError` or `RecordError`. The constructor can
    also raise `ConfigError`.

    Args:
        path: The database file.
        timeout: The maximum seconds to wait for other writers.
        check_identity: Checks the namespace's UUID, which reveals a wrong file. Called for every
            new connection.
    """

    application_id = 0x446A6F62  # "Djob"
    # With NORMAL, a killed process loses nothing, because the kernel has its writes. A host crash
    # may lose the commits since the last `sync`. But it also ends all sessions, because the boot id
    # changes, and later versions are still larger, because they follow the wall clock.
    synchronous = "NORMAL"
    layout = _LAYOUT
    reserve_bytes = 2**19  # free space kept inside the file, for writes on a full disk

    def __init__(
        self,
        path: Path,
        timeout: float,
        check_identity: Callable[[sqlite3.Connection], None] = lambda _: None,
    ) -> None:
        self.check_identity = check_identity
        _check_local_disk(path)
        _check_no_alias(path)
        super().__init__(path, timeout)
        self.real_path = Path(os.path.realpath(path))
        """The path without symbolic links, so that all processes agree on the files next to it."""

    def sync(self) -> None:
        """Make all commits so far survive a power cut.

        ``PRAGMA synchronous = FULL`` would hold the write lock during the sync, and so delay all
        other jobs and renewals. SQLite has no locks on the WAL, so this process may open it.
        """
        try:
            wal = os.open(f"{self.real_path}-wal", os.O_RDONLY)
            try:
                getattr(os, "fdatasync", os.fsync)(wal)  # macOS has only fsync
            finally:
                os.close(wal)
        except FileNotFoundError:
            pass  # A fork has closed the last connection, whose checkpoint has synced the file.
        except OSError as error:
            raise self.make_error(FileFault.DISK, str(error), unanswered=True) from error

    def change_marker(self) -> tuple[int, int]:
        """Return a value that differs from the last one if another connection may have written."""
        version = self.query("PRAGMA data_version")[0][0]
        return self.open_count, version  # data_version is only comparable within one connection

    def count_users(self, conn: sqlite3.Connection) -> int:
        """Return the number of sessions, or 0 if it cannot be read."""
        try:
            return int(conn.execute("SELECT count(*) FROM session").fetchall()[0][0])
        except (sqlite3.Error, UnicodeDecodeError):
            return 0  # The next attempt reports the problem.

    def prepare_connection(self, conn: sqlite3.Connection) -> None:
        conn.execute("PRAGMA foreign_keys = ON")
        row = conn.execute("SELECT schema FROM meta").fetchone()
        if row is None:
            raise corruption_error(self.path, "the table meta is empty")
        if row[0] not in (SHARED_SCHEMA, SCHEMA):
            detail = (
                f"{self.path} has layout {row[0]}, this distjob uses layout {SCHEMA}; "
                "all controllers of a host must run versions of distjob with the same layout"
            )
            raise StoreError(detail, permanent=True)
        for table in (ForeignSessions.table, *TABLES):  # an existing file can lack them
            conn.execute(table)
        self.check_identity(conn)

    def make_error(self, fault: FileFault, detail: str, *, unanswered: bool = False) -> Exception:
        connecting = not self.open_count
        return translate_fault(
            self.path, fault, detail, connecting=connecting, unanswered=unanswered
        )


def _check_local_disk(path: Path) -> None:
    """Raise `ConfigError` on a network file system: the WAL and the deadlines need one host."""
    try:
        network_types = filesystems(path.parent) & NETWORK
    except OSError:
        return  # Opening the file gives a better error.
    if network_types:
        types = ", ".join(network_types)
        msg = f"{path} is on {types}: SQLite serves one host; set sqlite.path to a local disk"
        raise ConfigError(msg)


def _check_no_alias(path: Path) -> None:
    """Raise `ConfigError` if other processes could open the file under another path."""
    try:
        problem = find_alias(path)
    except OSError:
        return  # The file does not exist yet, or opening it gives a better error.
    if problem:
        msg = f"{path}: a job could be granted twice through another path to this file; {problem}"
        raise ConfigError(msg)
