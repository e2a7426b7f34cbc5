"""Make a request within the host's patience, and tell an outage from every other failure.

``DISTJOB_HOOK_NO_STORE=allow`` lets a guest run unchecked during an `Outage`. A store that answers
may hold another host's claim, so it is never in an outage, even if it refuses or delays all writes.

An outage begins when the store has been asked for the whole patience. So a failed request is
retried, and only the time in which it waits for the store counts. On a busy host, importing the
store's library alone can take longer than the patience.

libvirt holds a guest's lock while it waits, and asks up to three times for each start. So the host
remembers an outage, and later requests give the store only a brief time for its first answer.
"""

from __future__ import annotations

import os
import sys
import threading
import zlib
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Generic, NamedTuple, TypeVar

from distjob._util import clock, failover
from distjob.errors import BackendUnavailable, DistjobError, OutcomeUnknown, RecordError
from distjob.hypervisor.incoming import state_folder
from distjob.hypervisor.settings import HostSettings

if TYPE_CHECKING:
    from distjob.sync.client import Client

T = TypeVar("T")
_TICKS_PER_SECOND = 10
_BUSY_SECONDS = 120.0
"""How long the host itself may delay a request. It is then refused, which is no outage."""
_FIRST_DELAY, _MAX_DELAY = 0.1, 1.0
_REMEMBERED_SECONDS = 60.0
_OVERLOAD = 4
"""A host is overloaded if it has more runnable threads than this for each CPU."""


class Outage(Exception):
    """The store has not answered."""


class BriefTry(NamedTuple):
    """How long a request waits for the store's first answer in a remembered outage."""

    seconds: float = 1.0
    admits: bool = False
    """Whether an outage lets a guest run unchecked, so that it needs more evidence."""


class OutageMemory:
    """The time of the last outage, in a file that the hook, the agent and ``sync`` share.

    Without access to the file, each request has the whole patience.
    """

    def __init__(self, settings: HostSettings) -> None:
        store = zlib.crc32(os.fsencode(settings.variables.get("DISTJOB_CONFIG", "")))
        self._file = state_folder(settings.variables) / f"outage-{store:08x}"
        self._patience = settings.patience

    def is_recent(self) -> bool:
        """Return whether an outage was seen in the last minute, and no answer since."""
        with suppress(OSError, ValueError):
            return 0 <= clock.monotonic() - float(self._file.read_bytes()) < _REMEMBERED_SECONDS
        return False

    def note_silence(self, seconds: float) -> None:
        """Record an outage, if a request has waited for the host's whole patience."""
        if 0 < self._patience <= seconds:
            with suppress(OSError):
                self._file.write_text(str(clock.monotonic()))

    def note_answer(self) -> None:
        """Forget the outage."""
        with suppress(OSError):
            self._file.unlink()


def ask(
    settings: HostSettings,
    connect: Callable[[], Client],
    vm: str,
    request: Callable[[Client], T],
    *,
    retries: bool = True,
    memory: OutageMemory | None = None,
    brief: BriefTry = BriefTry(),  # noqa: B008  it is immutable
    check: Callable[[], object] = lambda: None,
) -> T:
    """Return ``request(connect())``, which concerns ``vm``. The caller closes the client.

    With ``retries``, both calls are retried for the patience. ``check`` is called every second and
    at a timeout, and may raise to end the wait.

    The calls run in a new thread, because a signal could not interrupt a DNS lookup or a wait in
    SQLite. That thread finishes its attempt after a timeout, so its write may still be applied.

    Raises:
        Outage: The store was unreachable or silent all the time.
        Exception: Any other error of the calls.
    """
    follows_outage = memory is not None and memory.is_recent()
    brief_ticks = 0

    def attempt() -> T:
        with failover.not_waiting():  # this module retries, and needs the result of each attempt
            client = connect()
        if settings.allow_without_store or follows_outage:  # only then does an answer matter
            with suppress(RecordError):
                client.placement(vm)
            attempts.note_answer()
        return request(client)

    def is_brief_try_over() -> bool:
        nonlocal brief_ticks
        if memory is None or not follows_outage or attempts.answered:
            return False
        if not memory.is_recent():  # another call has had an answer, or the minute is over
            return False
        if brief.admits and _is_overloaded():  # the delay may be this host's own
            return False
        brief_ticks += 1
        if brief.admits and attempts.failure is None:  # only the store's first address may be dead
            return False
        return brief_ticks / _TICKS_PER_SECOND >= brief.seconds

    # A patience of 0 limits no attempt, but must not retry for ever.
    attempts = _Attempts(attempt, memory, retries=retries and settings.patience > 0)
    attempts.start()
    try:
        seconds = _await(attempts, settings.patience, is_brief_try_over, check)
    finally:
        attempts.ended.set()
    if attempts.result.done():
        return attempts.result.result()
    limit = f"in {settings.patience:g} s (DISTJOB_HOOK_PATIENCE)"
    if seconds < settings.patience:
        limit = f"in {seconds:g} s, after another call had used all of DISTJOB_HOOK_PATIENCE"
    cause = f": {attempts.failure}" if attempts.failure else ""
    if attempts.answered:
        raise BackendUnavailable(
            f"the store answers, but did not complete the change {limit}{cause}"
        )
    if memory is not None:
        memory.note_silence(seconds)
    raise Outage(f"the store did not answer {limit}{cause}") from attempts.failure


class _Attempts(threading.Thread, Generic[T]):
    """Retries a request with a backoff, until it has a ``result`` or ``ended`` is set."""

    def __init__(
        self, attempt: Callable[[], T], memory: OutageMemory | None, *, retries: bool
    ) -> None:
        super().__init__(name="distjob-ask", daemon=True)
        self._attempt, self._memory, self._retries = attempt, memory, retries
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
            if not isinstance(error, Outage):
                self.note_answer()
            self.result.set_exception(error)

    def _try(self) -> None:
        try:
            result = self._attempt()
        except (BackendUnavailable, OutcomeUnknown) as error:
            self.failure = error
            if isinstance(error, BackendUnavailable):
                if error.full:
                    raise
                if error.refused:  # it may pass, as when a replica boots later
                    self.note_answer()
            if not self._retries:
                if self.answered:
                    raise
                raise Outage(str(error)) from error
        else:
            if not self.ended.is_set():  # a late attempt of the agent may have sent no request
                self.note_answer()
            self.result.set_result(result)

    def note_answer(self) -> None:
        """Rule out an outage, for this request and for the host."""
        self.answered = True
        if self._memory is not None:
            self._memory.note_answer()

    def is_delayed_by_host(self) -> bool:
        """Return whether the thread computes, or waits for a CPU or a disk."""
        with suppress(OSError):  # it has ended
            status = Path(f"/proc/self/task/{self.native_id}/stat").read_bytes()
            return status.rpartition(b") ")[2][:1] in (b"R", b"D")
        return False


def _await(
    attempts: _Attempts[T],
    patience: float,
    ends_early: Callable[[], bool],
    check: Callable[[], object],
) -> float:
    """Wait for the result or a timeout. Return the seconds that the store has taken.

    It counts ticks and reads no clock, so a process that is starved or stopped loses no patience.
    The ticks also show the launcher that the hook does not hang. ``ends_early`` is called at each
    tick that counts.
    """
    waited = 0
    for tick in count(1):
        modules = len(sys.modules)  # the request may be waiting for another thread's imports
        if wait([attempts.result], 1 / _TICKS_PER_SECOND).done:
            break
        if len(sys.modules) != modules or attempts.is_delayed_by_host():
            if (tick - waited) / _TICKS_PER_SECOND > _BUSY_SECONDS:
                raise BackendUnavailable("this host is too busy to ask the store; try again later")
            continue
        waited += 1
        is_over = patience > 0 and (waited / _TICKS_PER_SECOND >= patience or ends_early())
        if is_over or waited % _TICKS_PER_SECOND == 0:
            check()
        if is_over:
            break
    return waited / _TICKS_PER_SECOND


def _is_overloaded() -> bool:
    with suppress(OSError):  # a security policy can hide the file
        runnable = int(Path("/proc/loadavg").read_text().split()[3].partition("/")[0])
        return runnable > _OVERLOAD * len(os.sched_getaffinity(0))
    return True
