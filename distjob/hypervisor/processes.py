"""Ask the kernel whether a guest's QEMU process lives.

A daemon that cannot read a guest's status file at its restart, as after a package rollback, has
*forgotten* the guest: it shows "shut off" while QEMU runs. The guest's claim must stay.

A process's arguments name its guest, so a stale pid file means nothing. But other daemons can have
a process of the same guest in the same /proc, as in a migration between containers. A process
belongs to a daemon if the daemon's pid file names it. That file can be deleted, so a process also
belongs to the daemon in whose folder it has its private files.

The argument ``-uuid`` is the UUID that the guest's system sees. For a clone with ``<hwuuid>``, that
is the UUID of its original. So a guest's UUID comes from the first of these sources that has it:

1. libvirt's status file, if it names the process.
2. The hook's note, if it names the process. libvirt deletes the status file after a refused start,
   so the hook copies the UUID into a note before it refuses.
3. The argument, which is right for every guest without ``<hwuuid>``.

sync's unit lacks CAP_SYS_PTRACE, so this reads only the files in /proc that every user may read.
"""

from __future__ import annotations

import os
import re
import time
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from distjob.hypervisor import daemons

_PROC = Path("/proc")
_SYSTEM_FOLDER = Path("/var/lib/libvirt/qemu")
_EXIT_DELAYS = (0.1, 0.4, 0.5, 1.0)
"""Seconds between the checks of a process that may be about to end."""
_ABSENT = (FileNotFoundError, ProcessLookupError, PermissionError)
"""Another user's hidden process must not prevent every start; see `Processes.are_visible`."""
_STATUS = re.compile(
    r"<domstatus [^>]*\bpid='(\d+)'.*?<domain\b[^>]*>\s*<name>[^<]*</name>\s*<uuid>([^<]+)</uuid>",
    re.DOTALL,
)
"""The pid and the UUID in a status file. A forgotten guest's file need not be valid XML."""


class Process(NamedTuple):
    """A QEMU process. ``vm`` is its guest's UUID, or empty if the process is exiting."""

    pid: int
    vm: str
    name: str

    def is_of(self, vm: str, name: str) -> bool:
        """Return whether this is a process of that guest.

        A forgotten guest can be renamed, or be created again with its disks and a new UUID.
        """
        return self.vm == vm or self.name == name

    def explain(self) -> str:
        """Return the problem and the remedy, given that libvirt does not know the process."""
        if not self.vm:
            return (
                f"the process {self.pid} of guest {self.name!r} is still exiting, and may write to"
                " its disks. If it does not end, check the guest's storage"
            )
        return (
            f"guest {self.name!r} still runs here as process {self.pid}, which libvirt has lost"
            f" track of. Shut the guest down from inside if you can, and then run: kill {self.pid}"
        )


class Processes:
    """The guests' processes of one daemon. A session's ``settings`` is the folder of qemu.conf."""

    def __init__(self, daemon: str = daemons.SYSTEM, settings: Path = Path()) -> None:
        if daemon == daemons.SYSTEM:
            self._status, self._private = daemons.STATUS_FOLDER, _SYSTEM_FOLDER
        else:
            self._status, self._private = Path(daemon, "qemu/run"), settings / "qemu/lib"

    def living(self) -> list[Process]:
        """Return the processes that can still write to their disks. Raises OSError."""
        names: dict[str, list[str]] = {}
        with suppress(PermissionError):
            for file in self._status.glob("*.pid"):
                names.setdefault(_read(file).strip(), []).append(file.stem)
        pids = filter(str.isdigit, os.listdir(_PROC))  # noqa: PTH208  every start waits for this
        return [found for pid in pids for found in self._identify(pid, names.get(pid, []))]

    def survivor(self, vm: str, name: str) -> Process | None:
        """Return a process of the guest that does not end within a moment. Raises OSError.

        The hook refuses a start beside such a process, so this also writes the note of its UUID.
        """
        for delay in (0.0, *_EXIT_DELAYS):
            time.sleep(delay)
            found = [one for one in self.living() if one.is_of(vm, name)]
            if not found:
                return None
        for process in found:
            self._note_uuid(process)
        return found[0]

    def are_visible(self, listener: int | None) -> bool:
        """Return whether the running daemon is in this /proc, and is ``listener`` if given."""
        pid = _read(self._status / "driver.pid").strip()
        return pid.isdigit() and listener in (None, int(pid)) and bool(_read(_PROC / pid / "comm"))

    def _identify(self, pid: str, names: list[str]) -> list[Process]:
        """Return the process if it is a guest's. ``names`` are those of the files with its pid."""
        program = _read(f"{_PROC}/{pid}/comm")
        is_qemu = "qemu" in program or program == "kvm\n"
        # Unrelated, as most are. Reading the arguments of a process that hangs can hang, too.
        if not (is_qemu or names):
            return []

        # Exiting: it has lost its arguments, but its last writes may be in progress.
        if not (line := _read(f"{_PROC}/{pid}/cmdline")):
            is_exiting = is_qemu and _has_live_thread(pid)
            return [Process(int(pid), "", name) for name in names if is_exiting]

        # No guest: a daemon, a tool such as qemu-img, or another program with a reused pid.
        options = dict(reversed([*pairwise(line.split("\0"))]))  # libvirt's own come first
        guest = re.match(r"guest=((?:[^,]|,,)+)", options.get("-name", ""))
        if guest is None or "-uuid" not in options:
            return []

        # A guest of another daemon.
        name = guest[1].replace(",,", ",")
        if name not in names and not self._has_files_here(pid, line):
            return []

        # A guest of this daemon.
        vm = self._uuid_in_status(pid, name) or self._uuid_in_note(pid, name) or options["-uuid"]
        return [Process(int(pid), vm, name)]

    def _uuid_in_status(self, pid: str, name: str) -> str:
        with suppress(OSError):  # one guest's damaged file must not prevent every start
            found = _STATUS.search(_read(self._status / f"{name}.xml"))
            if found and found[1] == pid:
                return found[2]
        return ""

    def _uuid_in_note(self, pid: str, name: str) -> str:
        with suppress(OSError):
            vm, _, process = _read(self._status / f"{name}.distjob").partition(" ")
            if process == _unique_id(pid):
                return vm
        return ""

    def _note_uuid(self, process: Process) -> None:
        pid, name = str(process.pid), process.name
        # The note is written only while the status file exists, so no reader needs it meanwhile.
        if vm := self._uuid_in_status(pid, name):
            with suppress(OSError):  # a full folder must not hide the reason for the refusal
                (self._status / f"{name}.distjob").write_text(f"{vm} {_unique_id(pid)}")

    def _has_files_here(self, pid: str, line: str) -> bool:
        if f"{self._private}/domain-" not in line:  # libvirt passes each guest a key file there
            return False
        try:
            # Any user can imitate the arguments. libvirt gives the folder to QEMU's user.
            if (_PROC / pid).stat().st_uid not in (0, self._private.stat().st_uid):
                return False
        except _ABSENT:
            return False
        # A container has another folder at that path. QEMU's own mount namespace has the same one.
        folder = self._private.resolve()
        return _origin(pid, folder) == _origin("self", folder)


def living_at(uri: str, system: Path) -> list[Process] | None:
    """Return the processes of the running daemon at ``uri``, or None if they cannot be seen.

    ``system`` is the folder of the system daemon's qemu.conf. Raises OSError.
    """
    if not uri.startswith("qemu"):  # libvirt's test driver has no processes
        return []
    if (settings := daemons.settings_folder(uri, system)) is None:
        return None
    processes = Processes(daemons.name_of_uri(uri), settings)
    return processes.living() if processes.are_visible(daemons.unusual_listener(uri)) else None


def _unique_id(pid: str) -> str:
    """Return the pid and the start time of a process, because the kernel reuses pids."""
    after_name = _read(f"{_PROC}/{pid}/stat").rpartition(")")[2].split()
    return " ".join([pid, *after_name[19:20]])


def _has_live_thread(pid: str) -> bool:
    """Return False for a zombie. A process already has that state when its first thread ends."""
    status = _read(f"{_PROC}/{pid}/status")
    return bool(status) and not ("\nState:\tZ" in status and "\nThreads:\t1\n" in status)


def _origin(pid: str, folder: Path) -> tuple[str, Path] | None:
    """Return the file system that a process has at ``folder``, and the folder's path in it."""
    origin, depth = None, 0
    for line in _read(f"{_PROC}/{pid}/mountinfo").split("\n")[:-1]:
        device, root, point = line.split(" ")[2:5]
        if folder.is_relative_to(point) and len(point) >= depth:  # the last of the deepest mounts
            origin, depth = (device, root / folder.relative_to(point)), len(point)
    return origin


def _read(path: str | Path) -> str:
    with suppress(*_ABSENT), open(path, "rb", buffering=0) as file:  # noqa: PTH123
        return os.fsdecode(file.read())
    return ""
