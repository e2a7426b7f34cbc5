"""The SQLite baseline: a transaction that writes one row to a separate database file."""

from __future__ import annotations

import sqlite3
import subprocess
import sys

from distjob.bench.baselines import VALUE
from distjob.bench.locks.on_files import sibling_path
from distjob.config import Settings, open_backend
from distjob.store import Committed

_EXECUTE = """if True:
    import sqlite3, sys
    file = sqlite3.connect(sys.argv[1], timeout=60, isolation_level=None)
    print(*file.execute(sys.argv[2], sys.argv[3:]).fetchone() or ())
"""


class SqliteBaseline:
    """The `distjob.bench.baselines.Baseline` for SQLite."""

    library = "sqlite3"
    server = f"SQLite {sqlite3.sqlite_version}"

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._path_prefix = sibling_path(settings, settings.namespace)
        self._sql = sqlite3.connect(f"{self._path_prefix}-bare", isolation_level=None)
        self._sql.execute("PRAGMA journal_mode = WAL")
        self._sql.execute("PRAGMA synchronous = NORMAL")
        self._sql.execute("CREATE TABLE record (vm TEXT PRIMARY KEY, value BLOB) WITHOUT ROWID")

    def write(self) -> object:
        """Write one row in one transaction."""
        self._sql.execute("BEGIN IMMEDIATE")
        self._sql.execute("REPLACE INTO record VALUES ('vm-42', ?)", (VALUE,))
        return self._sql.execute("COMMIT")

    def stored_bytes(self) -> float:
        """Return the size of the pages in use."""
        query = """SELECT (page_count - freelist_count) * page_size
            FROM pragma_page_count, pragma_freelist_count, pragma_page_size"""
        return float(self._execute(query))

    def _execute(self, statement: str, *parameters: str) -> str:
        """Run a statement on distjob's database file, and return the first row of its result."""
        command = [sys.executable, "-c", _EXECUTE, self._settings.section.path, statement]
        return subprocess.check_output([*command, *parameters], text=True)

    def clear_namespace(self) -> None:
        """Delete all records through the backend, and all ranges from another process.

        Nothing but the backend may open distjob's database file in this process.
        """
        store = open_backend(self._settings)
        try:
            vms = [vm for vm, _ in store.scan()]
            session = store.open_session(self._settings.session.ttl, "bench")
            for vm in vms:
                store.keep_alive(session)  # Deleting 100,000 records takes longer than a TTL.
                reply = store.commit(vm, store.read(vm).version, None, session, ())
                assert isinstance(reply, Committed)
            store.close_session(session)
        finally:
            store.close()
        self._execute("DELETE FROM range_value WHERE namespace = ?", self._settings.namespace)

    def close(self) -> None:
        """Close the baseline's database, and delete it and other libraries' lock files."""
        self._sql.close()
        for file in self._path_prefix.parent.glob(f"{self._path_prefix.name}*"):
            file.unlink()
