"""What happens to the file while the store is open: locked, deleted, damaged, full, closed."""

from __future__ import annotations

import os
import resource
import sqlite3
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from distjob import clock
from distjob.errors import BackendUnavailable, DistjobError, RecordError
from distjob.store import ABSENT, Committed, Store, Unreadable, Versioned

Connect = Callable[..., Store]


def everything(store: Store, session: str) -> Iterator[Callable[[], object]]:
    yield lambda: store.open_session(1.0, "me")
    yield lambda: store.keep_alive(session)
    yield lambda: store.close_session(session)
    yield lambda: store.read("vm")
    yield lambda: store.commit("vm", ABSENT, b"x", session, ())
    yield lambda: store.remaining([session])
    yield lambda: store.receive(session, 0.1)
    yield lambda: list(store.scan())


def test_a_fifo_that_takes_the_place_of_an_open_file(connect: Connect, path: Path) -> None:
    store = connect()
    path.unlink()
    os.mkfifo(path)
    with pytest.raises(BackendUnavailable, match="replaced while it was open"):
        store.read("vm")
    with pytest.raises(BackendUnavailable, match="replaced while it was open"):
        store.read("vm")


def test_locked_for_too_long(connect: Connect, path: Path) -> None:
    store = connect(busy_timeout=0.1)
    session = store.open_session(10.0, "me")
    with closing(sqlite3.connect(path, isolation_level=None)) as other:
        other.execute("BEGIN IMMEDIATE")
        begun = clock.monotonic()
        with pytest.raises(BackendUnavailable, match=r"locked for 0\.1 s") as caught:
            store.commit("vm", ABSENT, b"x", session, ())
        assert 0.1 <= clock.monotonic() - begun < 2
        assert not caught.value.unanswered
        assert store.read("vm").version == ABSENT, "readers do not wait for writers"
    assert isinstance(store.commit("vm", ABSENT, b"x", session, ()), Committed)


def test_never_waits_longer_than_the_ttl(connect: Connect, path: Path) -> None:
    store = connect(busy_timeout=60.0, ttl=0.1)
    with closing(sqlite3.connect(path, isolation_level=None)) as other:
        other.execute("BEGIN IMMEDIATE")
        with pytest.raises(BackendUnavailable, match=r"locked for 0\.1 s"):
            store.open_session(0.1, "me")


def test_waits_for_a_short_lock(connect: Connect, path: Path) -> None:
    store = connect()
    session = store.open_session(10.0, "me")
    with closing(sqlite3.connect(path, isolation_level=None, check_same_thread=False)) as other:
        other.execute("BEGIN IMMEDIATE")
        timer = threading.Timer(0.2, other.execute, ("COMMIT",))
        timer.start()
        assert isinstance(store.commit("vm", ABSENT, b"x", session, ()), Committed)
        timer.join()


@pytest.mark.parametrize("replaced", [False, True])
def test_deleted_while_open(connect: Connect, path: Path, replaced: bool) -> None:
    store = connect()
    session = store.open_session(10.0, "me")
    for file in path.parent.glob("jobs.db*"):
        file.unlink()
    if replaced:
        connect()
    for verb in everything(store, session):
        with pytest.raises(BackendUnavailable, match="restart") as caught:
            verb()
        assert not caught.value.unanswered


@pytest.mark.parametrize("endings", [("-wal", "-shm"), ("-shm",)])
def test_what_is_beside_it_is_deleted_while_it_is_open(
    connect: Connect, path: Path, endings: tuple[str, ...]
) -> None:
    """Whoever opens the file next has locks of his own, and would be granted what is held here."""
    store = connect()
    session = store.open_session(10.0, "me")
    for ending in endings:
        path.with_name(path.name + ending).unlink()
    for verb in everything(store, session):
        with pytest.raises(BackendUnavailable, match="-shm was deleted while it was open: restart"):
            verb()


def test_replaced_by_a_copy(connect: Connect, path: Path) -> None:
    store = connect()
    session = store.open_session(10.0, "me")
    store.commit("vm", ABSENT, b"x", session, ())
    other = path.with_name("copy.db")
    with closing(sqlite3.connect(path)) as source, closing(sqlite3.connect(other)) as copy:
        source.backup(copy)
    other.replace(path)
    for verb in everything(store, session):
        with pytest.raises(BackendUnavailable, match="was replaced while it was open"):
            verb()


def test_versions_rise_after_a_backup_was_restored(connect: Connect, path: Path) -> None:
    store = connect()
    session = store.open_session(10.0, "me")
    kept = store.commit("vm", ABSENT, b"x", session, ())
    assert isinstance(kept, Committed)
    backup = path.with_name("backup.db")
    with closing(sqlite3.connect(path)) as source, closing(sqlite3.connect(backup)) as copy:
        source.backup(copy)
    last = store.commit("vm", kept.version, b"y", session, ())
    assert isinstance(last, Committed)
    store.close()
    backup.replace(path)
    store = connect()
    after = store.commit("vm", kept.version, b"z", store.open_session(10.0, "heir"), ())
    assert isinstance(after, Committed)
    assert after.version > last.version


@pytest.mark.parametrize(
    "damage",
    [
        "DROP TABLE record; DROP TABLE mail; DROP TABLE session; DROP TABLE meta",
        "DROP TABLE session; CREATE TABLE session (id)",
    ],
)
def test_missing_tables(connect: Connect, path: Path, damage: str) -> None:
    store = connect()
    session = store.open_session(10.0, "me")
    with closing(sqlite3.connect(path)) as other:
        other.executescript(damage)
    with pytest.raises(RecordError, match=r"jobs.db is damaged: no such"):
        store.commit("vm", ABSENT, b"x", session, ())
    with pytest.raises(RecordError, match=r"jobs.db is damaged: no such"):
        store.remaining([session])


def test_an_empty_meta_table(connect: Connect, path: Path) -> None:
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
def test_a_row_of_another_type_is_refused_by_the_file(
    connect: Connect, path: Path, column: str
) -> None:
    """SQLite itself would store any value in any column, and so give a text for a number."""
    store = connect()
    session = store.open_session(10.0, "me")
    store.commit("vm", ABSENT, b"x", session, (session,))
    table, name = column.split(".")
    with closing(sqlite3.connect(path)) as other, pytest.raises(sqlite3.IntegrityError):
        other.execute(f"UPDATE {table} SET {name} = 'soon'")


def test_a_name_that_is_no_text(connect: Connect, path: Path) -> None:
    store = connect()
    with closing(sqlite3.connect(path)) as other, other:
        other.execute("INSERT INTO record VALUES ('default', x'ff', 1, x'00')")
        other.execute("INSERT INTO record VALUES ('default', CAST('vm' AS BLOB), 2, x'00')")
    found = dict(store.scan())
    assert found.pop("vm") == Versioned(version=2, value=b"\0")
    [(_, left)] = found.items()
    assert isinstance(left, Unreadable)
    assert "not a valid VM name" in left.why


def test_corrupt_pages(connect: Connect, path: Path) -> None:
    store = connect()
    session = store.open_session(10.0, "me")
    for number in range(200):
        store.commit(f"vm-{number}", ABSENT, b"x" * 500, session, ())
    store.close()
    content = path.read_bytes()
    path.write_bytes(content[:4096] + b"\xa5" * (len(content) - 4096))
    with pytest.raises(RecordError, match=r"jobs.db is damaged: database disk image is malformed"):
        list(connect().scan())


def test_a_damaged_name_that_is_no_text(connect: Connect, path: Path) -> None:
    """SQLite quotes it in its message, which Python can't read."""
    connect().close()
    path.write_bytes(path.read_bytes().replace(b"tablerecordrecord", b"tablerec\xffrdrecord"))
    with pytest.raises(RecordError, match=r"jobs.db is damaged: .* \(rec\\xffrd\)"):
        connect()


def test_full_disk(connect: Connect) -> None:
    """The file may grow no further: nothing acknowledged is lost, the rest is told apart."""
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
def test_unanswered_when_the_commit_itself_fails(connect: Connect, applied: bool) -> None:
    """As when the checkpoint after the commit fails, and as when the commit is refused."""
    store: Any = connect()
    session = store.open_session(10.0, "me")

    class Failing:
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

    file: Any = store.verbs.source.database
    file._conn = Failing(file._conn)
    with pytest.raises(BackendUnavailable, match="disk I/O error") as caught:
        store.commit("vm", ABSENT, b"x", session, ())
    assert caught.value.unanswered is applied
    assert (store.read("vm").version != ABSENT) is applied


def test_closed(connect: Connect) -> None:
    store = connect()
    session = store.open_session(10.0, "me")
    store.close()
    store.close()
    store.interrupt()
    for verb in everything(store, session):
        with pytest.raises(BackendUnavailable, match="was closed"):
            verb()


def test_close_ends_a_receive_under_way(connect: Connect) -> None:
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
