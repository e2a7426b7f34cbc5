"""Thread primitives that stay usable after a signal handler raises in the middle of a call.

`threading.Condition` takes its lock in Python code, so an exception such as KeyboardInterrupt can
leave the lock held, and every later user hangs. `threading.Event`, `Thread.start`, `queue.Queue`
and `concurrent.futures.Future` are built on it.

Code that can run in the caller's thread therefore uses only this module, `queue.SimpleQueue`, and
``with`` on a lock from ``distjob._util.locks.signal_safe``. No signal handler runs between such a
lock and its block.
"""

from __future__ import annotations

import _thread
import threading
import time

from distjob._util import clock
from distjob.backend.greenlets import patched_by

_JOIN_POLL_INTERVAL = 0.01


class ThreadEvent:
    """A `threading.Event` without a shared lock. Finalizers and signal handlers can set it.

    If `set` is interrupted, a waiter may sleep until its timeout or the next `set`.
    """

    __slots__ = ("_is_set", "_waiters")

    def __init__(self) -> None:
        self._is_set = False
        self._waiters: list[threading.Lock] = []

    def is_set(self) -> bool:
        """Return whether the event is set."""
        return self._is_set

    def set(self) -> None:
        """Set the event, and wake all waiters."""
        self._is_set = True
        for waiter in self._waiters[:]:
            try:  # noqa: SIM105  `suppress` would add three calls to each wake-up
                waiter.release()
            except RuntimeError:  # an earlier call has woken this waiter
                pass

    def clear(self) -> None:
        """Reset the event."""
        self._is_set = False

    def wait(self, seconds: float | None = None) -> bool:
        """Block until the event is set, for at most ``seconds``. Return False after a timeout."""
        if self._is_set:
            return True
        waiter = threading.Lock()
        waiter.acquire()
        try:
            self._waiters.append(waiter)
            # Read the flag again: a `set` before the previous line has not seen this waiter.
            timeout = -1 if seconds is None else max(0.0, seconds)
            return self.is_set() or waiter.acquire(timeout=timeout) or self.is_set()
        finally:
            self._waiters.remove(waiter)


def start_thread(thread: threading.Thread) -> None:
    """Call ``thread.start()`` in a temporary thread, where no signal handler runs.

    If this call is interrupted, the thread either starts normally or does not start.

    Raises:
        RuntimeError: There are too many threads, or the interpreter is exiting.
    """
    finished = ThreadEvent()
    errors: list[RuntimeError] = []

    def start() -> None:
        try:
            thread.start()
        except RuntimeError as error:
            errors.append(error)
        finally:
            finished.set()

    _thread.start_new_thread(start, ())
    finished.wait()
    if errors:
        raise errors.pop()


def join_until(thread: threading.Thread, deadline: float) -> None:
    """Wait until ``thread`` has ended, or until the `clock.monotonic` time ``deadline``."""
    if patched_by("eventlet"):  # from Python 3.13 on, its `join` raises an error at the timeout
        while thread.is_alive() and clock.monotonic() < deadline:
            time.sleep(_JOIN_POLL_INTERVAL)
    else:
        thread.join(max(0.0, deadline - clock.monotonic()))
