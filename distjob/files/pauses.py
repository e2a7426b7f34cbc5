"""How long to pause while others write to an SQLite file: it tells nobody when they are done.

Each try takes some of the processor's time, which the one who writes needs, too. If hundreds try
every few milliseconds it gets none. But who tries seldom never finds the gap between a busy one's
commits. So of all who have waited for a while one tries often, and the others ever more seldom.
That one has a lock on the folder while it pauses.

Threads of one process take the interpreter from the one who writes, too, after each statement. So
they stand in line, and only the first tries. Nothing but speed rests on that line, or on the lock.
"""

from __future__ import annotations

import fcntl
import os
import random
import threading
import time
from collections.abc import Generator
from contextlib import ExitStack
from pathlib import Path
from weakref import WeakValueDictionary

from distjob import clock

SHORTEST = 0.0002
"""Seconds: about what a commit takes."""
SHORT = 0.002
"""Seconds, for the one who tries often."""
EACH = 0.0004
"""Seconds of the others' longest pause for each who shares the file: together they try some 3,000
times a second. With a quarter of it a thousand got nowhere."""
CROWD = 1000
"""So many are reckoned with at most, and where it is not known."""

_LINES: WeakValueDictionary[tuple[int, Path], threading.RLock] = WeakValueDictionary()
"""By process and file. One that a signal's handler has left locked goes with its last waiter."""


def pauses(file: Path, users: int, patience: float) -> Generator[bool, None, None]:
    """Each step sleeps until the next try, for ``patience`` seconds in all. Close it in the end."""
    until = clock.monotonic() + patience
    line = _LINES.setdefault((os.getpid(), file), threading.RLock())
    if patience <= 0:
        return
    if not line.acquire(timeout=patience):
        yield True  # the file may be free, and the first in line held up by something else
        return
    try:
        since = clock.monotonic()
        while (now := clock.monotonic()) < until:
            pause(file, users, now - since, until - now)
            yield True
    finally:
        line.release()


def pause(file: Path, users: int, waited: float, most: float) -> None:
    """Sleep until the next try of one who has ``waited`` for so many seconds, ``most`` at most."""
    seconds = min(SHORTEST + waited / 2, SHORT + EACH * min(users, CROWD), most)
    with ExitStack() as meanwhile:
        if seconds > SHORT and _first(file.parent, meanwhile):
            seconds = SHORT
        time.sleep(random.uniform(seconds / 2, seconds))  # noqa: S311  no secret


def _first(folder: Path, meanwhile: ExitStack) -> bool:
    """Whether no other tries often. Not by the file: closing that would drop SQLite's locks."""
    try:
        number = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
        meanwhile.callback(os.close, number)
        fcntl.flock(number, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        return not isinstance(error, BlockingIOError)  # where none can be locked, all try often
    meanwhile.callback(fcntl.flock, number, fcntl.LOCK_UN)  # a child may have a copy by then
    return True
