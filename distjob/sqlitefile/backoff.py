"""How long to pause while others write to an SQLite file: it tells nobody when they are done.

Each try takes some of the processor's time, which the one who writes needs, too. If hundreds try
every few milliseconds it gets none. But who tries seldom never finds the gap between a busy one's
commits. So of all who have waited for a while one tries often, and the others ever more seldom.
That one has a lock on the folder while it pauses.

Threads of one process take the interpreter from the one who writes, too, after each statement. So
they stand in line, and all but the first try seldom. No transaction rests on the line or the lock.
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

from distjob import clock

SHORTEST = 0.0002
"""Seconds: about what a commit takes."""
SHORT = 0.002
"""Seconds, for the one who tries often."""
EACH = 0.0004
"""Seconds of the others' longest pause for each who shares the file: together they try some 3,000
times a second. With a quarter of it a thousand got nowhere."""
BEHIND = 10
"""Who is not first in line tries so many times less often: the first may be held up."""
CROWD = 1000
"""So many are reckoned with at most, and where it is not known."""

_LINES: WeakValueDictionary[tuple[int, Path], threading.RLock] = WeakValueDictionary()
"""By process and file: a forked child has lines of its own."""


def pauses(file: Path, users: int, patience: float) -> Generator[bool, None, None]:
    """Each step sleeps until the next try, for ``patience`` seconds in all. Close it in the end."""
    until = clock.monotonic() + patience
    line = _LINES.setdefault((os.getpid(), file), threading.RLock())
    seldom = BEHIND * (SHORT + EACH * min(users, CROWD))
    first = line.acquire(blocking=False)
    try:
        while not first and (most := until - clock.monotonic()) > 0:
            first = line.acquire(timeout=_about(min(seldom, most)))
            yield True  # who is first now has been let in by one who found the file free
        since = clock.monotonic()
        while (now := clock.monotonic()) < until:
            pause(file, users, now - since, until - now)
            yield True
    finally:
        with suppress(RuntimeError):  # a signal's handler may raise before `first` is set
            line.release()


def pause(file: Path, users: int, waited: float, most: float) -> None:
    """Sleep until the next try of one who has ``waited`` for so many seconds, ``most`` at most."""
    seconds = min(SHORTEST + waited / 2, SHORT + EACH * min(users, CROWD), most)
    with ExitStack() as meanwhile:
        if seconds > SHORT and _first(file.parent, meanwhile):
            seconds = SHORT
        time.sleep(_about(seconds))


def _about(seconds: float) -> float:
    return random.uniform(seconds / 2, seconds)  # noqa: S311  no secret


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
