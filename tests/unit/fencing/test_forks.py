"""A guard in a process that forks."""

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
    """What ``work`` returned, or raised, in a forked child."""
    receive, send = os.pipe()
    if (pid := os.fork()) == 0:
        try:
            said = repr(work())
        except BaseException as error:  # noqa: BLE001  a test's child must not run pytest's exit
            said = type(error).__name__
        os.write(send, said.encode())
        os._exit(0)
    os.close(send)
    with os.fdopen(receive, "rb") as file:
        said = file.read().decode()
    os.waitpid(pid, 0)
    return said


@pytest.mark.forks
def test_a_forked_child_goes_on(guard: fencing.Guard, path: Path) -> None:
    guard.admit("vm", sync(1))

    def admit() -> int:
        guard.admit("vm", sync(2))
        return guard.highest("vm", Slot.SYNC)

    assert in_child(admit) == "2"
    with pytest.raises(StaleToken):
        guard.admit("vm", sync(1))


@pytest.mark.forks
def test_what_a_child_admits_outlives_the_parents_close(guard: fencing.Guard, path: Path) -> None:
    """SQLite alone fails here: its locks are not inherited, the parent removes the child's WAL."""
    told, tell = os.pipe()
    ready, is_ready = os.pipe()
    guard.admit("vm", sync(1))
    if (pid := os.fork()) == 0:
        guard.admit("vm", sync(2))
        os.write(is_ready, b"x")
        os.read(told, 1)
        guard.admit("vm", sync(3))
        os._exit(0)
    os.read(ready, 1)
    guard.close()
    os.write(tell, b"x")
    os.waitpid(pid, 0)
    for descriptor in (told, tell, ready, is_ready):
        os.close(descriptor)
    with Guard(path) as again:
        assert again.highest("vm", Slot.SYNC) == 3


@pytest.mark.forks
def test_a_child_forked_in_a_body_is_refused(guard: fencing.Guard, path: Path) -> None:
    with guard.exclusively("vm", sync(1)):
        assert in_child(lambda: guard.admit("vm", sync(2))) == "ClientClosed"
        assert in_child(lambda: Guard(path)) == "ClientClosed"
        assert in_child(guard.close) == "None"
    guard.admit("vm", sync(2))


@pytest.mark.forks
def test_a_child_forked_beside_a_body_is_refused(guard: fencing.Guard) -> None:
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
