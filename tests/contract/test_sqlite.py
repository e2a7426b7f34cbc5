"""Run the store contract on SQLite, and test behaviour that only this store has.

Most tests are inherited from `StoreContract`. Of its fixtures, ``entries`` counts the rows and
``lose`` deletes the database. `committed` asserts that a commit succeeds and returns its version.
To settle a session is to make the store reject its commits that are still in transit.
"""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from compat.data.recordings import read_recording
from compat.data.stores import restore_file
from distjob._util import clock
from distjob.config import opening
from distjob.store import Settled, Store
from distjob.testing.contract import EVENT_TIMEOUT, Connect, StoreContract, committed, receive_woken
from distjob.testing.sync_adapter import OnLoop
from distjob_sqlite import SqliteSettings


class TestSqlite(StoreContract):
    @pytest.fixture
    def stores(self) -> Iterator[list[Store]]:
        stores: list[Store] = []
        yield stores
        for store in stores:
            store.close()

    @pytest.fixture
    def connect(self, tmp_path: Path, stores: list[Store]) -> Connect:
        settings = SqliteSettings(path=str(tmp_path / "jobs.db"))

        def connect() -> Store:
            stores.append(opening.connect("sqlite", settings, "default", 30.0))
            return stores[-1]

        return connect

    @pytest.fixture
    def make_unmigrated(self, tmp_path: Path) -> Callable[[], None]:  # type: ignore[override]
        recording = read_recording("0.3.0", "sqlite")["store"]
        layout = [line for line in recording if not line.startswith('INSERT INTO "record"')]
        return lambda: restore_file(tmp_path / "jobs.db", layout)

    @pytest.fixture
    def restart(self, stores: list[Store]) -> Callable[[], None]:
        def restart() -> None:
            for store in stores:
                store.close()

        return restart

    @pytest.fixture
    def lose(self, tmp_path: Path, stores: list[Store]) -> Callable[[], None]:
        def lose() -> None:
            for store in stores:
                store.close()
            for file in tmp_path.glob("jobs.db*"):
                file.unlink()

        return lose

    @pytest.fixture
    def settings(self, tmp_path: Path) -> Mapping[str, Any]:
        return {"namespace": "default", "sqlite": {"path": str(tmp_path / "jobs.db")}}

    @pytest.fixture
    def entries(self, tmp_path: Path) -> Callable[[], int]:
        def entries() -> int:
            with closing(sqlite3.connect(tmp_path / "jobs.db")) as file:
                tables = [
                    name
                    for (name,) in file.execute(
                        "SELECT name FROM sqlite_schema WHERE type = 'table'"
                    )
                ]
                return sum(file.execute(f"SELECT count(*) FROM {t}").fetchone()[0] for t in tables)

        return entries

    def test_namespaces_in_one_file_are_isolated(self, tmp_path: Path, stores: list[Store]) -> None:
        settings = SqliteSettings(path=str(tmp_path / "jobs.db"))
        stores += [opening.connect("sqlite", settings, name, 30.0) for name in ("one", "two")]
        sessions = [store.open_session(30.0, "me") for store in stores]
        for store, session, value in zip(stores, sessions, (b"1", b"2"), strict=True):
            # The expected version 0 means that the VM has no record yet.
            store.commit("vm", 0, value, session, ())
        assert [store.read("vm").value for store in stores] == [b"1", b"2"]
        assert [len(list(store.scan())) for store in stores] == [1, 1]

    def test_versions_increase_when_the_wall_clock_goes_back(
        self, connect: Connect, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        now = [2_000_000_000.0]
        monkeypatch.setattr(clock, "wall", lambda: now[0])
        store = connect()
        session = store.open_session(30.0, "me")
        versions = []
        for _ in range(5):
            versions += [committed(store, vm, b"x", session) for vm in ("vm-1", "vm-2")]
            versions.append(committed(store, "vm-1", None, session))
            now[0] -= 3600
        assert versions == list(range(versions[0], versions[0] + 15))
        now[0] = 3_000_000_000.0
        # A version is at least the wall time in microseconds.
        assert committed(store, "vm-1", b"x", session) == 3_000_000_000_000_000

    def test_receive_for_an_old_session_does_not_consume_wakeups_of_a_new_one(
        self, connect: Connect
    ) -> None:
        store = connect()
        old, new = store.open_session(30.0, "old"), store.open_session(30.0, "new")
        version = committed(store, "vm", b"x", new, new)
        assert list(store.receive(old, 0.0)) == []
        assert [woken.version for woken in receive_woken(store, new, version)] == [version]

    def test_settle_rejects_commits_that_wait_for_the_write_lock(
        self, tmp_path: Path, connect: Connect
    ) -> None:
        """Another connection holds the write lock, so the commits keep retrying.

        On asyncio only one commit retries, and the other is queued behind it.
        """
        store = connect()
        session = store.open_session(30.0, "me")
        started = track_started_commits(store)
        with closing(sqlite3.connect(tmp_path / "jobs.db", isolation_level=None)) as other:
            other.execute("BEGIN IMMEDIATE")
            with ThreadPoolExecutor(2) as pool:
                replies = [
                    pool.submit(store.commit, "vm", 0, b"late", session, ()) for _ in range(2)
                ]
                for _ in replies:
                    assert started.acquire(timeout=EVENT_TIMEOUT)
                store.settle(session)
                other.execute("ROLLBACK")
                assert [reply.result(EVENT_TIMEOUT) for reply in replies] == [Settled(), Settled()]
        # Version 0 means that the VM has no record.
        assert store.read("vm").version == 0
        committed(store, "vm", b"x", session)


def track_started_commits(store: Any) -> threading.Semaphore:
    """Return a semaphore that is released whenever a commit has read its settle marker.

    A later `settle` replaces the session's marker, which makes the store reject that commit.
    """
    settling: Any = getattr(store, "operations", getattr(store, "store", None)).connection._settling
    started, mark = threading.Semaphore(0), settling.mark

    def tracking_mark(session: str) -> object:
        marker = mark(session)
        started.release()
        return marker

    settling.mark = tracking_mark
    return started


@pytest.mark.third_tier
class TestSqliteOnAsyncio(TestSqlite):
    """The APIs share these operations. The gate checks the asyncio I/O in the fault contract."""

    @pytest.fixture
    def connect(self, tmp_path: Path, stores: list[Store]) -> Connect:
        settings = SqliteSettings(path=str(tmp_path / "jobs.db"))

        def connect() -> Store:
            stores.append(
                OnLoop(partial(opening.connect_async, "sqlite", settings, "default", 30.0))
            )
            return stores[-1]

        return connect
