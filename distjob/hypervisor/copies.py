"""The agent's memory: one small file for each QEMU process, so that a restart loses nothing.

The files need not survive the host's restart, because the processes do not.
"""

from __future__ import annotations

import fcntl
import os
from pathlib import Path

import msgspec

from distjob.errors import ConfigError, DistjobError
from distjob.hypervisor.resumes import Copy


class Copies:
    """The `Copy` of each process, by a key that is never reused for another process.

    Raises:
        ConfigError: Another agent uses ``folder``.
        OSError: The folder cannot be created.
    """

    def __init__(self, folder: Path) -> None:
        folder.mkdir(mode=0o700, exist_ok=True)
        self._folder = folder
        self._lock = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            self.close()
            raise ConfigError(f"another agent uses {folder}; stop it first") from None
        self._boot = Path("/proc/sys/kernel/random/boot_id").read_text()[:8]
        self._known: dict[str, Copy] = {}
        self.unreadable: list[Path] = []
        """The damaged files. Their processes count as started before the driver was enabled."""
        for file in folder.glob("*.json"):
            try:
                self._known[file.stem] = msgspec.json.decode(file.read_bytes(), type=Copy)
            except (msgspec.DecodeError, UnicodeDecodeError):
                self.unreadable.append(file)
                file.unlink()

    def find(self, vm: str, name: str, pid: int) -> tuple[str, Copy]:
        """Return the key and the copy of a process. Raise DistjobError if it does not exist."""
        try:
            key = self._key(vm, pid)
            if known := self._known.get(key):
                return key, known
            arguments = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
        except OSError as error:
            raise DistjobError(
                f"the agent cannot see the process {pid} of guest {name!r}: {error.strerror}"
            ) from error
        return key, Copy(vm, name, incoming=b"-incoming" in arguments)

    def all(self) -> dict[str, Copy]:
        """Return the saved copies by key, including those of processes that have ended."""
        return dict(self._known)

    def get(self, key: str) -> Copy | None:
        """Return the saved copy, if there is one."""
        return self._known.get(key)

    def is_alive(self, key: str) -> bool:
        """Return whether the process still exists."""
        vm, _, pid, _ = key.split("_")
        try:
            return self._key(vm, int(pid)) == key
        except (FileNotFoundError, ProcessLookupError):
            return False

    def save(self, key: str, copy: Copy) -> None:
        """Replace the file atomically."""
        if self._known.get(key) != copy:
            temporary = self._folder / f"{key}.new"
            temporary.write_bytes(msgspec.json.encode(copy))
            temporary.replace(self._folder / f"{key}.json")
            self._known[key] = copy

    def forget(self, key: str) -> None:
        """Delete the file."""
        (self._folder / f"{key}.json").unlink(missing_ok=True)
        del self._known[key]

    def close(self) -> None:
        """Let another agent use the folder."""
        os.close(self._lock)

    def _key(self, vm: str, pid: int) -> str:
        # Field 22 is the start time. Field 2, the command in parentheses, can contain spaces.
        started = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[19]
        return f"{vm}_{self._boot}_{pid}_{int(started)}"
