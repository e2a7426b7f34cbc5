"""A connection to an SQLite file that is shared between threads and processes, and survives forks.

`SqliteFile` opens or creates the file, serializes threads, retries while another process writes,
and detects a file that was deleted or replaced. Subclasses define the tables and the errors.

No other code in the process may open the file directly, because closing that descriptor would
release SQLite's locks (sqlite.org/howtocorrupt.html, 2.2).
"""

from __future__ import annotations

import os
import sqlite3
import sys
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, ClassVar, Literal, TypeVar

from distjob._util import clock
from distjob._util.deadline import left, suspended
from distjob._util.sqlitefile import permissions
from distjob._util.sqlitefile.backoff import MAX_USERS, retries
from distjob._util.sqlitefile.faults import FileFault, classify_error
from distjob._util.sqlitefile.forks import FORKS, FileId, appearing_open, file_id, leak
from distjob._util.sqlitefile.reserve import reclaim_wal, reserve_space
from distjob._util.text import check_path

T = TypeVar("T")


class SqliteFile(ABC):
    """One connection to an SQLite file, used by one thread at a time.

    The constructor opens the file, so that problems are reported early. A fork closes the
    connection, and the next use reopens it. All failures raise the error that `make_error` returns.

    Args:
        path: The database file. An invalid path raises `BadRequest`.
        timeout: The maximum seconds to wait for other threads, and then again for other processes.
    """

    application_id: ClassVar[int]
    """The id in the file header that marks the file as this subclass's."""
    synchronous: ClassVar[Literal["NORMAL", "FULL"]]
    layout: ClassVar[tuple[str, ...]]
    """The statements that initialize a new file. They run in one transaction."""
    reserve_bytes: ClassVar[int] = 0
    """The free space to keep inside the file, so that writes still succeed on a full disk."""

    def __init__(self, path: Path, timeout: float) -> None:
        self.path = path
        self.timeout = timeout
        self._commits = 0
        self.open_count = 0  # the number of connections opened so far
        self._name = check_path(os.fspath(path))
        self._lock = threading.RLock()
        self._owner_thread: int | None = None  # the thread that holds the lock
        self._permanent_fault: FileFault | None = None
        self._conn: sqlite3.Connection | None = None
        self._file_id: FileId | None = None
        # path and id of SQLite's shared-memory file
        self._shm: tuple[str, FileId | None] = "", None
        FORKS.add(self)
        self._acquire_and_run(lambda _: None)
        self._release()

    @abstractmethod
    def make_error(self, fault: FileFault, detail: str, *, unanswered: bool = False) -> Exception:
        """Return the exception for ``fault``. ``unanswered`` means that a commit may be applied."""

    @abstractmethod
    def prepare_connection(self, conn: sqlite3.Connection) -> None:
        """Configure a new connection, and validate the content of the file."""

    def count_users(self, conn: sqlite3.Connection) -> int:  # noqa: ARG002
        """Estimate how many clients share the file, for the backoff.

        It is called while another connection writes, and must not raise.
        """
        # A default guess, for subclasses that cannot count their users.
        return 5

    def write(self, action: Callable[[sqlite3.Connection], T]) -> T:
        """Run ``action`` in a write transaction, and commit unless it raises or rolls back.

        SQLite's errors from ``action`` are translated. Wherever a signal handler raises, the file
        is unlocked before the exception leaves this call.

        ``action`` must not return a cursor: deleting it resets a statement that another thread may
        be running by then.
        """
        steps = self._transaction()
        try:
            conn = next(steps)
            with self.translating_errors():
                result = action(conn)
            next(steps, None)
        finally:
            steps.close()  # a call into C, so no signal handler runs before it
        return result

    def _transaction(self) -> Generator[sqlite3.Connection, None, None]:
        reentrant = self._is_reentrant()
        try:
            conn = self._acquire_and_run(_begin)
            try:
                yield conn
                # The connection differs if the body forked and this is the child.
                if self._conn is conn and conn.in_transaction:
                    self._commit(conn)
            finally:
                self._release()
        except BaseException:
            if not reentrant:
                self._release_if_held()
            raise

    def query(self, statement: str, parameters: tuple[Any, ...] = ()) -> list[Any]:
        """Return all rows of one SELECT. No read transaction stays open to block a WAL reset."""
        reentrant = self._is_reentrant()
        try:
            rows = self._acquire_and_run(
                lambda conn: conn.execute(statement, parameters).fetchall()
            )
            self._release()
        except BaseException:
            if not reentrant:
                self._release_if_held()
            raise
        return rows

    def translate_error(
        self, error: sqlite3.Error, *, unanswered: bool = False, waited: float = 0.0
    ) -> Exception:
        """Return the exception for an SQLite ``error``, after retries for ``waited`` seconds.

        Unless the file was only busy, also disconnect, so that the next use validates the file
        again.
        """
        fault, detail = classify_error(error), str(error)
        if fault is FileFault.BUSY:
            detail = f"other connections kept it locked for {waited:.1f} s ({error})"
        else:
            full = getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_FULL
            if full and self._conn is not None:
                reclaim_wal(self._conn)
            self._disconnect()
        return self.make_error(fault, detail, unanswered=unanswered)

    @contextmanager
    def translating_errors(self) -> Iterator[None]:
        """Translate the SQLite errors that the body raises, with `translate_error`."""
        try:
            yield
        except sqlite3.Error as error:
            raise self.translate_error(error) from error

    def check_open(self) -> None:
        """Raise if the file was closed, or was abandoned by a fork."""
        if self._permanent_fault is not None:
            raise self.make_error(self._permanent_fault, self._permanent_fault.value)

    def close(self) -> None:
        """Close the file permanently. Does nothing if it is closed, or was abandoned by a fork."""
        FORKS.check_process()
        if self._permanent_fault is not None:
            return
        reentrant = self._is_reentrant()
        try:
            with suspended():  # A running operation must be awaited even after the deadline.
                self._acquire()
            self._disconnect()
            self._permanent_fault = FileFault.CLOSED
            self._release()
        except BaseException:
            if not reentrant:
                self._release_if_held()
            raise

    # Locking

    def _acquire_and_run(self, action: Callable[[sqlite3.Connection], T]) -> T:
        """Lock the file for this thread and run ``action``, retrying while other processes write.

        On success the lock is still held, and the caller must call `_release`. Between attempts it
        is released, so that other threads and forks need not wait. SQLite's own busy handler would
        keep it, and would sleep a thousand times longer than a commit takes.
        """
        backoff, busy_since = None, None
        try:
            while True:
                self._acquire(busy_since)
                try:
                    return self._attempt(action)
                except sqlite3.Error as error:
                    busy_since = busy_since or clock.monotonic()
                    failure = self.translate_error(error, waited=clock.monotonic() - busy_since)
                    if backoff is None:
                        users = self.count_users(self._conn) if self._conn else MAX_USERS
                        # left() shortens the timeout to the caller's remaining time, if that is
                        # less.
                        backoff = retries(self.path, users, left(self.timeout))
                    self._release()
                    if classify_error(error) is not FileFault.BUSY or not next(backoff, False):
                        raise failure from error
                except BaseException:
                    self._release()
                    raise
        finally:
            if backoff is not None:
                backoff.close()

    def _attempt(self, action: Callable[[sqlite3.Connection], T]) -> T:
        """Run ``action`` once, and check that the file was not deleted or replaced.

        SQLite's errors are not translated.
        """
        if self._permanent_fault is not None:  # Another thread has closed the file meanwhile.
            self.check_open()
        try:
            result = action(self._conn or self._open())
            if (current_id := file_id(self._name)) != self._file_id:
                raise self.lost_error(current_id)
            if (current_id := file_id(self._shm[0])) != self._shm[1]:
                raise self.lost_error(current_id, self._shm[0])
        # SQLite's error message quotes bytes of a corrupt file.
        except UnicodeDecodeError as error:
            detail = error.object.decode(errors="backslashreplace")
            raise self.make_error(FileFault.DAMAGED, detail) from error
        except OSError as error:
            raise self.make_error(FileFault.DISK, str(error)) from error
        return result

    def _acquire(self, busy_since: float | None = None) -> None:
        """Take the lock that gives this thread the connection.

        For a retry, ``busy_since`` is the time at which the call first found the file locked.
        """
        if self._permanent_fault is not None:
            self.check_open()
        if not FORKS.wait_for_fork():
            raise self.make_error(FileFault.REENTERED, FileFault.REENTERED.value)
        seconds = max(0.0, left(self.timeout))
        if not self._lock.acquire(timeout=seconds):
            holders = "other threads of this process"
            if busy_since is not None:
                holders, seconds = "other connections and threads", clock.monotonic() - busy_since
            raise self.make_error(FileFault.BUSY, f"{holders} kept it locked for {seconds:.1f} s")
        if self._owner_thread is not None:  # This thread already holds it; waiting would deadlock.
            self._lock.release()
            raise self.make_error(FileFault.REENTERED, FileFault.REENTERED.value)
        self._owner_thread = threading.get_ident()

    def _release(self) -> None:
        """Roll back any open transaction, and release the lock."""
        if self._conn is not None and self._conn.in_transaction:
            try:
                self._conn.execute("ROLLBACK")
            except sqlite3.Error:
                self._disconnect()  # Closing also rolls back.
        self._owner_thread = None
        self._lock.release()

    def _is_reentrant(self) -> bool:
        """Return whether this thread holds the lock for a call or a fork that is in progress."""
        return self._owner_thread == threading.get_ident() or not FORKS.wait_for_fork()

    def _release_if_held(self) -> None:
        """Release the lock completely, after an exception from a signal handler may have left it.

        Call it from an ``except`` clause, not from a `contextmanager`. A generator that the
        exception has left suspended is closed by the garbage collector, possibly during a later
        transaction of this thread, which this method would roll back.
        """
        if self._owner_thread == threading.get_ident():
            self._release()
        with suppress(RuntimeError):  # raised as soon as this thread does not hold the lock
            while True:
                self._lock.release()

    def _commit(self, conn: sqlite3.Connection) -> None:
        try:
            conn.execute("COMMIT")
        except sqlite3.Error as error:
            # If the transaction is still open, the commit was not applied. Otherwise it was either
            # rolled back, or applied and only the following checkpoint failed.
            raise self.translate_error(error, unanswered=not conn.in_transaction) from error
        self._commits += 1
        if self._commits % 64 == 0:
            reserve_space(conn, self.reserve_bytes)

    # The connection

    def _open(self) -> sqlite3.Connection:
        if self._file_id is not None and (current_id := file_id(self._name)) != self._file_id:
            raise self.lost_error(current_id)
        if os.path.exists(self._name) and not os.path.isfile(self._name):  # noqa: PTH110, PTH113
            # SQLite would block forever on a read-only FIFO.
            raise self.make_error(FileFault.UNUSABLE, "it is not a regular file")
        real_path = os.path.realpath(self._name)
        if self._file_id is None:
            permissions.create(real_path)
        if problem := permissions.find_problem(real_path):
            raise self.make_error(FileFault.DENIED, problem)
        self._conn = conn = sqlite3.connect(
            self._name, timeout=0, isolation_level=None, check_same_thread=False
        )
        try:
            current_id = file_id(self._name)
            if current_id in FORKS.unsafe_files:
                raise self.make_error(FileFault.FORKED, FileFault.FORKED.value)
            self._initialize(conn)
            self.prepare_connection(conn)
            reserve_space(conn, self.reserve_bytes)
            self._file_id = self._file_id or current_id
            permissions.share_side_files(real_path)
            shm_path = f"{real_path}-shm"
            self._shm = shm_path, file_id(shm_path)
            self.open_count += 1
        except BaseException:
            self._disconnect()
            raise
        return conn

    def _initialize(self, conn: sqlite3.Connection) -> None:
        """Enable WAL mode, and create the tables in a new file. Safe to run concurrently."""
        new = self._is_new(conn)  # first, so that another program's file is never changed
        if new and self._file_id is not None:
            raise self.make_error(FileFault.LOST, "it was emptied while it was open")
        (mode,) = conn.execute("PRAGMA journal_mode = WAL").fetchone()
        if mode != "wal":
            detail = f"SQLite cannot use WAL mode here (got {mode}); use a local disk"
            raise self.make_error(FileFault.UNUSABLE, detail)
        conn.execute(f"PRAGMA synchronous = {self.synchronous}")
        if self._file_id is None:
            _begin(conn)
            if self._is_new(conn):
                for statement in self.layout:
                    conn.execute(statement)
                conn.execute(f"PRAGMA application_id = {self.application_id}")
            conn.execute("COMMIT")

    def _is_new(self, conn: sqlite3.Connection) -> bool:
        """Return whether the file is still empty. Raise if it belongs to another program."""
        (tables,) = conn.execute("SELECT count(*) FROM sqlite_master").fetchone()
        (owner,) = conn.execute("PRAGMA application_id").fetchone()
        if owner != self.application_id and (owner or tables):
            raise self.make_error(FileFault.FOREIGN, FileFault.FOREIGN.value)
        return bool(owner != self.application_id)

    def lost_error(self, current_id: FileId | None, detail: str = "it") -> Exception:
        """Return the error for a file that was deleted or replaced while it was open.

        Every operation checks for this. Clients of the old and of the new file would not see each
        other, and could both grant a job. The same holds for the -shm file, which has SQLite's
        locks.
        """
        how = "replaced" if current_id else "deleted"
        return self.make_error(FileFault.LOST, f"{detail} was {how} while it was open")

    def _disconnect(self) -> None:
        conn, self._conn = self._conn, None
        if conn is not None:
            try:  # noqa: SIM105  a signal handler could raise in `suppress`, before the close
                conn.close()
            except sqlite3.Error:
                pass  # The next connection recovers from an unclean close.

    # The `distjob._util.sqlitefile.forks.Forkable` interface

    def before_fork(self, seconds: float) -> bool:
        """Close the connection and keep the lock until `after_fork`; False if it is in use."""
        if not self._lock.acquire(timeout=max(seconds, 0)):
            return False
        if self._owner_thread is not None:
            self._lock.release()
            return False
        self._disconnect()
        return True

    def after_fork(self) -> None:
        """Release the lock. The next use reopens the connection."""
        self._lock.release()

    def close_inherited(self) -> None:
        """Close the connection after a fork without hooks, or abandon it if that is not safe."""
        if self._owner_thread is not None:
            self.abandon_in_child()
            return
        self._lock = threading.RLock()  # a thread of the parent may just have taken it
        if self._conn is not None:
            try:
                with appearing_open(self._name):
                    self._disconnect()
            except OSError:
                self.abandon_in_child()

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        """Keep sqlite3's destructor from closing an inherited connection."""
        if not is_finalizing() and hasattr(self, "_conn") and FORKS.has_missed_fork():
            self.close_inherited()

    def abandon_in_child(self) -> None:
        """Make all further calls fail, in a child that inherited the connection while in use."""
        self._permanent_fault = FileFault.FORKED
        if self._conn is not None:
            leak(self._conn)  # Closing it would write to the shared memory and the file.
            self._conn = None
        FORKS.mark_unsafe(self._file_id)
        with suppress(OSError):  # The fork may have happened while the file was being opened.
            FORKS.mark_unsafe(file_id(self._name))


def _begin(conn: sqlite3.Connection) -> sqlite3.Connection:
    conn.execute("BEGIN IMMEDIATE")
    return conn
