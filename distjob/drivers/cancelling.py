"""Begins that a `threading.Event` ends while they wait. On asyncio a task is cancelled instead.

An event wakes nobody but those who wait for it, and a begin waits for the store. So it looks at the
event ten times a second, as long as it waits; one that is granted at once costs nothing.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import Any

from distjob import clock
from distjob.errors import BadRequest, JobCancelled
from distjob.protocol.begin import JobSpec
from distjob.protocol.begin_many import Part
from distjob.protocol.effects import DriverIO, Effect, Receive, Wait
from distjob.rules.messages import job_name

EVERY = 0.1
"""Seconds between two looks."""
_SAID = "was cancelled by its caller: it is not held, and withdrawn as soon as the store answers"


class Cancel:
    """What may end a begin: it is raised where that waits, once, and so that it tidies up."""

    def __init__(self, event: threading.Event, text: str, *, vm: str = "", job: str = "") -> None:
        if not callable(getattr(event, "is_set", None)):
            raise BadRequest(f"cancel is a threading.Event, not {type(event).__name__}")
        self._event = event
        self._error: JobCancelled | None = JobCancelled(text, vm=vm, job=job)

    def look(self) -> None:
        """Raises JobCancelled, if the event is set and that was not said yet."""
        if self._error is not None and self._event.is_set():
            error, self._error = self._error, None
            raise error

    def perform(self, effect: Effect[Any], io: DriverIO) -> Any:
        """The effect; if it waits, for a while at a time."""
        match effect:
            case Receive(session, timeout) if self._error is not None:
                self.look()
                return Receive(session, min(timeout, EVERY)).perform(io)
            case Wait(seconds, signal):
                until = clock.monotonic() + seconds
                while self._error is not None and (left := until - clock.monotonic()) > EVERY:
                    self.look()
                    Wait(min(left, EVERY), signal).perform(io)
                    if signal is not None and signal.is_set():
                        return None
                return Wait(max(0.0, until - clock.monotonic()), signal).perform(io)
        return effect.perform(io)


def cancel_of(event: threading.Event | None, vm: str, wish: JobSpec) -> Cancel | None:
    """What ends the begin of this job."""
    if event is None:
        return None
    job = job_name(wish)
    return Cancel(event, f"VM {vm!r}: {job} {_SAID}", vm=vm, job=job)


def cancel_all(event: threading.Event | None, parts: Sequence[Part]) -> Cancel | None:
    """What ends the begin of all these jobs."""
    if event is None:
        return None
    vms = ", ".join(repr(part.vm) for part in parts)
    return Cancel(event, f"VMs {vms}: what was to be begun together {_SAID}")
