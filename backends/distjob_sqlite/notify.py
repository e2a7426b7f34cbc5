"""Signal a waiting session through a FIFO next to the SQLite file.

SQLite has no notifications, and polling costs more as the number of clients grows. So a client that
writes a wake-up (a row that tells a session of a changed record) also writes a byte to the
receiver's FIFO. A FIFO is found by its path, so it works between containers that share only the
directory.

The signal is only a hint, and the wake-up itself is in the database. All errors here are therefore
ignored: a client without a FIFO falls back to polling.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterable
from pathlib import Path

_NAME_INFIX = "-bell-"
# This module uses readv and writev, because eventlet's read and write wait instead of raising
# BlockingIOError.


class WakeupFifo:
    """The receiving end of the FIFO of ``session``, created next to the database ``file``."""

    def __init__(self, file: Path, session: str) -> None:
        self._path = _fifo_path(file, session)
        self.fd: int | None = None
        """The descriptor that becomes readable on a signal; None if the FIFO could not be created.
        """
        with contextlib.suppress(OSError):
            status = file.stat()
            mode = stat.S_IMODE(status.st_mode) & 0o666
            os.mkfifo(self._path, mode)
            # Open it for writing too, or it would report end-of-file whenever a sender closes it.
            fd = os.open(self._path, os.O_RDWR | os.O_NONBLOCK | os.O_NOFOLLOW)
            if not stat.S_ISFIFO(os.fstat(fd).st_mode):
                # The directory's owner may have swapped in another file, to make root chmod and
                # chown it.
                os.close(fd)
                return
            self.fd = fd
            # Override the umask: all users who can write the database can signal.
            os.fchmod(fd, mode)
            os.fchown(fd, -1, status.st_gid)
            os.fchown(fd, status.st_uid, -1)  # succeeds only for root

    def drain(self) -> int:
        """Read the pending signals, and return their number."""
        if self.fd is None:
            return 0
        try:
            return os.readv(self.fd, [bytearray(4096)])
        except BlockingIOError:
            return 0

    def unlink(self) -> None:
        """Remove the FIFO from the directory, but keep the descriptor open."""
        _remove(self._path)

    def close(self) -> None:
        """Remove the FIFO and close the descriptor. A second call does nothing."""
        if (fd := self.fd) is not None:
            self.fd = None
            os.close(fd)
        self.unlink()


def signal(file: Path, sessions: Iterable[str]) -> None:
    """Signal the FIFOs of ``sessions``, skipping those that are missing or have no reader."""
    for session in sessions:
        # A full FIFO is already signaled. ValueError means that the id is not a valid file name.
        with contextlib.suppress(OSError, ValueError):
            fd = os.open(_fifo_path(file, session), os.O_WRONLY | os.O_NONBLOCK | os.O_NOFOLLOW)
            try:
                if stat.S_ISFIFO(os.fstat(fd).st_mode):
                    os.writev(fd, [b"!"])
            finally:
                os.close(fd)


def remove_fifos(file: Path, sessions: Iterable[str]) -> None:
    """Remove the FIFOs that the expired ``sessions`` have left behind."""
    for session in sessions:
        _remove(_fifo_path(file, session))


def _remove(path: Path) -> None:
    with contextlib.suppress(OSError):
        path.unlink()


def _fifo_path(file: Path, session: str) -> Path:
    return file.with_name(f"{file.name}{_NAME_INFIX}{session}")
