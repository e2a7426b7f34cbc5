"""A guard in a process that forks.

``sync(n)`` is the fence of a sync job with token n. Admitting it raises the guard's mark to n, so
that lower tokens are refused.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from distjob import fencing
from distjob.errors import StaleToken
from distjob.rules.jobs import Slot
from support.guards import Guard, sync
from support.sqlite_files import transaction


def in_child(work: Callable[[], object]) -> str:
    """Run ``work`` in a forked child; return the repr of its result or its exception's name."""
    receive, send = os.pipe()
    if (pid := os.fork()) == 0:
        try:
            outcome = repr(work())
        except BaseException as error:  # noqa: BLE001  the child must not return into pytest
            outcome = type(error).__name__
        os.write(send, outcome.encode())
        os._exit(0)
    os.close(send)
    with os.fdopen(receive, "rb") as file:
        outcome = file.read().decode()
    os.waitpid(pid, 0)
    return outcome


@pytest.mark.forks
def test_forked_child_can_use_the_inherited_guard(guard: fencing.Guard, path: Path) -> None:
    guard.admit("vm", sync(1))

    def admit() -> int:
        guard.admit("vm", sync(2))
        return guard.highest("vm", Slot.SYNC)

    assert in_child(admit) == "2"
    with pytest.raises(StaleToken):
        guard.admit("vm", sync(1))


@pytest.mark.forks
def test_marks_of_a_child_persist_after_the_parent_closes(guard: fencing.Guard, path: Path) -> None:
    """A child does not inherit SQLite's locks, so with plain SQLite the parent deletes its WAL."""
    closed_read, closed_write = os.pipe()
    ready_read, ready_write = os.pipe()
    guard.admit("vm", sync(1))
    if (pid := os.fork()) == 0:
        guard.admit("vm", sync(2))
        os.write(ready_write, b"x")
        os.read(closed_read, 1)
        guard.admit("vm", sync(3))
        os._exit(0)
    os.read(ready_read, 1)
    guard.close()
    os.write(closed_write, b"x")
    os.waitpid(pid, 0)
    for descriptor in (closed_read, closed_write, ready_read, ready_write):
        os.close(descriptor)
    with Guard(path) as reopened:
        assert reopened.highest("vm", Slot.SYNC) == 3


@pytest.mark.forks
def test_child_forked_inside_a_transaction_cannot_use_the_file(
    guard: fencing.Guard, path: Path
) -> None:
    with transaction(guard._file):
        assert in_child(lambda: guard.admit("vm", sync(2))) == "ClientClosed"
        assert in_child(lambda: Guard(path)) == "ClientClosed"
        assert in_child(guard.close) == "None"
    guard.admit("vm", sync(2))


@pytest.mark.forks
def test_child_forked_during_another_threads_transaction_cannot_admit(
    guard: fencing.Guard,
) -> None:
    inside, leave = threading.Event(), threading.Event()

    def body() -> None:
        with transaction(guard._file):
            inside.set()
            leave.wait()

    thread = threading.Thread(target=body)
    thread.start()
    inside.wait()
    assert in_child(lambda: guard.admit("vm", sync(2))) == "ClientClosed"
    leave.set()
    thread.join()
    guard.admit("vm", sync(2))


@pytest.mark.forks
@pytest.mark.parametrize("has_same_pid", [False, True])  # as in a new PID namespace
def test_child_forked_inside_a_block_uses_the_inherited_guard_as_another_process(
    path: Path, has_same_pid: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if has_same_pid:
        monkeypatch.setattr(os, "getpid", partial(int, os.getpid()))
    with Guard(path, wait=0) as guard:
        with guard.exclusively("vm", sync(1)):
            assert in_child(lambda: guard.admit("vm", sync(2))) == "BackendUnavailable"
            assert in_child(lambda: guard.admit("other", sync(2))) == "None"
            assert in_child(guard.close) == "None"
        assert in_child(lambda: guard.admit("vm", sync(2))) == "None"


@pytest.mark.forks
def test_call_that_continues_in_a_child_is_not_admitted_without_the_lock(
    guard: fencing.Guard, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A greenlet that has its VM's lock, and waits for the file, continues after a fork."""
    write, results = guard._file.write, []

    def write_after_fork(action: Callable[[object], None]) -> None:
        results.append(in_child(lambda: write(action)))
        write(action)

    monkeypatch.setattr(guard._file, "write", write_after_fork)
    guard.admit("vm", sync(1))
    assert results == ["ClientClosed"]
