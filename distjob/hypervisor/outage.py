"""Make a request within the host's patience, and tell an outage from every other failure.

``DISTJOB_HOOK_NO_STORE=allow`` lets a guest run unchecked during an `Outage`. A store that answers
may hold another host's claim, so it is never in an outage, even if it refuses or delays all writes.

An outage begins when the store has been asked for the whole patience. So a failed request is
retried, and only the time in which it waits for the store counts. On a busy host, importing the
store's library alone can take longer than the patience.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Generic, TypeVar

from distjob.errors import BackendUnavailable, DistjobError, OutcomeUnknown, RecordError
from distjob.hypervisor.settings import HostSettings

if TYPE_CHECKING:
    from distjob.client import Client

T = TypeVar("T")
_TICKS_PER_SECOND = 10
_BUSY_SECONDS = 120.0
"""How long the host itself may delay a request. It is then refused, which is no outage."""
_FIRST_DELAY, _MAX_DELAY = 0.1, 1.0


class Outage(Exception):
    """The store has not answered."""


def ask(
    settings: HostSettings,
    connect: Callable[[], Client],
    vm: str,
    request: Callable[[Client], T],
    *,
    keeps_waiting: Callable[[], bool] | None = lambda: False,
) -> T:
    """Return ``request(connect())``, which concerns ``vm``. The caller closes the client.

    Both calls are retried for the patience, and then while ``keeps_waiting`` returns True. That is
    called every second, and may raise to end the wait. If it is None, they are tried only once.

    They run in a new thread, because a signal could not interrupt a DNS lookup or a wait inside
    SQLite. That thread finishes its attempt after a timeout, so its write may still be applied.

    Raises:
        Outage: The store was unreachable or silent all the time.
        Exception: Any other error of the calls.
    """

    def attempt() -> T:
        client = connect()
        if settings.allow_without_store:  # only then does the kind of failure matter
            with suppress(RecordError):
                client.placement(vm)
            attempts.answered = True
        return request(client)

    def may_retry() -> bool:  # a patience of 0 limits no attempt, but must not retry for ever
        return keeps_waiting is not None and (settings.patience > 0 or keeps_waiting())

    attempts = _Attempts(attempt, may_retry)
    attempts.start()
    try:
        seconds = _await(attempts, settings.patience, keeps_waiting or (lambda: False))
    finally:
        attempts.ended.set()
    if attempts.result.done():
        return attempts.result.result()
    limit = f"in {settings.patience:g} s (DISTJOB_HOOK_PATIENCE)"
    if seconds > settings.patience + 1:
        limit = f"in {seconds:.0f} s after the boot"
    cause = f": {attempts.failure}" if attempts.failure else ""
    if attempts.answered:
        raise BackendUnavailable(
            f"the store answers, but did not complete the change {limit}{cause}"
        )
    raise Outage(f"the store did not answer {limit}{cause}") from attempts.failure


class _Attempts(threading.Thread, Generic[T]):
    """Retries a request with a backoff, until it has a ``result`` or ``ended`` is set."""

    def __init__(self, attempt: Callable[[], T], may_retry: Callable[[], bool]) -> None:
        super().__init__(name="distjob-ask", daemon=True)
        self._attempt, self._may_retry = attempt, may_retry
        self.result: Future[T] = Future()
        self.ended = threading.Event()
        self.answered = False
        self.failure: DistjobError | None = None

    def run(self) -> None:
        delay = 0.0
        try:
            while not (self.result.done() or self.ended.wait(delay)):
                self._try()
                delay = min(2 * delay or _FIRST_DELAY, _MAX_DELAY)
        except Exception as error:  # noqa: BLE001  the caller raises it
            self.result.set_exception(error)

    def _try(self) -> None:
        try:
            self.result.set_result(self._attempt())
        except (BackendUnavailable, OutcomeUnknown) as error:
            self.failure = error
            if isinstance(error, BackendUnavailable):
                if error.full:
                    raise
                self.answered |= error.refused  # it may pass, as when a replica boots later
            if not self._may_retry():
                if self.answered:
                    raise
                raise Outage(str(error)) from error

    def is_delayed_by_host(self) -> bool:
        """Return whether the thread computes, or waits for a CPU or a disk."""
        with suppress(OSError):  # it has ended
            status = Path(f"/proc/self/task/{self.native_id}/stat").read_bytes()
            return status.rpartition(b") ")[2][:1] in (b"R", b"D")
        return False


def _await(attempts: _Attempts[T], patience: float, keeps_waiting: Callable[[], bool]) -> float:
    """Wait for the result or the end of the patience. Return the seconds that the store has taken.

    It counts ticks and reads no clock, so a process that is starved or stopped loses no patience.
    The ticks also show the launcher that the hook does not hang.
    """
    waited, is_extended = 0, None
    for tick in count(1):
        modules = len(sys.modules)  # the request may be waiting for another thread's imports
        if wait([attempts.result], 1 / _TICKS_PER_SECOND).done:
            break
        if len(sys.modules) != modules or attempts.is_delayed_by_host():
            if (tick - waited) / _TICKS_PER_SECOND > _BUSY_SECONDS:
                raise DistjobError("this host is too busy to ask the store; try again later")
            continue
        waited += 1
        is_over = 0 < patience <= waited / _TICKS_PER_SECOND
        if waited % _TICKS_PER_SECOND == 0 or (is_over and is_extended is None):
            is_extended = keeps_waiting()
        if is_over and not is_extended:
            break
    return waited / _TICKS_PER_SECOND
