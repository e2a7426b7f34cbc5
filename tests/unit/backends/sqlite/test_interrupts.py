"""The store and the guard stay usable after a signal handler has raised at any point of a call.

The tests keep the exceptions, as an ``except`` block or a reference cycle does. Their tracebacks
keep the interrupted frames alive, so no finalizer can do the cleanup.
"""

import gc
import os
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext, suppress
from itertools import count
from pathlib import Path

import pytest

from distjob import StaleToken
from distjob.ranges import Stage
from distjob.store import ABSENT
from distjob_sqlite.database import Database
from support.guards import Guard, sync
from support.interrupts import interrupt
from support.sqlite_files import transaction

# An exception can come between the creation of a coroutine and its first step.
pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
TTL = 3600.0
OPERATIONS = {
    "open_session": lambda store, _: store.open_session(TTL, "me"),
    "keep_alive": lambda store, session: store.keep_alive(session),
    "close_session": lambda store, _: store.close_session("unknown"),
    "read": lambda store, _: store.read("vm"),
    "commit": lambda store, session: store.commit(
        "vm", store.read("vm").version, b"x", session, ()
    ),
    "append": lambda store, session: store.append("vm", b"x", session),
    "commit_range": lambda store, session: store.commit_range("r", "vm", ABSENT, None, session),
    "advance_stage": lambda store, _: store.advance_stage(Stage.RANGES),
}


@pytest.fixture(autouse=True)
def _collect_exceptions():
    yield
    gc.collect()


@pytest.fixture
def thread():
    with ThreadPoolExecutor(1) as pool:
        yield lambda *call: pool.submit(*call).result()


def interrupt_everywhere(call, check):
    """Interrupt ``call`` at each point, call ``check`` after each, and return the exceptions."""
    errors = []
    while error := interrupt(call, len(errors)):
        errors.append(error)
        check()
    assert len(errors) > 20
    return errors


@pytest.mark.parametrize("operation", OPERATIONS)
def test_interrupted_operation_leaves_the_file_unlocked(connect, thread, operation):
    store, other = connect(), connect()
    session = store.open_session(TTL, "me")

    def check():
        assert other.keep_alive(session)
        assert thread(store.keep_alive, session)

    interrupt_everywhere(lambda: OPERATIONS[operation](store, session), check)


@pytest.mark.parametrize("operation", ["read", "commit"])
def test_collecting_an_interrupted_operation_does_not_roll_back_a_later_one(connect, operation):
    store = connect()
    session = store.open_session(TTL, "me")
    errors = interrupt_everywhere(lambda: OPERATIONS[operation](store, session), lambda: None)
    with transaction(store.operations.connection.database) as conn:
        errors.clear()
        gc.collect()
        assert conn.in_transaction


@pytest.mark.second_tier
# An exception just after `sqlite3.connect` drops the unused connection. Python 3.13 and later warn.
@pytest.mark.filterwarnings("ignore:unclosed database:ResourceWarning")
def test_file_works_after_an_interrupted_reopening(path):
    """A fork closes the only connection, so SQLite deletes its -shm file and creates another."""
    with closing(Database(path, 5.0)) as database:
        for point in count():
            path.with_name(f"old-shm-{point}").hardlink_to(f"{path}-shm")  # keeps the inode in use
            assert database.before_fork(0.0)
            database.after_fork()
            error = interrupt(lambda: database.query("SELECT 1"), point)
            assert database.query("SELECT 1") == [(1,)]
            if not error:
                break
    assert point > 20


def test_interrupted_close_can_be_repeated_by_another_thread(path, thread):
    for point in count():
        database = Database(path, 5.0)
        error = interrupt(database.close, point)
        thread(database.close)
        assert not path.with_name(f"{path.name}-wal").exists()
        if not error:
            break
    assert point > 5


def count_locks(path):
    """Return the number of the kernel's locks on the VMs of a guard."""
    inode = Path(f"{path}-locks").stat().st_ino
    return len(
        set(re.findall(rf" {os.getpid()} \S+:{inode} (.*)", Path("/proc/locks").read_text()))
    )


@pytest.mark.parametrize("has_block", [False, True])  # it keeps the descriptor of the locks open
@pytest.mark.parametrize("operation", ["admit", "reject", "forget"])
def test_interrupted_guard_leaves_the_file_unlocked(path, thread, operation, has_block):
    tokens = count(2)
    with Guard(path, wait=5) as guard, Guard(path, wait=5) as other, Guard(path) as third:

        def admit(guard):
            guard.admit("vm", sync(next(tokens)))

        def reject():
            with suppress(StaleToken):
                guard.admit("vm", sync(1))

        def check():
            assert count_locks(path) <= has_block
            admit(other)
            thread(admit, guard)

        admit(guard)
        calls = {
            "admit": lambda: admit(guard),
            "reject": reject,
            "forget": lambda: guard.forget("vm"),
        }
        with third.exclusively("other", sync(1)) if has_block else nullcontext():
            interrupt_everywhere(calls[operation], check)


def test_interrupted_block_unlocks_its_vm_when_the_exception_is_deleted(path, thread):
    with Guard(path, wait=0) as guard:

        def write():
            with guard.exclusively("vm", sync(1)):
                pass

        write()
        for point in count():
            if not interrupt(write, point):
                break
            if count_locks(path):
                gc.collect()
            assert count_locks(path) == 0
            thread(write)
    assert point > 20
