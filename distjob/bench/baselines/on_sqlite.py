"""On SQLite: a transaction that writes one row, in a file of its own beside distjob's."""

from __future__ import annotations

import sqlite3

from distjob.bench.baselines import VALUE
from distjob.bench.locks.on_files import beside
from distjob.config import Settings, open_backend
from distjob.store import Committed


class SqliteYardstick:
    """See `distjob.bench.baselines.Yardstick`."""

    library = "sqlite3"
    server = f"SQLite {sqlite3.sqlite_version}"

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._files = beside(settings, settings.namespace)
        self._sql = sqlite3.connect(f"{self._files}-bare", isolation_level=None)
        self._sql.execute("PRAGMA journal_mode = WAL")
        self._sql.execute("PRAGMA synchronous = NORMAL")
        self._sql.execute("CREATE TABLE record (vm TEXT PRIMARY KEY, value BLOB) WITHOUT ROWID")

    def write(self) -> object:
        """One transaction."""
        self._sql.execute("BEGIN IMMEDIATE")
        self._sql.execute("REPLACE INTO record VALUES ('vm-42', ?)", (VALUE,))
        return self._sql.execute("COMMIT")

    def empty(self) -> None:
        """By the store itself: nobody else may open its file in this process."""
        store = open_backend(self._settings)
        try:
            found = [vm for vm, _ in store.scan()]
            session = store.open_session(self._settings.session.ttl, "bench")
            for vm in found:
                store.keep_alive(session)  # a hundred thousand take longer than a TTL
                reply = store.commit(vm, store.read(vm).version, None, session, ())
                assert isinstance(reply, Committed)
            store.close_session(session)
        finally:
            store.close()

    def close(self) -> None:
        """Remove the files beside: this one, and those of others' locks."""
        self._sql.close()
        for file in self._files.parent.glob(f"{self._files.name}*"):
            file.unlink()
