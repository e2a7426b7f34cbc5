"""The database: its layout, and what is refused at connect.

Decides which files are refused: other programs', other layouts, on network file systems, and those
that others may open by another way. How the file is shared is `distjob.sqlitefile.file`'s, what its
faults mean is in `faults`; what the rows are for only `source` and `feed` know.

A file that was deleted or replaced while it was open would split the controllers into two worlds
that each grant the same job; whoever still has the old file gets `BackendUnavailable` for good,
until its controller is restarted.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from distjob.backend.source import Fault
from distjob.errors import ConfigError
from distjob.sqlitefile.faults import FileFault
from distjob.sqlitefile.file import SqliteFile
from distjob.sqlitefile.filesystems import NETWORK, another_way, filesystems
from distjob_sqlite.clocks import Elsewhere
from distjob_sqlite.faults import broken, meaning
from distjob_sqlite.migration import migrating

SCHEMA = 1
"""The number of this layout, kept in the file. Raise it with every change to the tables by which
programs of before and after could not share a file.
"""

# WITHOUT ROWID: one b-tree to write for each row. BLOB names: a NUL is a character like others.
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
    f"INSERT INTO meta VALUES (1, {SCHEMA}, 0)",  # noqa: S608  a number of ours
)


class Database(SqliteFile):
    """One connection to the file, for one thread at a time; the others wait.

    ``patience``: seconds to wait for other writers. Raises `distjob.backend.source.Fault`,
    `RecordError`; as it is made, `ConfigError`, too.
    """

    application_id = 0x446A6F62  # "Djob"
    # A killed process loses nothing with NORMAL: what it wrote is the kernel's. A host that goes
    # down may lose the last commits, but it also ends all sessions, as the boot id changes, and
    # later versions are larger still, by the wall clock.
    synchronous = "NORMAL"
    layout = _LAYOUT
    reserve = 2**19

    def __init__(
        self,
        path: Path,
        patience: float,
        identify: Callable[[sqlite3.Connection], None] = lambda _: None,
    ) -> None:
        self.identify = identify
        """Checks the identity of the namespace; called for every new connection."""
        _refuse_network(path)
        _refuse_another_way(path)
        super().__init__(path, patience)
        self.real = Path(os.path.realpath(path))
        """Without symbolic links: what is put beside the file all must find there, as SQLite's."""

    @contextmanager
    def transaction(self) -> Iterator[sqlite3.Connection]:
        """As `SqliteFile.transaction`; errors in the body become faults."""
        with super().transaction() as sql, self.translated():
            yield sql

    def changes(self) -> tuple[int, int]:
        """Another one than before if others may have changed the file in between."""
        version = self.query("PRAGMA data_version")[0][0]
        return self.openings, version  # each connection counts by itself

    def users(self, sql: sqlite3.Connection) -> int:
        try:
            return int(sql.execute("SELECT count(*) FROM session").fetchall()[0][0])
        except (sqlite3.Error, UnicodeDecodeError):
            return 0  # the next try tells what is wrong with the file

    def check(self, sql: sqlite3.Connection) -> None:
        sql.execute("PRAGMA foreign_keys = ON")
        row = sql.execute("SELECT schema FROM meta").fetchone()
        if row is None:
            raise broken(self.path, "the table meta is empty")
        if row[0] != SCHEMA:
            what = (
                f"{self.path} has layout {row[0]}, this distjob uses layout {SCHEMA}; "
                "all controllers of a host must run versions of distjob with the same layout"
            )
            raise Fault(what, unfit=True)
        with migrating(self.path, sql):
            sql.execute(Elsewhere.table)  # a file of before has none
            self.identify(sql)

    def explain(self, fault: FileFault, what: str, *, unanswered: bool = False) -> Exception:
        connecting = not self.openings
        return meaning(self.path, fault, what, connecting=connecting, unanswered=unanswered)


def _refuse_network(path: Path) -> None:
    try:
        found = filesystems(path.parent) & NETWORK  # and deadlines need one clock
    except OSError:
        return  # what is wrong with the directory, opening the file tells better
    if found:
        kind = ", ".join(found)
        msg = f"{path} is on {kind}: SQLite serves one host; set sqlite.path to a local disk"
        raise ConfigError(msg)


def _refuse_another_way(path: Path) -> None:
    try:
        way = another_way(path)
    except OSError:
        return  # there is no file yet, or opening it tells better
    if way:
        msg = f"{path}: others may be granted the same jobs by another way to this file; {way}"
        raise ConfigError(msg)
