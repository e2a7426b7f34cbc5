"""Tests that a signal handler may close the client it has interrupted, but not call it."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator
from typing import NoReturn

import pytest

from distjob import BadRequest, Client, ClientClosed
from distjob._util import clock
from distjob.testing.memory import MemoryServer, MemoryStore
from support.wait import until


@pytest.fixture
def interrupt_with(
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[Callable[[Callable[[], object]], None]]:
    """Yield a function that arranges for a handler to run while the client's lock is held."""
    wall, previous_handler = clock.wall, signal.getsignal(signal.SIGUSR2)

    def interrupt_with(handler: Callable[[], object]) -> None:
        # The client reads the wall clock under its lock, so the signal is raised from there.
        def interrupting_wall() -> float:
            if threading.current_thread() is threading.main_thread():
                monkeypatch.setattr(clock, "wall", wall)
                signal.raise_signal(signal.SIGUSR2)
            return wall()

        signal.signal(signal.SIGUSR2, lambda *_: handler())
        monkeypatch.setattr(clock, "wall", interrupting_wall)

    yield interrupt_with
    signal.signal(signal.SIGUSR2, previous_handler)


def test_handler_can_close_the_client_it_has_interrupted(
    interrupt_with: Callable[[Callable[[], object]], None],
) -> None:
    """The handler's thread holds the lock that the client's threads wait for."""
    client = Client(MemoryStore(MemoryServer()))
    interrupt_with(client.close)
    with pytest.raises(ClientClosed):
        _begin_and_end_forever(client)
    until(lambda: all("distjob" not in thread.name for thread in threading.enumerate()))


def _begin_and_end_forever(client: Client) -> NoReturn:
    while True:
        client.begin("vm", "modify").end()


def test_handler_cannot_call_the_client_it_has_interrupted(
    interrupt_with: Callable[[Callable[[], object]], None],
) -> None:
    with Client(MemoryStore(MemoryServer())) as client:
        interrupt_with(lambda: client.status("vm"))
        with pytest.raises(BadRequest, match="a signal handler cannot call the client"):
            client.begin("vm", "modify")
        client.begin("vm", "modify").end()
