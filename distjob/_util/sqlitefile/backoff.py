"""Backoff while another connection holds an SQLite file's write lock.

SQLite does not notify waiters, so they must retry. Retries take CPU time from the writer: hundreds
of waiters that retry every few milliseconds starve it. But a waiter that retries rarely never finds
the gap between the commits of a busy writer. So one waiter at a time retries quickly, and the
others back off. The quick one is the waiter that gets a lock on the directory.

Threads of one process also compete with the writer for the GIL, after each statement. They
therefore queue up, and all but the first retry rarely.

The queue and the directory lock affect only performance. No transaction relies on them.
"""

from __future__ import annotations

import fcntl
import os
import random
import threading
import time
from collections.abc import Generator
from contextlib import ExitStack, suppress
from pathlib import Path
from weakref import WeakValueDictionary

from distjob._util import clock

MIN_DELAY = 0.0002
"""The first delay in seconds: about the duration of a commit."""
FAST_DELAY = 0.002
"""The delay in seconds of the waiter that retries quickly."""
DELAY_PER_USER = 0.0004
"""Seconds that each user of the file adds to the maximum delay of the other waiters.

Together they then retry about 3,000 times a second. With a quarter of this value, a thousand
waiters made no progress.
"""
QUEUED_DELAY = 2.0
"""The delay in seconds of a queued thread. It retries only in case the first thread stalls."""
MAX_USERS = 1000
"""The upper limit for the number of users, and the number to assume if it is unknown."""

_QUEUES: WeakValueDictionary[tuple[int, Path], threading.RLock] = WeakValueDictionary()
"""The queue of threads for each (pid, file). The pid gives a forked child its own queues."""


def retries(file: Path, users: int, timeout: float) -> Generator[bool, None, None]:
    """Sleep before each retry and yield True, until ``timeout`` seconds have passed.

    ``users`` is the number of clients that share ``file``. The caller must close the generator.
    """
    deadline = clock.monotonic() + timeout
    queue = _QUEUES.setdefault((os.getpid(), file), threading.RLock())
    first = queue.acquire(blocking=False)
    try:
        while not first and (limit := deadline - clock.monotonic()) > 0:
            first = queue.acquire(timeout=jitter(min(QUEUED_DELAY, limit)))
            yield True  # Retry at once: the previous first thread probably found the file free.
        started = clock.monotonic()
        while (now := clock.monotonic()) < deadline:
            sleep_before_retry(file, users, now - started, deadline - now)
            yield True
    finally:
        # A signal handler can raise before `first` is set, so always try to release.
        with suppress(RuntimeError):
            queue.release()


def sleep_before_retry(file: Path, users: int, waited: float, limit: float) -> None:
    """Sleep for at most ``limit`` seconds. The delay grows with the seconds ``waited`` so far."""
    seconds = min(
        MIN_DELAY + waited / 2, FAST_DELAY + DELAY_PER_USER * min(users, MAX_USERS), limit
    )
    with ExitStack() as cleanup:
        if seconds > FAST_DELAY and _try_lock_directory(file.parent, cleanup):
            seconds = FAST_DELAY
        time.sleep(jitter(seconds))


def jitter(seconds: float) -> float:
    """Return a random delay between half of ``seconds`` and ``seconds``."""
    return random.uniform(seconds / 2, seconds)  # noqa: S311  not for security


def _try_lock_directory(folder: Path, cleanup: ExitStack) -> bool:
    """Return whether this waiter may retry quickly, and lock ``folder`` until ``cleanup`` exits.

    The lock is not on the database file, because closing a descriptor of that file would release
    SQLite's locks.
    """
    try:
        fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
        cleanup.callback(os.close, fd)
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        # Where locks are unsupported, all waiters retry quickly.
        return not isinstance(error, BlockingIOError)
    # Unlock explicitly: a forked child may keep a copy of the descriptor open.
    cleanup.callback(fcntl.flock, fd, fcntl.LOCK_UN)
    return True
