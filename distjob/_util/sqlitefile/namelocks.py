"""A lock for each name in an SQLite file, shared by the threads and processes of one host.

SQLite has one write lock for the whole file, so slow work must not run inside a transaction.

Invariant: from the write that begins a block until the block ends, no other write for its name
runs. A write for another name does not wait for the block.

Between processes, the lock of a name is a POSIX record lock on one byte of an empty side file. The
kernel releases it when the process dies, and a forked child does not inherit it. (The child would
share a lock of `flock` or ``F_OFD_SETLK``, and keep it alive.) Record locks belong to the whole
process, which has two consequences:

- They do not exclude threads. So the calls for one name form a queue, and only the first call asks
  the kernel.
- Closing any descriptor of the side file releases them all. So all calls share one descriptor,
  which the last call closes. A child never closes a descriptor that it has inherited.

A wait in the kernel has no timeout and would stop all greenlets, so a process polls. It would
rarely find the gap between two blocks of a busy process. After `PATIENCE` it therefore takes a
shared lock on the next byte, and calls that have waited less give way to it. Polling also avoids
the kernel's deadlock detection, which ignores threads, and so reports deadlocks that do not exist.
"""

from __future__ import annotations

import fcntl
import os
import stat
import threading
import time
from collections.abc import Callable, Generator, Hashable
from hashlib import blake2b
from typing import TYPE_CHECKING

from distjob._util import clock
from distjob._util.deadline import left
from distjob._util.locks import signal_safe
from distjob._util.sqlitefile import permissions
from distjob._util.sqlitefile.backoff import MIN_DELAY, jitter
from distjob._util.sqlitefile.faults import FileFault
from distjob._util.sqlitefile.forks import FileId, file_id

if TYPE_CHECKING:
    from sqlite3 import Connection

    from distjob._util.sqlitefile.file import SqliteFile

MAX_DELAY = 0.005
"""The maximum seconds between two attempts to get a lock that another process holds."""
PATIENCE = 4 * MAX_DELAY
"""The seconds for which a call gives way. They are limited, because the waiter may be frozen."""


class NameLocks:
    """The locks of the names in ``file``. The constructor creates the side file if it is missing.

    A thread can hold the locks of several names, and any thread can end a block. The order of the
    names is not checked, because a pooled thread holds the locks of unrelated requests. A call
    waits for at most ``file.timeout`` seconds, which also ends a deadlock. All failures raise the
    errors of ``file``.
    """

    def __init__(self, file: SqliteFile) -> None:
        self.file = file
        self.path = f"{file.path}-locks"
        # The transaction keeps other users away until a new side file has its permissions.
        self.file_id = file.write(lambda _: self._prepare())

    def write(self, name: str, action: Callable[[Connection], object]) -> None:
        """Run `SqliteFile.write` with the lock of ``name``.

        Wherever a signal handler raises, the lock is released before the exception leaves the call.
        """
        steps = self.block(name, action)
        try:
            next(steps)
            next(steps, None)
        finally:
            steps.close()  # a call into C, so no signal handler runs before it

    def block(
        self, name: str, action: Callable[[Connection], object]
    ) -> Generator[None, None, None]:
        """Like `write`, but yield after the commit, and keep the lock until the generator ends."""
        self.file.check_open()
        call = _Call(self, name)

        def checked_action(conn: Connection) -> None:
            call.check()  # after all waiting
            action(conn)

        try:
            try:
                call.acquire()
                self.file.write(checked_action)
                yield
            finally:
                call.release()
        except BaseException:
            call.release()  # A signal handler may have interrupted the first release.
            raise

    def _prepare(self) -> FileId:
        """Create the side file if it is missing, check that it is usable, and return its id."""
        try:
            permissions.create_like(self.path, self.file.path)
            status = os.lstat(self.path)
        except OSError as error:
            raise self.file.make_error(FileFault.UNUSABLE, str(error)) from error
        if not stat.S_ISREG(status.st_mode):
            raise self.file.make_error(FileFault.UNUSABLE, f"{self.path} is not a regular file")
        if not permissions.can_write(self.path):
            raise self.file.make_error(FileFault.DENIED, permissions.describe(self.path, status))
        return status.st_dev, status.st_ino


class _Process:
    """The calls of one process that hold a lock or wait for one, and their open side files."""

    def __init__(self) -> None:
        self.mutex = signal_safe(threading.RLock())
        # by owner, offset and thread, in the order of their arrival
        self.calls: dict[tuple[NameLocks, int, Hashable], _Call] = {}
        self.descriptors: dict[FileId, int] = {}

    def copy_calls(self) -> list[_Call]:
        """Return the calls. Even inside the mutex, a signal handler or a finalizer can end one."""
        with self.mutex:
            return list(self.calls.values())


_PROCESSES: dict[int, _Process] = {}
"""The state by process id, so that a child starts afresh even after a fork without hooks."""
os.register_at_fork(after_in_child=_PROCESSES.clear)  # a descendant may get an ancestor's id


def _this_process() -> _Process:
    pid = os.getpid()
    return _PROCESSES.get(pid) or _PROCESSES.setdefault(pid, _Process())


class _Call:
    """One request for the lock of a name. `release` must follow `acquire`, even if that fails."""

    def __init__(self, locks: NameLocks, name: str) -> None:
        self._locks = locks
        self._name = name
        self.file_id = locks.file_id
        # An even offset below 2**62. Two names get the same one with a probability of 2**-61.
        self.offset = int.from_bytes(blake2b(name.encode(), digest_size=8).digest()) >> 3 << 1
        # The id tells greenlets apart. But a block can outlive its thread, whose id is then reused.
        thread = threading.get_ident(), threading.current_thread()
        self._caller = locks, self.offset, thread
        self._process = _this_process()
        self._descriptor: int | None = None  # set once this call is the first in its queue
        self.running = threading.Lock()  # held until `release`; the next call waits for it
        self.running.acquire()

    def acquire(self) -> None:
        """Wait for the earlier calls of this process, and then for other processes."""
        deadline = clock.monotonic() + left(self._locks.file.timeout)
        with self._process.mutex:
            is_repeated = self._process.calls.setdefault(self._caller, self) is not self
        if is_repeated:  # The thread would probably wait for itself.
            detail = f"this thread has already asked for the lock of {self._name!r}"
            raise self._locks.file.make_error(FileFault.REENTERED, detail)
        while previous := self._previous():
            if not previous.running.acquire(timeout=max(0.0, deadline - clock.monotonic())):
                raise self._busy_error("another call of this process")
        self.check()
        try:
            self._poll(self._open(), deadline)
        except OSError as error:
            raise self._locks.file.make_error(FileFault.DISK, str(error)) from error

    def check(self) -> None:
        """Raise if the lock that this call holds, or will get, would not exclude other calls."""
        file, path = self._locks.file, self._locks.path
        if self._is_inherited():
            raise file.make_error(FileFault.FORKED, FileFault.FORKED.value)
        try:
            current_id = file_id(path)
        except OSError as error:
            raise file.make_error(FileFault.DISK, str(error)) from error
        if current_id != self.file_id:  # Another process may have its locks on the other file.
            raise file.lost_error(current_id, path)

    def release(self) -> None:
        """Release the lock and leave the queue. It can be repeated, also after an interruption."""
        process = self._process
        if not self._is_inherited():
            with process.mutex:
                if self._descriptor is not None:
                    fcntl.lockf(self._descriptor, fcntl.LOCK_UN, 2, self.offset)
                    self._descriptor = None  # A repetition must not release the next call's lock.
                if process.calls.get(self._caller) is self:
                    del process.calls[self._caller]
                in_use = any(call.file_id == self.file_id for call in process.copy_calls())
                if not in_use and self.file_id in process.descriptors:
                    os.close(process.descriptors.pop(self.file_id))
        if self.running.locked():
            self.running.release()

    def _is_inherited(self) -> bool:
        """Return whether a parent made the call. A block or a greenlet continues after a fork."""
        return self._process is not _this_process()

    def _previous(self) -> _Call | None:
        """Return the call before this one in the queue of the name."""
        if self._is_inherited():
            return None
        calls = self._process.copy_calls()
        for call in reversed(calls[: calls.index(self)]):
            if call.offset == self.offset and call.file_id == self.file_id:
                return call
        return None

    def _open(self) -> int:
        """Return the process's descriptor of the side file."""
        descriptors = self._process.descriptors
        with self._process.mutex:
            if self.file_id not in descriptors:
                descriptors[self.file_id] = os.open(self._locks.path, os.O_RDWR)
            self._descriptor = descriptors[self.file_id]
            return self._descriptor

    def _poll(self, descriptor: int, deadline: float) -> None:
        """Get the kernel's lock on the first byte of the name."""
        started, waiters_byte = clock.monotonic(), self.offset + 1
        length = 2  # Asking for both bytes gives way to the waiters.
        while not _try_lock(descriptor, fcntl.LOCK_EX, self.offset, length):
            now = clock.monotonic()
            if now >= deadline:
                raise self._busy_error("another process")
            if now - started >= PATIENCE:
                length = 1
                _try_lock(descriptor, fcntl.LOCK_SH, waiters_byte, 1)
            time.sleep(jitter(min(MIN_DELAY + (now - started) / 2, MAX_DELAY, deadline - now)))
            self.check()
        fcntl.lockf(descriptor, fcntl.LOCK_UN, 1, waiters_byte)

    def _busy_error(self, holder: str) -> Exception:
        file = self._locks.file
        detail = f"{holder} kept {self._name!r} locked for {file.timeout:.1f} s"
        return file.make_error(FileFault.BUSY, detail)


def _try_lock(descriptor: int, kind: int, start: int, length: int) -> bool:
    try:
        fcntl.lockf(descriptor, kind | fcntl.LOCK_NB, length, start)
    except (BlockingIOError, PermissionError):  # POSIX allows both errors for a conflict
        return False
    return True
