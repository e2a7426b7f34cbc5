"""A signal's handler that uses the client which it has interrupted: it may close it, no more."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator
from typing import NoReturn

import pytest

from distjob import BadRequest, Client, ClientClosed, clock
from distjob.testing.memory import MemoryServer, MemoryStore
from support.wait import until


@pytest.fixture
def interrupted(
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[Callable[[Callable[[], object]], None]]:
    """Has a handler called in the midst of a step of this thread's, where locks are held."""
    wall, before = clock.wall, signal.getsignal(signal.SIGUSR2)

    def interrupted(handler: Callable[[], object]) -> None:
        def interrupting() -> float:
            if threading.current_thread() is threading.main_thread():
                monkeypatch.setattr(clock, "wall", wall)
                signal.raise_signal(signal.SIGUSR2)
            return wall()

        signal.signal(signal.SIGUSR2, lambda *_: handler())
        monkeypatch.setattr(clock, "wall", interrupting)

    yield interrupted
    signal.signal(signal.SIGUSR2, before)


def test_a_handler_may_close_the_client_that_it_has_interrupted(
    interrupted: Callable[[Callable[[], object]], None],
) -> None:
    """What its threads wait for is held by the thread in which the handler runs."""
    client = Client(MemoryStore(MemoryServer()))
    interrupted(client.close)
    with pytest.raises(ClientClosed):
        _work(client)
    until(lambda: all("distjob" not in thread.name for thread in threading.enumerate()))


def _work(client: Client) -> NoReturn:
    while True:
        client.begin("vm", "modify").end()


def test_a_handler_is_refused_all_else_in_the_midst_of_a_step(
    interrupted: Callable[[Callable[[], object]], None],
) -> None:
    with Client(MemoryStore(MemoryServer())) as client:
        interrupted(lambda: client.status("vm"))
        with pytest.raises(BadRequest, match="a signal handler cannot call the client"):
            client.begin("vm", "modify")
        client.begin("vm", "modify").end()
