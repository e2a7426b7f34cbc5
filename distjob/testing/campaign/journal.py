"""What a player writes down: a line when an operation begins, and one when it returns."""

from __future__ import annotations

import json
import logging
import os
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import distjob
from distjob import DistjobError, clock
from distjob.hooks import Event, SessionLost


class Journal:
    """One file; what was written is there, though its writer be killed."""

    def __init__(self, file: Path) -> None:
        self._file = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        self._count = 0
        self._lock = threading.Lock()

    def write(self, **facts: Any) -> None:
        os.write(self._file, f"{json.dumps(facts)}\n".encode())

    def do(
        self,
        what: str,
        vm: str,
        call: Callable[[], Any],
        told: Callable[[Any], dict[str, Any]] | None = None,
        **facts: Any,
    ) -> Any:
        """The operation's result; None if it raised. ``told``: what is written of it."""
        with self._lock:
            self._count += 1
            number = self._count
        self.write(n=number, what=what, vm=vm, at=clock.monotonic(), **facts)
        try:
            result = call()
        except DistjobError as error:
            name = type(error).__name__
            self.write(n=number, vm=vm, at=clock.monotonic(), error=name, text=str(error))
            return None
        self.write(n=number, vm=vm, at=clock.monotonic(), **(told or _told)(result))
        return result

    def note_pause(self, record: logging.LogRecord) -> bool:
        """Record a pause of grants, during which an idle VM may be refused. A logging filter."""
        if seconds := getattr(record, "paused_for", 0.0):
            self.write(paused=seconds, at=clock.monotonic())
        return True

    def hook(self, event: Event) -> None:
        """A begin that was under way then may have been granted a job that nobody was told of."""
        if isinstance(event, SessionLost):
            self.write(lost=event.why, at=clock.monotonic())


def _told(result: Any) -> dict[str, Any]:
    if isinstance(result, distjob.VMStatus):
        held = {str(job.slot): (job.token, job.job) for job in result.holders}
        return {"held": held, "mask": None if result.mask is None else sorted(result.mask)}
    if isinstance(result, distjob.JobStatus):
        return {"token": result.token, "job": result.job}
    if isinstance(result, (list, tuple)):
        return {"took": [(str(job.slot), job.token, job.job) for job in result if job.slot]}
    return {"token": getattr(result, "token", 0)}
