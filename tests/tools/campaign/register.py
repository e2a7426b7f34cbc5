"""Counters behind a fencing guard, used to detect lost updates as Jepsen does.

A job holder reads a register and later writes the value plus one. If two holders both read 7 and
both write 8, an update is lost. The guard must prevent that by refusing a holder that was paused
between its read and its write while its job went to another holder.

Each VM has one register for each slot, and the register `SHARED` for jobs that exclude each other
although they use different slots. Each write appends a line with the value that was read before, so
that `lost_updates` can check the sequence.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from distjob.fencing import Fence, Guard

SHARED = "disk"
GUARD_TIMEOUT = 60.0
"""Seconds to wait for the guard's file lock, which a stopped process may be holding."""
_LINE_SIZE = 256
"""Bytes in each line. No line crosses a page boundary, so a killed writer leaves either the whole
line or nothing.
"""


class Registers:
    """The registers of one VM, in the files ``folder``/``vm``.*. Processes can share them."""

    def __init__(self, folder: Path, vm: str) -> None:
        self._vm = vm
        self._folder = folder
        # Campaigns kill processes but never crash the host, so any file system is sufficient.
        self._guard = Guard(folder / f"{vm}.guard", wait=GUARD_TIMEOUT, volatile=True)

    def read(self, name: str, fence: Fence) -> int:
        """Return the value of a register. From now on, the guard refuses earlier holders.

        Raises:
            StaleToken: The guard has seen a newer fence.
        """
        with self._guard.exclusively(self._vm, fence):
            return self._value(name)

    def write(self, name: str, fence: Fence, seen: int, worker: str) -> None:
        """Write ``seen + 1`` to a register, where ``seen`` is the value that ``worker`` read.

        Raises:
            StaleToken: The guard has seen a newer fence. Nothing was written.
        """
        entry = {"saw": seen, "wrote": seen + 1, "fence": str(fence), "who": worker}
        line = json.dumps(entry).ljust(_LINE_SIZE - 1) + "\n"
        with self._guard.exclusively(self._vm, fence):
            file = os.open(self._file(name), os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
            try:
                os.write(file, line.encode())
            finally:
                os.close(file)

    def close(self) -> None:
        self._guard.close()

    def _file(self, name: str) -> Path:
        return self._folder / f"{self._vm}.{name}.register"

    def _value(self, name: str) -> int:
        try:
            with self._file(name).open("rb") as file:
                file.seek(-_LINE_SIZE, os.SEEK_END)
                return int(json.loads(file.read())["wrote"])
        except FileNotFoundError:
            return 0


def lost_updates(folder: Path) -> Iterator[tuple[str, dict[str, Any], dict[str, Any]]]:
    """Yield each lost update: the register's name, a write, and the next write, which missed it."""
    for file in sorted(folder.glob("*.register")):
        previous = {"wrote": 0}
        for line in file.read_text(encoding="utf-8").splitlines():
            write = json.loads(line)
            if write["saw"] != previous["wrote"]:
                yield file.stem, previous, write
            previous = write


def count_writes(folder: Path) -> int:
    """Return the number of writes that the guards accepted."""
    return sum(file.stat().st_size // _LINE_SIZE for file in folder.glob("*.register"))
