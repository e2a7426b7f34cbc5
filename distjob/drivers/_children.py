"""An exit handler for the children that `multiprocessing` forks.

Such a child skips the `atexit` handlers that it has inherited, and before Python 3.13 also its own.
It does run the finalizers of `multiprocessing.util`, but before 3.13 without waiting for its
threads, which may still work under a job.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from distjob.backend.greenlets import patched_by

_THREAD_NAME = "distjob-exit"
_POLL_INTERVAL = 0.01


class ChildExit:
    """Calls a handler when a child of `multiprocessing` exits, after its last non-daemon thread.

    Args:
        handler: The function to call.
        is_needed: Returns whether the handler has work to do in this process. If it has none, the
            exit starts no thread and waits for none.
    """

    def __init__(self, handler: Callable[[], None], is_needed: Callable[[], bool]) -> None:
        self._handler = handler
        self._is_needed = is_needed
        self._registered_in: int | None = None
        """The id of the process that has called `register`, until its finalizer runs."""

    def register(self) -> None:
        """Call the handler at the exit of this process, if it is such a child, and of no other."""
        if "multiprocessing.util" not in sys.modules:  # every child has imported it
            return
        if self._registered_in == os.getpid():
            return
        from multiprocessing import util

        self._registered_in = os.getpid()
        # A child clears its finalizers when it starts. With forkserver, that is after its imports.
        util.register_after_fork(self, ChildExit._add_finalizer)
        self._add_finalizer()

    def _add_finalizer(self) -> None:
        from multiprocessing import get_start_method, parent_process, util

        if self._registered_in != os.getpid():
            return  # only an ancestor has registered
        is_forked = get_start_method(allow_none=True) in ("fork", "forkserver")
        if parent_process() is None or not is_forked:
            return  # this process runs its `atexit` handlers, which may still need a client
        # The lowest priority, because the program's own finalizers may need a client.
        util.Finalize(None, self._finalize, exitpriority=-sys.maxsize)
        # It may be too late for a finalizer. From Python 3.13 on, a main thread that runs
        # finalizers counts as ended, so a new thread would not wait for its jobs.
        if util.is_exiting() and _waits_for_threads() and threading.current_thread().is_alive():
            self._call_after_threads()

    def _finalize(self) -> None:
        self._registered_in = None  # first, so that a thread that connects later registers again
        if not self._is_needed():
            return
        if _waits_for_threads() and _program_threads() - {threading.current_thread()}:
            # A wait could hang here: an executor stops its threads only after the finalizers.
            self._call_after_threads()
        else:
            self._handler()

    def _call_after_threads(self) -> None:
        """Call the handler in a thread that outlives the others, and for which the child waits."""

        def wait_and_call() -> None:
            ended: set[threading.Thread] = set()
            while (threads := _program_threads()) != ended:  # a thread can start another
                # A join would block all greenlets if the thread is older than the monkey patches.
                while any(thread.is_alive() for thread in threads):
                    time.sleep(_POLL_INTERVAL)
                ended = threads
            self._handler()

        with suppress(RuntimeError):  # too many threads; the sessions then expire
            threading.Thread(target=wait_and_call, name=_THREAD_NAME, daemon=False).start()


def _waits_for_threads() -> bool:
    """Return whether this process waits for its non-daemon threads at exit.

    Under eventlet it waits for none, so a handler in a new thread would never finish.
    """
    return not patched_by("eventlet")


def _program_threads() -> set[threading.Thread]:
    """Return the threads for which the process waits at exit, including the main thread."""
    others = (each for each in threading.enumerate() if each.name != _THREAD_NAME)
    # A child that was forked by a daemon thread has that thread as its main thread.
    return {threading.main_thread(), *(each for each in others if not each.daemon)}
