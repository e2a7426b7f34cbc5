"""The SQLite store when its file is locked, deleted, damaged, full or closed during use.

The arguments of ``commit`` are the VM, the expected version, the value, the committing session and
the sessions to wake. An error is ``unanswered`` if the write may have been applied.
"""

from __future__ import annotations

import os
import resource
import sqlite3
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from distjob._util import clock, deadline
from distjob.errors import BackendUnavailable, DistjobError, RecordError
from distjob.store import ABSENT, Committed, Store, Unreadable, Versioned
from distjob_sqlite.database import Database
from support.connect_errors import documented
from support.outages import ROUNDING, reported_seconds
from support.sqlite_files import transaction

Connect = Callable[..., Store]


def all_operations(store: Store, session: str) -> Iterator[Callable[[], object]]:
    """Yield one call for each store operation that accesses the file."""
    yield lambda: store.open_session(1.0, "me")
    yield lambda: store.keep_alive(session)
    yield lambda: store.close_session(session)
    yield lambda: store.read("vm")
    yield lambda: store.commit("vm", ABSENT, b"x", session, ())
    yield lambda: store.remaining([session])
    yield lambda: store.receive(session, 0.1)
    yield lambda: list(store.scan())


def test_reads_fail_after_the_file_is_replaced_by_a_fifo(connect: Connect, path: Path) -> None:
    store = connect()
    path.unlink()
    os.mkfifo(path)
    with pytest.raises(BackendUnavailable, match="replaced while it was open"):
        store.read("vm")
    with pytest.raises(BackendUnavailable, match="replaced while it was open"):
        store.read("vm")


def test_commit_fails_if_the_file_is_locked_beyond_the_busy_timeout(
    connect: Connect, path: Path
) -> None:
    store = connect(busy_timeout=0.1)
    session = store.open_session(10.0, "me")
    with closing(sqlite3.connect(path, isolation_level=None)) as other:
        other.execute("BEGIN IMMEDIATE")
        started = clock.monotonic()
        with pytest.raises(BackendUnavailable, match="locked for") as caught:
            store.commit("vm", ABSENT, b"x", session, ())
        assert 0.1 <= reported_seconds(caught.value) <= clock.monotonic() - started + ROUNDING
        assert not caught.value.unanswered
        assert store.read("vm").version == ABSENT, "readers do not wait for writers"
    assert isinstance(store.commit("vm", ABSENT, b"x", session, ()), Committed)


def test_wait_for_the_lock_is_limited_by_the_ttl(connect: Connect, path: Path) -> None:
    store = connect(busy_timeout=60.0, ttl=0.1)
    with closing(sqlite3.connect(path, isolation_level=None)) as other:
        other.execute("BEGIN IMMEDIATE")
        started = clock.monotonic()
        with pytest.raises(BackendUnavailable, match="locked for") as caught:
            store.open_session(0.1, "me")
        elapsed = clock.monotonic() - started
        assert 0.1 <= reported_seconds(caught.value) <= elapsed + ROUNDING < 60.0


@pytest.mark.parametrize("is_retry", [False, True])
def test_wait_for_another_thread_names_the_elapsed_time(path: Path, is_retry: bool) -> None:
    def wait() -> None:
        deadline.wait_until(clock.monotonic() + 0.1)
        database._acquire(started if is_retry else None)

    with closing(Database(path, 60.0)) as database, ThreadPoolExecutor(1) as pool:
        started = clock.monotonic() - (2.0 if is_retry else 0.0)
        with transaction(database):
            error = pool.submit(wait).exception()
    assert "threads" in str(error)
    assert 2.0 * is_retry <= reported_seconds(error) <= clock.monotonic() - started + ROUNDING


def test_commit_waits_for_a_briefly_held_lock(connect: Connect, path: Path) -> None:
    store = connect()
    session = store.open_session(10.0, "me")
    with closing(sqlite3.connect(path, isolation_level=None, check_same_thread=False)) as other:
        other.execute("BEGIN IMMEDIATE")
        timer = threading.Timer(0.2, other.execute, ("COMMIT",))
        timer.start()
        assert isinstance(store.commit("vm", ABSENT, b"x", session, ()), Committed)
        timer.join()


@pytest.mark.parametrize("replaced", [False, True])
def test_all_operations_fail_after_the_file_is_deleted(
    connect: Connect, path: Path, replaced: bool
) -> None:
    store = connect()
    session = store.open_session(10.0, "me")
    for file in path.parent.glob("jobs.db*"):
        file.unlink()
    if replaced:
        connect()
    for operation in all_operations(store, session):
        with pytest.raises(BackendUnavailable, match="restart") as caught:
            operation()
        assert not caught.value.unanswered


@pytest.mark.parametrize("suffixes", [("-wal", "-shm"), ("-shm",)])
def test_all_operations_fail_after_the_shm_file_is_deleted(
    connect: Connect, path: Path, suffixes: tuple[str, ...]
) -> None:
    """The next process to open the file has separate locks and could get a job held here."""
    store = connect()
    session = store.open_session(10.0, "me")
    for suffix in suffixes:
        path.with_name(path.name + suffix).unlink()
    for operation in all_operations(store, session):
        with pytest.raises(BackendUnavailable, match="-shm was deleted while it was open: restart"):
            operation()


def test_all_operations_fail_after_the_file_is_replaced_by_a_copy(
    connect: Connect, path: Path
) -> None:
    store = connect()
    session = store.open_session(10.0, "me")
    store.commit("vm", ABSENT, b"x", session, ())
    other = path.with_name("copy.db")
    with closing(sqlite3.connect(path)) as source, closing(sqlite3.connect(other)) as copy:
        source.backup(copy)
    other.replace(path)
    for operation in all_operations(store, session):
        with pytest.raises(BackendUnavailable, match="was replaced while it was open"):
            operation()


def test_versions_keep_increasing_after_a_backup_is_restored(connect: Connect, path: Path) -> None:
    store = connect()
    session = store.open_session(10.0, "me")
    backed_up = store.commit("vm", ABSENT, b"x", session, ())
    assert isinstance(backed_up, Committed)
    backup = path.with_name("backup.db")
    with closing(sqlite3.connect(path)) as source, closing(sqlite3.connect(backup)) as copy:
        source.backup(copy)
    last = store.commit("vm", backed_up.version, b"y", session, ())
    assert isinstance(last, Committed)
    store.close()
    backup.replace(path)
    store = connect()
    after = store.commit("vm", backed_up.version, b"z", store.open_session(10.0, "heir"), ())
    assert isinstance(after, Committed)
    assert after.version > last.version


@pytest.mark.parametrize(
    "damage",
    [
        "DROP TABLE record; DROP TABLE mail; DROP TABLE session; DROP TABLE meta",
        "DROP TABLE session; CREATE TABLE session (id)",
    ],
)
def test_missing_table_or_column_raises_record_error(
    connect: Connect, path: Path, damage: str
) -> None:
    store = connect()
    session = store.open_session(10.0, "me")
    with closing(sqlite3.connect(path)) as other:
        other.executescript(damage)
    with pytest.raises(RecordError, match=r"jobs.db is damaged: no such"):
        store.commit("vm", ABSENT, b"x", session, ())
    with pytest.raises(RecordError, match=r"jobs.db is damaged: no such"):
        store.remaining([session])


def test_empty_meta_table_raises_record_error(connect: Connect, path: Path) -> None:
    store = connect()
    session = store.open_session(10.0, "me")
    with closing(sqlite3.connect(path)) as other, other:
        other.execute("DELETE FROM meta")
    with pytest.raises(RecordError, match="the table meta is empty"):
        store.commit("vm", ABSENT, b"x", session, ())
    with pytest.raises(RecordError, match="the table meta is empty"):
        connect()


@pytest.mark.parametrize(
    "column",
    [
        *("meta.version", "record.vm", "record.version", "record.value"),
        *("session.ttl", "session.deadline", "mail.vm", "mail.version"),
    ],
)
def test_schema_rejects_a_value_of_the_wrong_type(
    connect: Connect, path: Path, column: str
) -> None:
    """By default SQLite stores any value in any column, and could return text for a number."""
    store = connect()
    session = store.open_session(10.0, "me")
    store.commit("vm", ABSENT, b"x", session, (session,))
    table, name = column.split(".")
    with closing(sqlite3.connect(path)) as other, pytest.raises(sqlite3.IntegrityError):
        other.execute(f"UPDATE {table} SET {name} = 'soon'")


def test_scan_reports_a_vm_name_that_is_not_utf8_as_unreadable(
    connect: Connect, path: Path
) -> None:
    store = connect()
    with closing(sqlite3.connect(path)) as other, other:
        other.execute("INSERT INTO record VALUES ('default', x'ff', 1, x'00')")
        other.execute("INSERT INTO record VALUES ('default', CAST('vm' AS BLOB), 2, x'00')")
    found = dict(store.scan())
    assert found.pop("vm") == Versioned(version=2, value=b"\0")
    [(_, unreadable)] = found.items()
    assert isinstance(unreadable, Unreadable)
    assert "not a valid VM name" in unreadable.why


def test_corrupt_pages_raise_record_error(connect: Connect, path: Path) -> None:
    store = connect()
    session = store.open_session(10.0, "me")
    for number in range(200):
        store.commit(f"vm-{number}", ABSENT, b"x" * 500, session, ())
    store.close()
    content = path.read_bytes()
    path.write_bytes(content[:4096] + b"\xa5" * (len(content) - 4096))
    with (
        pytest.raises(RecordError, match=r"jobs.db is damaged: database disk image is malformed"),
        documented(),
    ):
        list(connect().scan())


def test_table_name_that_is_not_utf8_raises_record_error(connect: Connect, path: Path) -> None:
    """SQLite quotes the name in its error message, which Python then cannot decode."""
    connect().close()
    path.write_bytes(path.read_bytes().replace(b"tablerecordrecord", b"tablerec\xffrdrecord"))
    with pytest.raises(RecordError, match=r"jobs.db is damaged: .* \(rec\\xffrd\)"):
        connect()


def test_full_disk_loses_no_acknowledged_commit(connect: Connect) -> None:
    """A commit that fails is either not applied, or is reported as having an unknown outcome."""
    store = connect()
    session = store.open_session(60.0, "me")
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    acknowledged: set[str] = set()
    refused: set[str] = set()
    unknown: set[str] = set()
    messages: set[str] = set()
    resource.setrlimit(resource.RLIMIT_FSIZE, (6_000_000, before[1]))
    try:
        for number in range(40):
            vm = f"vm-{number}"
            try:
                store.commit(vm, ABSENT, b"x" * 500_000, session, ())
                acknowledged.add(vm)
            except BackendUnavailable as error:
                (unknown if error.unanswered else refused).add(vm)
                messages.add(str(error))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
    assert acknowledged
    assert refused | unknown
    assert all("free space" in message for message in messages)
    found = {vm for vm, _ in connect().scan()}
    assert acknowledged <= found
    assert not refused & found
    assert isinstance(store.commit("after", ABSENT, b"x", session, ()), Committed)


@pytest.mark.parametrize("applied", [False, True])
def test_failed_commit_is_unanswered_only_if_it_was_applied(
    connect: Connect, applied: bool
) -> None:
    """COMMIT can fail before it takes effect, or afterwards, in the checkpoint."""
    store: Any = connect()
    session = store.open_session(10.0, "me")

    class FailingConnection:
        def __init__(self, sql: sqlite3.Connection) -> None:
            self._sql = sql

        @property
        def in_transaction(self) -> bool:
            return self._sql.in_transaction

        def execute(self, text: str, values: tuple[Any, ...] = ()) -> sqlite3.Cursor:
            if text != "COMMIT":
                return self._sql.execute(text, values)
            if applied:
                self._sql.execute(text)
            error = sqlite3.OperationalError("disk I/O error")
            error.sqlite_errorcode = sqlite3.SQLITE_IOERR
            raise error

        def close(self) -> None:
            self._sql.close()

    file: Any = store.operations.connection.database
    file._conn = FailingConnection(file._conn)
    with pytest.raises(BackendUnavailable, match="disk I/O error") as caught:
        store.commit("vm", ABSENT, b"x", session, ())
    assert caught.value.unanswered is applied
    assert (store.read("vm").version != ABSENT) is applied


@pytest.mark.parametrize("code", [sqlite3.SQLITE_BUSY, sqlite3.SQLITE_FULL])
def test_failed_rollback_keeps_the_first_error_and_unlocks_the_file(
    connect: Connect, code: int
) -> None:
    store: Any = connect()
    session = store.open_session(10.0, "me")
    file = store.operations.connection.database
    sql, failed = file._conn, []

    class FailingConnection:
        def __getattr__(self, name: str) -> Any:
            return getattr(sql, name)

        def execute(self, text: str, *values: Any) -> sqlite3.Cursor:
            if text not in ("COMMIT", "ROLLBACK"):
                return sql.execute(text, *values)
            failed.append(text)
            error = sqlite3.OperationalError(f"{text} has failed")
            error.sqlite_errorcode = code if text == "COMMIT" else sqlite3.SQLITE_IOERR
            raise error

    file._conn = FailingConnection()
    with pytest.raises(BackendUnavailable, match="COMMIT has failed") as caught:
        store.commit("vm", ABSENT, b"x", session, ())
    assert failed == ["COMMIT", "ROLLBACK"]
    assert not caught.value.unanswered
    assert isinstance(store.commit("vm", ABSENT, b"x", session, ()), Committed)


def test_all_operations_fail_after_close(connect: Connect) -> None:
    store = connect()
    session = store.open_session(10.0, "me")
    store.close()
    store.close()
    store.interrupt()
    for operation in all_operations(store, session):
        with pytest.raises(BackendUnavailable, match="was closed"):
            operation()


def test_close_ends_a_blocked_receive(connect: Connect) -> None:
    store = connect()
    session = store.open_session(10.0, "me")
    caught: list[DistjobError] = []

    def receive() -> None:
        try:
            store.receive(session, 60.0)
        except DistjobError as error:
            caught.append(error)

    thread = threading.Thread(target=receive)
    thread.start()
    store.close()
    thread.join(10)
    assert not thread.is_alive()
