"""Controllers on SQLite that fork: neither the parent nor the child loses a write.

Plain SQLite is not fork-safe: a child inherits SQLite's record of its file locks, but not the
locks.

distjob's fork hooks (`FORKS`) wait for running calls and close the connections before a fork.
"""

from __future__ import annotations

import os
import sqlite3
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from distjob import Client
from distjob._util import clock
from distjob._util.sqlitefile.forks import FORKS
from distjob.config import opening
from distjob.errors import BackendUnavailable, ClientClosed, DistjobError
from distjob.store import ABSENT, Committed, Store, Woken
from distjob_sqlite import SqliteSettings
from distjob_sqlite.database import Database

pytestmark = pytest.mark.forks

ROUNDS = 20
FORK_TIMEOUT = 20.0
"""Seconds that a fork waits for a running call, in the tests that use `long_fork_timeout`."""


def connect(path: Path, busy_timeout: float = 5.0) -> Store:
    settings = SqliteSettings(path=str(path), busy_timeout=busy_timeout)
    return opening.connect("sqlite", settings, "default", 10.0)


def database_of(store: Any) -> Database:
    """Return the connection that the store uses for its operations."""
    database: Database = store.operations.connection.database
    return database


def transaction_of(store: Any) -> AbstractContextManager[sqlite3.Connection]:
    """Run a ``with`` block inside a write transaction of the store."""
    return contextmanager(database_of(store)._transaction)()


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "jobs.db"


@pytest.fixture
def store(path: Path) -> Iterator[Store]:
    store = connect(path)
    yield store
    store.close()


@pytest.fixture
def client(path: Path) -> Iterator[Client]:
    with Client(connect(path), controller="parent") as client:
        yield client


@pytest.fixture
def long_fork_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raise the fork's timeout, so that a busy machine is not mistaken for a blocked fork."""
    monkeypatch.setattr(FORKS, "TIMEOUT", FORK_TIMEOUT)


def fork(work: Callable[[], object]) -> Callable[[], str]:
    """Run ``work`` in a forked child, and return a function that waits for the child.

    That function returns the repr of the result, or the exception's type and message.
    """
    receive, send = os.pipe()
    if (pid := os.fork()) == 0:
        try:
            output = repr(work())
        except BaseException as error:  # noqa: BLE001  the child must not return into pytest
            output = f"{type(error).__name__}: {error}"
        os.write(send, output.encode())
        os._exit(0)
    os.close(send)

    def wait() -> str:
        with os.fdopen(receive, "rb") as file:
            output = file.read().decode()
        os.waitpid(pid, 0)
        return output

    return wait


def write(store: Store, prefix: str) -> None:
    """Commit `ROUNDS` records whose VM names start with ``prefix``."""
    session = store.open_session(10.0, prefix)
    for number in range(ROUNDS):
        reply = store.commit(f"{prefix}-{number}", ABSENT, b"x", session, ())
        assert isinstance(reply, Committed)


def parent_and_child(path: Path) -> None:
    """Fork while holding a job, then close and exit before the child, which has its own client."""
    parent_alive_read, parent_alive_write = os.pipe()
    child_ready_read, child_ready_write = os.pipe()
    client = Client(connect(path), controller="parent")
    lease = client.begin("parents", "modify")
    if os.fork() == 0:
        os.close(parent_alive_write)
        work_in_child(
            path, lambda: os.write(child_ready_write, b"x"), lambda: os.read(parent_alive_read, 1)
        )
        os._exit(0)
    os.close(child_ready_write)
    assert os.read(child_ready_read, 1) == b"x"
    lease.end()
    client.begin("parents", "modify").end()
    client.close()


def work_in_child(
    path: Path, notify_ready: Callable[[], object], wait: Callable[[], object]
) -> None:
    """Write records and hold a job, both before and after the parent exits."""
    store = connect(path)
    with Client(connect(path), controller="child", wait=5) as client:
        assert client.try_begin("parents", "modify") is None, "the parent holds it"
        client.begin("childs", "modify").end()
        lease = client.begin("childs", "modify")
        write(store, "before")
        notify_ready()
        wait()  # until the parent has exited
        write(store, "after")
        client.begin("parents", "modify").end()
        status = subprocess.run(
            [sys.executable, __file__, "status", path], check=True, capture_output=True, text=True
        )
        print(status.stdout, flush=True)
        lease.end()
    store.close()


def run_parent_and_child(path: Path, hooks: str) -> tuple[str, set[str]]:
    """Run `parent_and_child` in a new process, "with" or "without" the fork hooks.

    Return what a third process printed about the child's job, and the VMs that have a record at the
    end.
    """
    ended = subprocess.run(
        [sys.executable, "-W", "ignore", __file__, hooks, path],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT if hooks == "with" else subprocess.DEVNULL,
        text=True,
        timeout=60,
        check=False,
    )
    with closing(connect(path)) as store:
        return ended.stdout.strip(), {vm for vm, _ in store.scan()}


WRITTEN = {f"{when}-{number}" for when in ("before", "after") for number in range(ROUNDS)}


def test_child_loses_nothing_when_the_parent_exits_first(path: Path) -> None:
    status_output, stored_vms = run_parent_and_child(path, "with")
    assert status_output == "child holds childs"
    assert WRITTEN - stored_vms == set()
    with closing(sqlite3.connect(path)) as file:
        assert file.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


def test_child_loses_writes_without_the_fork_hooks(path: Path) -> None:
    """This is the control case for the previous test."""
    status_output, stored_vms = run_parent_and_child(path, "without")
    assert status_output != "child holds childs" or WRITTEN - stored_vms != set()


@pytest.mark.usefixtures("long_fork_timeout")
def test_parent_keeps_working_while_it_forks(client: Client, path: Path) -> None:
    held = client.begin("held", "modify")
    stop, failures, iterations = threading.Event(), list[DistjobError](), [0]

    def work() -> None:
        while not stop.is_set():
            try:
                client.begin("worked", "modify").end()
                iterations[0] += 1
            except DistjobError as error:
                failures.append(error)

    def work_with_new_client() -> str:
        with Client(connect(path), controller="worker") as worker:
            assert worker.try_begin("held", "modify") is None
            worker.begin("childs", "modify").end()
            worker.begin("worked", "modify").end()
        return "worked"

    thread = threading.Thread(target=work)
    thread.start()
    children, slowest = [], 0.0
    try:
        for _ in range(12):
            before = iterations[0]
            started = clock.monotonic()
            children.append(fork(work_with_new_client))
            slowest = max(slowest, clock.monotonic() - started)
            while iterations[0] <= before and thread.is_alive() and not failures:
                stop.wait(0.001)
        output = [child() for child in children]
    finally:
        stop.set()
        thread.join()
    assert failures == []
    assert output == ["'worked'"] * len(children)
    assert slowest < FORK_TIMEOUT, "a fork waited for a call until its timeout"
    held.end()


def test_child_cannot_end_a_lease_of_the_parent(client: Client) -> None:
    lease = client.begin("vm", "modify")
    assert fork(lease.end)().startswith(ClientClosed.__name__)
    assert fork(client.close)() == "None"
    assert client.status("vm").holders
    lease.end()


@pytest.mark.parametrize("forks", [1, 2])
def test_wakeup_committed_by_a_child_is_received_after_the_fork(
    store: Store, path: Path, forks: int
) -> None:
    """SQLite's change counter is per connection, so a reopened one may repeat the old value."""
    session = store.open_session(10.0, "me")
    assert list(store.receive(session, 0.0)) == []

    def wake() -> int:
        with closing(connect(path)) as child:
            reply = child.commit(
                "vm", child.read("vm").version, b"x", child.open_session(10.0, "child"), (session,)
            )
        assert isinstance(reply, Committed)
        return reply.version

    for _ in range(forks):
        version = int(fork(wake)())
        assert list(store.receive(session, 0.0)) == [Woken(vm="vm", version=version, value=b"x")]


@pytest.mark.usefixtures("long_fork_timeout")
def test_running_receive_survives_forks_without_blocking_them(store: Store, path: Path) -> None:
    session = store.open_session(10.0, "me")
    received: list[object] = []
    thread = threading.Thread(target=lambda: received.extend(store.receive(session, 20.0)))
    thread.start()
    slowest = 0.0
    for _ in range(20):
        started = clock.monotonic()
        child = fork(lambda: None)
        slowest = max(slowest, clock.monotonic() - started)
        assert child() == "None"
    with closing(connect(path)) as other:
        other.commit("vm", ABSENT, b"x", other.open_session(10.0, "other"), (session,))
    thread.join(10)
    assert len(received) == 1
    assert slowest < FORK_TIMEOUT


def test_busy_threads_do_not_starve_a_fork(store: Store, path: Path) -> None:
    """The threads keep reacquiring the connection's lock, which is not fair."""
    stop = threading.Event()
    session = store.open_session(10.0, "me")

    def work(vm: str) -> None:
        while not stop.is_set():
            store.commit(vm, store.read(vm).version, b"x", session, ())

    def renew_with_new_store() -> bool:
        with closing(connect(path)) as child:
            return child.keep_alive(session)

    threads = [threading.Thread(target=work, args=(f"vm-{number}",)) for number in range(4)]
    for thread in threads:
        thread.start()
    try:
        assert [fork(renew_with_new_store)() for _ in range(10)] == ["True"] * 10
    finally:
        stop.set()
        for thread in threads:
            thread.join()


@pytest.mark.usefixtures("long_fork_timeout")
def test_commit_waiting_for_another_process_does_not_block_a_fork(
    store: Store, path: Path, start: Callable[..., Any]
) -> None:
    session = store.open_session(10.0, "me")
    replies: list[object] = []
    writer = start(
        [sys.executable, __file__, "hold", path], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    assert writer.stdin is not None
    assert writer.stdout is not None
    writer.stdout.readline()
    thread = threading.Thread(
        target=lambda: replies.append(store.commit("vm", ABSENT, b"x", session, ()))
    )
    thread.start()
    # Let the commit start to wait for the other process's write lock.
    threading.Event().wait(0.05)
    started = clock.monotonic()
    child = fork(lambda: write(connect(path), "childs"))
    elapsed = clock.monotonic() - started
    writer.communicate(b"\n", timeout=10)
    assert child() == "None"
    thread.join(10)
    assert isinstance(replies[0], Committed)
    assert elapsed < FORK_TIMEOUT
    assert len(list(store.scan())) == ROUNDS + 1


def test_child_forked_during_a_transaction_cannot_use_that_database(
    store: Store, path: Path
) -> None:
    session = store.open_session(10.0, "me")
    inside, leave = threading.Event(), threading.Event()

    def write_slowly() -> None:
        with transaction_of(store):
            inside.set()
            leave.wait()

    thread = threading.Thread(target=write_slowly)
    thread.start()
    inside.wait()
    link = path.with_name("link.db")
    link.symlink_to(path)
    # The first four children must fail. The last two use another file or only close, and succeed.
    waits = [
        fork(lambda: store.keep_alive(session)),
        fork(lambda: store.receive(session, 0.0)),  # uses the other connection, which was idle
        fork(lambda: connect(path)),
        fork(lambda: connect(link)),
        fork(lambda: write(connect(path.with_name("another.db")), "x")),
        fork(store.close),
    ]
    leave.set()
    thread.join()
    output = [wait() for wait in waits]
    assert [text.partition(":")[0] for text in output] == [BackendUnavailable.__name__] * 4 + [
        "None"
    ] * 2
    assert all("before a fork" in text for text in output[:2])
    assert all("forked while" in text for text in output[2:4])
    assert store.keep_alive(session)
    assert fork(lambda: connect(path).keep_alive(session))() == "True"


def test_child_that_exits_an_inherited_transaction_does_not_commit_it(
    store: Store, path: Path
) -> None:
    session = store.open_session(10.0, "me")
    with transaction_of(store) as sql:
        sql.execute("DELETE FROM session")
        if (pid := os.fork()) != 0:
            os.waitpid(pid, 0)
            with closing(sqlite3.connect(path)) as other:
                assert other.execute("SELECT id FROM session").fetchall() == [(session,)]
            sql.execute("ROLLBACK")
    if pid == 0:
        os._exit(0)
    assert store.keep_alive(session)


def test_an_inherited_connection_is_not_closed_at_exit(path: Path) -> None:
    """Closing it would delete the WAL by name, and here the WAL has a killed writer's commits."""
    subprocess.run([sys.executable, "-W", "ignore", __file__, "exit", path], timeout=60, check=True)
    with closing(connect(path)) as store:
        assert len(list(store.scan())) == ROUNDS


def exit_after_a_fork_in_a_transaction(path: Path) -> None:
    """Let the child exit normally, so that Python finalizes the inherited connection."""
    store = connect(path)
    parent_has_closed, closed = os.pipe()
    with transaction_of(store):
        if (pid := os.fork()) == 0:
            os.read(parent_has_closed, 1)
    if pid == 0:
        sys.exit()
    store.close()
    subprocess.run([sys.executable, __file__, "killed", path], check=True)
    assert path.with_name(path.name + "-wal").stat().st_size
    os.write(closed, b"x")
    assert os.waitpid(pid, 0)[1] == 0


def test_store_is_unavailable_to_other_fork_hooks(store: Store) -> None:
    """Other hooks may run after distjob's, and the child would inherit a connection they open."""
    FORKS.before()
    try:
        with pytest.raises(BackendUnavailable, match="is forking"):
            store.read("vm")
    finally:
        FORKS.after_in_parent()
    assert store.read("vm").version == ABSENT


def test_database_deleted_during_a_fork_is_not_recreated(store: Store, path: Path) -> None:
    fork(lambda: None)()
    for file in path.parent.glob("jobs.db*"):
        file.unlink()
    with pytest.raises(BackendUnavailable, match="restart"):
        store.read("vm")
    assert not path.exists()
    path.touch()
    with pytest.raises(BackendUnavailable, match="restart"):
        store.read("vm")
    assert path.stat().st_size == 0


def main(mode: str, path: Path) -> None:
    """Run one of the helper processes that the tests start."""
    match mode:
        case "with":
            parent_and_child(path)
        case "without":
            # Register no connection with the fork hooks.
            FORKS.add = lambda _: None
            parent_and_child(path)
        case "status":
            with Client(connect(path)) as client:
                for holder in client.status("childs").holders:
                    print(holder.controller, "holds childs")
        case "exit":
            exit_after_a_fork_in_a_transaction(path)
        case "killed":
            write(connect(path), "killed")
            os._exit(0)
        case "hold":
            with closing(sqlite3.connect(path, isolation_level=None)) as file:
                file.execute("BEGIN IMMEDIATE")
                print(flush=True)
                sys.stdin.readline()


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
