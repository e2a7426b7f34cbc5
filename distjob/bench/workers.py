"""Processes that take part in a measure together, and their end, whatever happens.

They are forked by a server of Python's own that has imported what they need: a hundred are there
within a second. Ctrl-C is not for them: it reaches the bench, which ends them. One whose bench was
killed ends itself.
"""

from __future__ import annotations

import logging
import multiprocessing
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from multiprocessing import resource_tracker
from multiprocessing.connection import Connection, wait
from types import TracebackType
from typing import Any, NamedTuple, Self

from distjob import clock
from distjob.bench.comparison import Failed

PATIENCE = 120.0
"""Seconds in which each member must have said what is awaited."""
_LEAVING = 10.0
"""Seconds that members have to tidy up after themselves."""


class _Failure(NamedTuple):
    text: str


class Crew:
    """A process for each of ``parts``, which runs ``work(link, *part)``.

    Leaving its block ends all of them. A member says what it has to say by ``link.send``, and hears
    the bench by ``link.recv``.
    """

    def __init__(self, work: Callable[..., None], parts: Iterable[Sequence[Any]]) -> None:
        context = multiprocessing.get_context("forkserver")
        self._links: list[Connection] = []
        self._members: list[Any] = []
        with _for_members():
            try:
                for part in parts:
                    link, theirs = context.Pipe()
                    self._links.append(link)
                    given = (work, theirs, part)
                    member = context.Process(target=_take_part, args=given, daemon=True)
                    member.start()
                    theirs.close()
                    self._members.append(member)
            except BaseException:
                self.__exit__(None, None, None)
                raise

    def hear(self, patience: float = PATIENCE) -> list[Any]:
        """What each says next, in the order of the parts. Raises `Failed` if one fails."""
        deadline = clock.monotonic() + patience
        heard: dict[Connection, Any] = {}
        while len(heard) < len(self._links):
            silent = [link for link in self._links if link not in heard]
            ready = wait(silent, max(0.0, deadline - clock.monotonic()))
            if not ready:
                raise Failed(f"{len(silent)} of {len(self._links)} were not done in {patience:g} s")
            for link in ready:
                assert isinstance(link, Connection)
                heard[link] = _received(link)
        return [heard[link] for link in self._links]

    def tell(self, what: object) -> None:
        """Say the same to all."""
        for link in self._links:
            link.send(what)

    def ask_each(self, what: object, patience: float) -> list[Any]:
        """Tell each when the one before has answered; the answers. Raises `Failed`, as `hear`."""
        deadline = clock.monotonic() + patience
        heard: list[Any] = []
        for link in self._links:
            link.send(what)
            if not link.poll(max(0.0, deadline - clock.monotonic())):
                raise Failed(f"only {len(heard)} of {len(self._links)} were done in {patience:g} s")
            heard.append(_received(link))
        return heard

    def kill(self, number: int) -> None:
        """SIGKILL to the member of that part."""
        self._members[number].kill()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Whoever waits for a word finds its link closed, and leaves; others are killed."""
        for link in self._links:
            link.close()
        deadline = clock.monotonic() + _LEAVING
        for member in self._members:
            member.join(max(0.0, deadline - clock.monotonic()))
        for member in self._members:
            if member.exitcode is None:
                member.kill()
        for member in self._members:
            member.join()


def prepare(*modules: str) -> None:
    """Have these imported for all crews of this process to come, and what it has of distjob now.

    Only what is said before the first crew is heeded.
    """
    ours = [name for name in sys.modules if name.partition(".")[0].startswith("distjob")]
    multiprocessing.set_forkserver_preload([*ours, *modules])


@contextmanager
def _for_members() -> Iterator[None]:
    """What is so while members are started stays so in them, and in the server of their forks."""
    resource_tracker.ensure_running()  # which would unblock the signal again
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    options = sys.warnoptions[:]
    sys.warnoptions[:] = ["ignore"]  # what a stranger's library is warned of
    try:
        yield
    finally:
        sys.warnoptions[:] = options
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)


def _received(link: Connection) -> Any:
    try:
        said = link.recv()
    except EOFError:
        raise Failed("a process of the bench has died") from None
    if isinstance(said, _Failure):
        raise Failed(said.text)
    return said


def _take_part(work: Callable[..., None], link: Connection, part: Sequence[Any]) -> None:
    """In the member's process."""
    threading.Thread(target=_leave_with_the_bench, daemon=True).start()
    if logging.lastResort:
        logging.lastResort.setLevel(logging.ERROR)  # a crowd is late now and then: it is measured
    with suppress(EOFError, BrokenPipeError):  # the bench has closed it: it needs nobody any more
        try:
            work(link, *part)
        except (EOFError, BrokenPipeError):
            raise
        except Exception as error:  # noqa: BLE001  a stranger's library may raise anything
            link.send(_Failure(f"{type(error).__name__}: {error}"))


def _leave_with_the_bench() -> None:
    bench = multiprocessing.parent_process()
    if bench is not None:
        bench.join()
        os._exit(1)
