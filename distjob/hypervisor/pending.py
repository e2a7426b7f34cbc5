"""The starts of a boot that an outage has refused. They are *pending* until ``sync`` repeats them.

libvirt's autostart and libvirt-guests try each guest once, and report a failure to no manager. Any
other start has a caller that has seen the error, so it never becomes pending.

A pending start is a file in the hook's folder. Each later start of the guest, by any caller,
removes the file unless it is refused by an outage too. The lock driver asks the store again after
the hook. So the hook renames the file of a start that it admits, and the agent can rename it back.

No function raises OSError, because a full or read-only folder must not prevent a start.
"""

from __future__ import annotations

import os
from contextlib import suppress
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

    def read(self) -> Refusal | None:
        """Return the last refusal, or None if the start is not pending."""
        with suppress(OSError):
            cause, _, nonce = self._pending.read_text(errors="replace").partition(" ")
            return Refusal(cause, nonce)
        return None

    def postpone(self, cause: str) -> None:
        """Make the start pending."""
        self._write(self._pending, cause)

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
        for file in self._admitted, self._pending:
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
