"""A guard in a process that forks.

``sync(n)`` is the fence of a sync job with token n. Admitting it raises the guard's mark to n, so
that lower tokens are refused.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from distjob import fencing
from distjob.errors import StaleToken
from distjob.rules.jobs import Slot
from support.guards import Guard, sync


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
def test_child_forked_inside_an_exclusive_block_cannot_use_the_file(
    guard: fencing.Guard, path: Path
) -> None:
    with guard.exclusively("vm", sync(1)):
        assert in_child(lambda: guard.admit("vm", sync(2))) == "ClientClosed"
        assert in_child(lambda: Guard(path)) == "ClientClosed"
        assert in_child(guard.close) == "None"
    guard.admit("vm", sync(2))


@pytest.mark.forks
def test_child_forked_during_another_threads_exclusive_block_cannot_admit(
    guard: fencing.Guard,
) -> None:
    inside, leave = threading.Event(), threading.Event()

    def body() -> None:
        with guard.exclusively("vm", sync(1)):
            inside.set()
            leave.wait()

    thread = threading.Thread(target=body)
    thread.start()
    inside.wait()
    assert in_child(lambda: guard.admit("vm", sync(2))) == "ClientClosed"
    leave.set()
    thread.join()
    guard.admit("vm", sync(2))
