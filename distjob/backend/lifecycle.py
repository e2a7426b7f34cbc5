"""The lifecycle of a store object: it is usable until closed, in its own process and event loop.

These checks run before each operation, so a backend need not check for use after close or fork.
"""

from __future__ import annotations

import os
import threading

from distjob._util.deadline import left
from distjob._util.locks import signal_safe
from distjob.backend.runtime import Runtime
from distjob.errors import BackendUnavailable

CLOSED = "this store was closed; connect a new one"
TOO_LATE = "the store has not answered in time; no further request was sent"
FORKED = "this store was connected before a fork; connect a new one in this process"


class Lifecycle:
    """The lifecycle state of one store object: open, closed, or inherited through a fork."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._pid = os.getpid()
        self._lock = signal_safe(threading.Lock())
        self._closed = False

    @property
    def forked(self) -> bool:
        """Whether this process is a forked child of the one that opened the store.

        A child must not use any part of the store. The sockets are shared with the parent, the
        background threads do not exist, and a lock may have been held at the time of the fork.
        """
        return os.getpid() != self._pid

    def check(self) -> None:
        """Check that the store can be used for one more request.

        Raises:
            BackendUnavailable: The store is closed, it belongs to another process or event loop,
                or the deadline of the current call has passed.
        """
        if self.forked:
            raise BackendUnavailable(FORKED)
        self._runtime.check()
        if self._closed:
            raise BackendUnavailable(CLOSED)
        if left(1.0) <= 0:
            raise BackendUnavailable(TOO_LATE)

    def end(self) -> bool:
        """Mark the store as closed, and return whether the caller must now close its connections.

        The result is False if the store was already closed, or if this is a forked child.
        """
        if self.forked:
            return False
        self._runtime.check()
        with self._lock:
            was_closed, self._closed = self._closed, True
        return not was_closed
