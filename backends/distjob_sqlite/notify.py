"""A bell for each session: a FIFO beside the file, which a waiter sleeps on.

SQLite tells nobody of a change, and looking for one costs more the more clients there are. So who
writes mail to a session rings its bell. A FIFO is found by its path: it serves containers that
share the folder and nothing else. A ring is a hint and the mail is in the file, so all that fails
here is passed over: a client without a bell looks for its mail as often as it would without bells.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterable
from pathlib import Path

_MARK = "-bell-"
# readv and writev: eventlet's read and write would wait where the system's say that they would.


class Bell:
    """The bell of ``session``, hung up beside ``file``."""

    def __init__(self, file: Path, session: str) -> None:
        self._path = _bell(file, session)
        self.number: int | None = None
        """Of the file that becomes readable when it is rung; None if it could not be hung up."""
        with contextlib.suppress(OSError):
            found = file.stat()
            mode = stat.S_IMODE(found.st_mode) & 0o666
            os.mkfifo(self._path, mode)
            # For writing as well: else it were at its end whenever a ringer has left.
            number = os.open(self._path, os.O_RDWR | os.O_NONBLOCK | os.O_NOFOLLOW)
            if not stat.S_ISFIFO(os.fstat(number).st_mode):
                os.close(number)  # the folder's owner would have root give him another file
                return
            self.number = number
            os.fchmod(number, mode)  # whatever the umask: who may write the file may ring
            os.fchown(number, found.st_uid, found.st_gid)  # if root listens; others may not

    def rings(self) -> int:
        """How often it was rung since the last call."""
        if self.number is None:
            return 0
        try:
            return os.readv(self.number, [bytearray(4096)])
        except BlockingIOError:
            return 0

    def take_down(self) -> None:
        """Remove the bell of a session that has ended. Its number stays open."""
        remove(self._path)

    def close(self) -> None:
        """Take it down, and close its number; a second call does nothing."""
        if (number := self.number) is not None:
            self.number = None
            os.close(number)
        self.take_down()


def ring(file: Path, sessions: Iterable[str]) -> None:
    """Ring the bells of ``sessions``; those of the deaf and of the dead are passed over."""
    for session in sessions:
        with contextlib.suppress(OSError, ValueError):  # full: rung already; or no id of ours
            number = os.open(_bell(file, session), os.O_WRONLY | os.O_NONBLOCK | os.O_NOFOLLOW)
            try:
                if stat.S_ISFIFO(os.fstat(number).st_mode):
                    os.writev(number, [b"!"])
            finally:
                os.close(number)


def clear(file: Path, sessions: Iterable[str]) -> None:
    """Remove what dead ``sessions`` have left."""
    for session in sessions:
        remove(_bell(file, session))


def remove(path: Path) -> None:
    with contextlib.suppress(OSError):
        path.unlink()


def _bell(file: Path, session: str) -> Path:
    return file.with_name(f"{file.name}{_MARK}{session}")
