"""The starts of a boot that have to wait. They are *pending* until ``sync`` repeats them.

A start waits for the end of an outage, or of a job that may change the guest's disks.
libvirt's autostart and libvirt-guests try each guest once, and report a failure to no manager. Any
other start has a caller that has seen the error, so it never becomes pending.

A pending start is a file in the hook's folder. Each later start of the guest, by any caller,
removes the file unless it has to wait too. The lock driver asks the store again after the hook.
So the hook renames the file of a start that it admits, and the agent can rename it back.

No function raises OSError, because a full or read-only folder must not prevent a start.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

AUTOSTART, SAVED, ONCE = "autostart", "saved", "once"
"""Why a guest is started: it has autostart, has a managed save, or is only wanted in this boot."""
_FOLDER = "starts"


class Refusal(NamedTuple):
    """The content of a pending start's file. Each refusal has another ``nonce``."""

    cause: str
    nonce: str


class Start:
    """The pending start of the guest ``vm``, which need not exist, in the hook's folder."""

    def __init__(self, state: Path, vm: str) -> None:
        self.vm = vm
        self._pending = state / _FOLDER / f"{vm}.pending"
        self._admitted = self._pending.with_suffix(".admitted")
        self._job = self._pending.with_suffix(".job")

    def read(self) -> Refusal | None:
        """Return the last refusal, or None if the start is not pending."""
        with suppress(OSError):
            cause, _, nonce = self._pending.read_text(errors="replace").partition(" ")
            return Refusal(cause, nonce)
        return None

    def postpone(self, cause: str) -> None:
        """Make the start pending."""
        self._write(self._pending, cause)

    def note_job(self, *, is_waiting: bool) -> None:
        """Record whether the start waits for a job. In an outage, the store could not tell."""
        with suppress(OSError):
            if is_waiting:
                self._job.touch()
            else:
                self._job.unlink()

    def waits_for_job(self) -> bool:
        """Return whether a job has delayed the start when the store was last asked."""
        return os.path.lexists(self._job)

    @contextmanager
    def repeating(self) -> Iterator[None]:
        """Tell the hook that a start in the block is this one, and not that of a job's holder."""
        with ExitStack() as stack:
            with suppress(OSError):  # unlike a further file, a lock cannot outlast a killed sync
                fcntl.flock(stack.enter_context(self._pending.open("rb")), fcntl.LOCK_SH)
            yield

    def is_repeating(self) -> bool:
        """Return whether a process is in the block of `repeating`."""
        with suppress(OSError), self._pending.open("rb") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
        return False

    def admit(self, cause: str) -> None:
        """Record that the hook has admitted the start, which is then no longer pending."""
        self.forget()
        self._write(self._admitted, cause)

    def postpone_admitted(self) -> None:
        """Undo `admit`, if that was the hook's last call."""
        with suppress(OSError):
            self._admitted.replace(self._pending)

    def forget(self) -> None:
        """Remove the start, if there is one."""
        for file in self._admitted, self._pending, self._job:
            with suppress(OSError):
                file.unlink()

    def _write(self, file: Path, cause: str) -> None:
        temporary = file.with_suffix(".new")
        with suppress(OSError):
            file.parent.mkdir(parents=True, exist_ok=True)
            temporary.write_text(f"{cause} {os.urandom(8).hex()}")
            temporary.replace(file)


def is_cancelled(domain: Any, cause: str) -> bool:
    """Return whether an operator has removed the ``cause`` of a guest's start."""
    if cause == AUTOSTART:
        return not domain.autostart()
    return cause == SAVED and not domain.hasManagedSaveImage()


def find(state: Path) -> list[Start]:
    """Return the pending starts, the one with the oldest refusal first."""
    files, times = [], {}
    with suppress(OSError):  # the folder is another user's
        files = list((state / _FOLDER).glob("*.pending"))
    for file in files:
        with suppress(OSError):  # the guest has just been started
            times[file.stem] = file.stat().st_mtime_ns
    return [Start(state, vm) for vm in sorted(times, key=times.__getitem__)]
