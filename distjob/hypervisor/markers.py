"""Read and remove the lock driver's markers, which data/lock_driver.c writes and describes."""

from __future__ import annotations

from pathlib import Path

from distjob.placement.tokens import Marker

_SUFFIX = ".marker"


class Markers:
    """The markers of the agent that listens on ``socket``. Each method can raise OSError.

    A *key* names one process, and is never reused: ``VM_BOOT_PID_START``.
    """

    def __init__(self, socket: Path) -> None:
        self.folder = Path(f"{socket}.state")
        self._boot = Path("/proc/sys/kernel/random/boot_id").read_text()[:8]

    def keys(self) -> list[str]:
        """Return the processes that have a marker, including those that have ended."""
        return [file.stem for file in self.folder.glob(f"*_*_*_*{_SUFFIX}")]

    def read(self, key: str) -> Marker:
        """Return the marker of a process. It is empty if the process has none."""
        try:
            content = (self.folder / f"{key}{_SUFFIX}").read_bytes()
        except FileNotFoundError:
            content = b""
        return Marker(content.partition(b"\0")[0].decode(errors="replace"))

    def remove(self, key: str) -> None:
        """Make the next resume of a paused process ask the store."""
        (self.folder / f"{key}{_SUFFIX}").unlink(missing_ok=True)

    def key_of(self, vm: str, pid: int) -> str:
        """Return the key of a live process, or raise FileNotFoundError or ProcessLookupError."""
        # Field 3 is the state, and 22 the start time. Field 2, the command, can contain spaces.
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
        if fields[0] == b"Z":
            raise ProcessLookupError(0, "the process has ended")
        return f"{vm}_{self._boot}_{pid}_{int(fields[19])}"

    def is_alive(self, key: str) -> bool:
        """Return whether the process still exists."""
        try:
            vm, _, pid, _ = key.split("_")
            return self.key_of(vm, int(pid)) == key
        except (FileNotFoundError, ProcessLookupError, ValueError):
            return False


def vm_of(key: str) -> str:
    """Return the UUID of the guest to which a process belongs."""
    return key.partition("_")[0]
