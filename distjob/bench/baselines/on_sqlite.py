"""The SQLite baseline: a transaction that writes one row to a separate database file."""

from __future__ import annotations

import sqlite3

from distjob.bench.baselines import VALUE
from distjob.bench.locks.on_files import sibling_path
from distjob.config import Settings, open_backend
from distjob.store import Committed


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

    def clear_namespace(self) -> None:
        """Delete all records through the backend.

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

    def close(self) -> None:
        """Close the baseline's database, and delete it and other libraries' lock files."""
        self._sql.close()
        for file in self._path_prefix.parent.glob(f"{self._path_prefix.name}*"):
            file.unlink()
