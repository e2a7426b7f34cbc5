"""An exit handler for the children that `multiprocessing` forks.

Such a child skips the `atexit` handlers that it has inherited, and before Python 3.13 also its own.
It does run the finalizers of `multiprocessing.util`, but before 3.13 without waiting for its
threads, which may still work under a job.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import cache

_THREAD_NAME = "distjob-exit"


def call_at_child_exit(handler: Callable[[], None]) -> None:
    """Call ``handler`` after the last non-daemon thread, if this process is such a child."""
    if "multiprocessing.util" in sys.modules:  # every child has imported it
        _register_once(handler)


@cache
def _register_once(handler: Callable[[], None]) -> None:
    from multiprocessing import util

    # A child clears its finalizers when it starts. With forkserver, that is after its imports.
    util.register_after_fork(handler, _add_finalizer)
    _add_finalizer(handler)


def _add_finalizer(handler: Callable[[], None]) -> None:
    from multiprocessing import get_start_method, parent_process, util

    if parent_process() is None or get_start_method(allow_none=True) not in ("fork", "forkserver"):
        return  # this process runs its `atexit` handlers, which may still need a client
    if not util.is_exiting():
        # The lowest priority, because the program's own finalizers may need a client.
        util.Finalize(None, _finalize, (handler,), exitpriority=-sys.maxsize)
    elif threading.current_thread().is_alive():
        # It is too late for a finalizer. From Python 3.13 on, a main thread that runs finalizers
        # counts as ended: a join would not wait for its jobs.
        _call_after_threads(handler)


def _finalize(handler: Callable[[], None]) -> None:
    if _program_threads() <= {threading.current_thread()}:
        handler()
    else:  # a join could hang here: an executor stops its threads only after the finalizers
        _call_after_threads(handler)


def _call_after_threads(handler: Callable[[], None]) -> None:
    """Call ``handler`` in a thread that outlives the others. The child waits for that thread."""

    def join_and_call() -> None:
        joined: set[threading.Thread] = set()
        while (threads := _program_threads()) != joined:  # a thread can start another
            for thread in threads:
                if thread.is_alive():
                    thread.join()
            joined = threads
        handler()

    with suppress(RuntimeError):  # too many threads; the sessions then expire
        threading.Thread(target=join_and_call, name=_THREAD_NAME, daemon=False).start()


def _program_threads() -> set[threading.Thread]:
    """Return the threads for which the process waits at exit, including the main thread."""
    others = (each for each in threading.enumerate() if each.name != _THREAD_NAME)
    # A child that was forked by a daemon thread has that thread as its main thread.
    return {threading.main_thread(), *(each for each in others if not each.daemon)}
