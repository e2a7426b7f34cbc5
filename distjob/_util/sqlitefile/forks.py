"""Close SQLite connections before a fork, and keep the child away from those that were in use.

SQLite records in process memory which locks it holds on a file. A forked child inherits that memory
but not the locks. Even on new connections it would skip locking, and its commits would be lost when
the parent closes the file (sqlite.org/howtocorrupt.html, 2.6). So all files are closed before a
fork. A file that is in use cannot be closed, and the child must never open it, under any name.

A server that forks in C, such as uWSGI, skips Python's fork hooks. Its child notices the new
process id before it uses any file, and closes the inherited connections then.
"""

from __future__ import annotations

import atexit
import ctypes
import fcntl
import os
import struct
import threading
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Protocol, TypeAlias

from distjob._util import clock
from distjob._util.locks import signal_safe

FileId: TypeAlias = tuple[int, int]
"""The device and inode number of a file."""
_SHARED_BYTES = 0x4000_0002, 510
"""The start and length of the range that SQLite locks for each connection to a file."""


def file_id(name: str) -> FileId | None:
    """Return the device and inode of the file ``name``, or None if it does not exist."""
    try:
        status = os.stat(name)  # noqa: PTH116  runs in each transaction, and Path is slower
    except (FileNotFoundError, NotADirectoryError):
        return None
    return status.st_dev, status.st_ino


@contextmanager
def appearing_open(name: str) -> Iterator[None]:
    """Lock the file ``name`` as another process's connection would. Raises OSError.

    The last connection that closes deletes the WAL by name. An inherited connection must not,
    because that name may now belong to a WAL with commits that it has never seen.
    """
    if not hasattr(fcntl, "F_OFD_SETLK"):  # only this kind of lock conflicts within one process
        raise OSError("this system has no open file description locks")
    descriptor = os.open(name, os.O_RDONLY)
    try:
        request = struct.pack("hhqqi0q", fcntl.F_RDLCK, os.SEEK_SET, *_SHARED_BYTES, 0)
        fcntl.fcntl(descriptor, fcntl.F_OFD_SETLK, request)
        yield
    finally:
        os.close(descriptor)


class Forkable(Protocol):
    """A file that can be closed for the duration of a fork."""

    def before_fork(self, seconds: float) -> bool:
        """Close the file, waiting up to ``seconds`` for other threads; False if still in use.

        If the result is True, `after_fork` must be called.
        """

    def after_fork(self) -> None:
        """Allow the file to be reopened. Called in both the parent and the child."""

    def close_inherited(self) -> None:
        """Close the connection after a fork without hooks, or abandon it if that is not safe."""

    def abandon_in_child(self) -> None:
        """Disable the file permanently in the child, because it was in use during the fork."""


class _ForkHandler:
    """The at-fork hooks for all SQLite files of this process."""

    TIMEOUT = 0.25
    """Seconds that a fork waits for calls in other threads. Most calls take under 1 ms."""

    def __init__(self) -> None:
        self.unsafe_files: set[FileId] = set()
        """Files that this process must not open.

        Their inherited descriptors stay open, so that no new file can reuse their inode numbers.
        """
        self._forking = False
        self._lock = signal_safe(threading.RLock())
        self._files: weakref.WeakSet[Forkable] = weakref.WeakSet()
        self._closed_files: list[Forkable] = []
        self._pid = os.getpid()
        self._check_locks: dict[int, threading.RLock] = {}

    def has_missed_fork(self) -> bool:
        """Return whether this process was forked without the hooks, and has not noticed yet."""
        return os.getpid() != self._pid and not self._forking

    def check_process(self) -> None:
        """Close the inherited connections, if this process was forked without the hooks."""
        if not self.has_missed_fork():
            return
        pid = os.getpid()
        with self._check_locks.setdefault(pid, signal_safe(threading.RLock())):
            if pid == self._pid:  # another thread was first
                return
            self._lock = signal_safe(threading.RLock())
            for file in list(self._files):
                file.close_inherited()
            self._pid = pid

    def add(self, file: Forkable) -> None:
        """Close ``file`` before each fork from now on. Only a weak reference is kept."""
        self.check_process()
        with self._lock:
            self._files.add(file)

    def wait_for_fork(self) -> bool:
        """Wait until a fork in another thread has finished, so that busy threads cannot starve it.

        Return False if the calling thread is the one that forks, from another module's at-fork
        hook.
        """
        self.check_process()
        if not self._forking:
            return True
        with self._lock:
            return not self._forking

    def mark_unsafe(self, unsafe_id: FileId | None) -> None:
        """Record in the child that a file was in use during the fork."""
        if unsafe_id is not None:
            self.unsafe_files.add(unsafe_id)

    def before(self) -> None:
        self.check_process()
        self._lock.acquire()
        self._forking = True
        deadline = clock.monotonic() + self.TIMEOUT
        self._closed_files.extend(
            file for file in list(self._files) if file.before_fork(deadline - clock.monotonic())
        )

    def after_in_parent(self) -> None:
        while self._closed_files:
            self._closed_files.pop().after_fork()
        if self._forking:
            self._forking = False
            self._lock.release()

    def after_in_child(self) -> None:
        if not self._forking:  # only the child's hook was called for this fork
            self.check_process()
            return
        self._pid = os.getpid()
        for file in set(self._files).difference(self._closed_files):
            file.abandon_in_child()
        # The child also has to release the locks that `before` took.
        self.after_in_parent()


FORKS = _ForkHandler()
os.register_at_fork(
    before=FORKS.before,
    after_in_parent=FORKS.after_in_parent,
    after_in_child=FORKS.after_in_child,
)
atexit.register(FORKS.check_process)  # before Python finalizes an inherited connection


def leak(inherited: object) -> None:
    """Keep an object alive forever, even at exit, because its destructor would harm the parent."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(inherited))
