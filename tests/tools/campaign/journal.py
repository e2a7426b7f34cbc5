"""A worker's journal: a file with one JSON object on each line.

Workers of the last release write the same format, so the keys must not change. Every line has
``at``, the time on the host's monotonic clock. There are five kinds of line:

- A call starts: ``n`` (its number), ``what`` (the operation), ``vm``, ``who`` (the worker thread)
  and its arguments. ``of`` is the token of the job that the call acts on, and ``stays`` says that
  an async job survives its owner.
- A call returns: ``n``, ``vm``, and either ``error`` and ``text`` or the result: ``token``,
  ``held`` (the jobs in a status) or ``took`` (the evicted jobs).
- The session was lost: ``lost`` (the reason).
- Grants are paused: ``paused`` (seconds).
- The fencing guard refused a write: ``refused`` (the message).
"""

from __future__ import annotations

import json
import logging
import os
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import distjob
from distjob import DistjobError
from distjob._util import clock
from distjob.backend import wrappers
from distjob.hooks import Event, SessionLost


class Journal:
    """Appends to one journal file. Writes are unbuffered, so they survive a kill of the worker."""

    def __init__(self, file: Path) -> None:
        self._fd = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        self._count = 0
        self._lock = threading.Lock()

    def write(self, **fields: Any) -> None:
        """Append one line with these keys and values."""
        os.write(self._fd, f"{json.dumps(fields)}\n".encode())

    def close(self) -> None:
        """Close the file."""
        os.close(self._fd)

    def record_call(
        self,
        kind: str,
        vm: str,
        call: Callable[[], Any],
        describe: Callable[[Any], dict[str, Any]] | None = None,
        **fields: Any,
    ) -> Any:
        """Run ``call``, and write one line before it starts and one after it returns.

        Args:
            kind: The name of the operation.
            vm: The VM that the operation acts on.
            call: The function that performs the operation.
            describe: Converts the result to journal fields. The default handles leases, statuses
                and lists of evicted jobs.
            **fields: Further fields for the first line.

        Returns:
            The result of ``call``, or None if it raised a `DistjobError`.
        """
        with self._lock:
            self._count += 1
            number = self._count
        self.write(n=number, what=kind, vm=vm, at=clock.monotonic(), **fields)
        try:
            result = call()
        except DistjobError as error:
            name = type(error).__name__
            self.write(n=number, vm=vm, at=clock.monotonic(), error=name, text=str(error))
            return None
        self.write(n=number, vm=vm, at=clock.monotonic(), **(describe or _describe_result)(result))
        return result

    def record_pauses(self) -> None:
        """From now on, record each `Paused` reply that any store gives to this process."""
        wrappers.log.setLevel(logging.DEBUG)
        wrappers.log.addFilter(self.note_pause)

    def note_pause(self, record: logging.LogRecord) -> bool:
        """Record that the store pauses grants after a possible data loss, even for idle VMs.

        This method is a logging filter that lets every record pass.
        """
        if seconds := getattr(record, "paused_for", 0.0):
            self.write(paused=seconds, at=clock.monotonic())
        return True

    def hook(self, event: Event) -> None:
        """Record the loss of a session.

        A begin in progress at that time may have been granted a job without the caller knowing.
        """
        if isinstance(event, SessionLost):
            self.write(lost=event.why, at=clock.monotonic())


def _describe_result(result: Any) -> dict[str, Any]:
    """Convert the result of a client call to journal fields."""
    if isinstance(result, distjob.VMStatus):
        held = {str(job.slot): (job.token, job.job) for job in result.holders}
        return {"held": held, "mask": None if result.mask is None else sorted(result.mask)}
    if isinstance(result, distjob.JobStatus):
        return {"token": result.token, "job": result.job}
    if isinstance(result, (list, tuple)):
        return {"took": [(str(job.slot), job.token, job.job) for job in result if job.slot]}
    return {"token": getattr(result, "token", 0)}
