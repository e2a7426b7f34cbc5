"""Name lookups with a timeout.

`socket.getaddrinfo` cannot be interrupted, and blocks for 20 s or more if no DNS server answers. So
each lookup runs in a thread of its own, and the caller stops waiting for it. The thread is not one
of an executor, which the program may have filled, and which the interpreter joins at exit.
"""

from __future__ import annotations

import _thread
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from ipaddress import ip_address
from math import inf
from typing import Any, TypeAlias

from distjob._util import clock
from distjob._util.deadline import left
from distjob.backend.interrupts import ThreadEvent

Address: TypeAlias = tuple[socket.AddressFamily, tuple[Any, ...]]
"""The family of a socket, and the argument for its ``connect``."""
Answer: TypeAlias = list[Address] | Exception

SLOW = 1.0
"""Seconds after which a lookup is slow. A new caller then starts another one."""
MAX_LOOKUPS = 4
"""The most threads that look up one name at the same time."""
REUSE_PERIOD = 10.0
"""Seconds for which a slow or late answer is reused. Otherwise each retry would time out too."""


class Resolver:
    """Looks up one host name, again for each connection. Thread-safe, without a lock."""

    def __init__(self, host: str, port: int) -> None:
        self.host, self.port = host, port
        self._waiters: list[Callable[[Answer], object]] = []
        self._running: list[float] = []
        """The start time of each lookup that has not ended."""
        self._answer_count = 0
        self._gave_up_at = -inf
        """When a caller last stopped waiting while no lookup had ended."""
        self._reusable: tuple[float, list[Address]] = -inf, []
        """An answer, and the time until which it is reused."""

    def resolve(self, timeout: float) -> list[Address]:
        """Return the addresses. Wait for at most ``timeout`` seconds, and the call's deadline.

        Raises:
            OSError: The lookup failed or timed out.
            UnicodeError: The name is not valid.
        """
        return addresses_of(resolve_all([self], timeout)[0])

    async def resolve_async(self, timeout: float) -> list[Address]:
        """Return the addresses like `resolve`, without blocking the event loop."""
        import asyncio  # imported late: blocking programs skip it

        loop, seconds = asyncio.get_running_loop(), max(0.0, left(timeout))
        future: asyncio.Future[Answer] = loop.create_future()

        def finish(answer: Answer) -> None:
            if not future.done():
                future.set_result(answer)

        def deliver(answer: Answer) -> None:
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(finish, answer)

        with self._asking(deliver, may_block=False):
            await asyncio.wait((future,), timeout=seconds)
        return addresses_of(future.result() if future.done() else _timed_out(seconds))

    @contextmanager
    def _asking(self, deliver: Callable[[Answer], object], *, may_block: bool) -> Iterator[None]:
        """Pass answers to ``deliver`` during the block, from any thread.

        If no thread can be started, as at interpreter exit, a caller that ``may_block`` makes the
        lookup itself. Any other gets the `RuntimeError` as its answer.
        """
        now, (reuse_until, reusable) = clock.monotonic(), self._reusable
        if now < reuse_until or _is_numeric(self.host):
            deliver(reusable or self._look_up())
            yield
            return
        answers = self._answer_count
        try:
            self._waiters.append(deliver)
            running = self._running[:]
            if len(running) < MAX_LOOKUPS and now - max(running, default=-inf) > SLOW:
                try:
                    self._running.append(now)
                    # Unlike `Thread.start`, this does not wait, so it is safe in any event loop.
                    _thread.start_new_thread(self._run, (now,))
                except RuntimeError as error:
                    self._running.remove(now)
                    deliver(self._look_up() if may_block else error)
            yield
        finally:
            self._waiters.remove(deliver)
            if answers == self._answer_count:
                self._gave_up_at = clock.monotonic()

    def _run(self, started_at: float) -> None:
        answer = self._look_up()
        now = clock.monotonic()
        if isinstance(answer, list) and started_at < max(now - SLOW, self._gave_up_at):
            self._reusable = now + REUSE_PERIOD, answer
        self._answer_count += 1
        # Before the delivery: a caller that still sees this lookup must also get its answer.
        self._running.remove(started_at)
        for deliver in self._waiters[:]:
            deliver(answer)

    def _look_up(self) -> Answer:
        try:
            found = socket.getaddrinfo(self.host, self.port, type=socket.SOCK_STREAM)
        except Exception as error:  # noqa: BLE001  the caller raises it
            return error
        addresses: list[Address] = list(dict.fromkeys((info[0], info[4]) for info in found))
        return addresses or socket.gaierror(socket.EAI_NONAME, "the name has no address")


def resolve_all(resolvers: Sequence[Resolver], timeout: float) -> list[Answer]:
    """Look up the names of several servers concurrently, and return an answer for each.

    Once one name is resolved, the others get at most `SLOW` seconds more.
    """
    seconds = max(0.0, left(timeout))
    deadline, changed = clock.monotonic() + seconds, ThreadEvent()
    answers: dict[int, Answer] = {}

    def deliver(index: int, answer: Answer) -> None:
        answers.setdefault(index, answer)
        changed.set()

    with ExitStack() as stack:
        for index, resolver in enumerate(resolvers):
            asking = resolver._asking(partial(deliver, index), may_block=True)  # noqa: SLF001
            stack.enter_context(asking)
        while len(answers) < len(resolvers) and changed.wait(deadline - clock.monotonic()):
            changed.clear()
            if any(isinstance(answer, list) for answer in answers.copy().values()):
                deadline = min(deadline, clock.monotonic() + min(SLOW, seconds / 2))
    return [answers.get(index) or _timed_out(seconds) for index in range(len(resolvers))]


def addresses_of(answer: Answer) -> list[Address]:
    """Return the addresses of ``answer``, or raise its error."""
    if isinstance(answer, Exception):
        raise answer.with_traceback(None)
    return answer


def _timed_out(seconds: float) -> socket.gaierror:
    return socket.gaierror(socket.EAI_AGAIN, f"the name lookup timed out after {seconds:.2g} s")


def _is_numeric(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False
    return True
