"""Thread locks that a ``with`` statement releases wherever a signal handler raises.

Python 3.14 runs signal handlers after an ``__enter__`` that is written in C, before the block is
protected. An exception from the handler then leaves the lock held
(github.com/python/cpython/issues/148874). No handler runs after an ``__enter__`` that is written in
Python, so the wrapper here has one.

Handlers run only in the main thread. A lock needs the wrapper only if that thread enters it during
a call of the library.
"""

from __future__ import annotations

import sys
import threading
from operator import attrgetter
from typing import TypeVar, cast

L = TypeVar("L", "threading.Lock", "threading.RLock")

WITH_CAN_LEAK = (3, 14) <= sys.version_info < (3, 15, 1)


def signal_safe(lock: L) -> L:
    """Return ``lock`` for use in ``with`` statements, wrapped if this Python could leak it."""
    return cast("L", _SignalSafeLock(lock)) if WITH_CAN_LEAK else lock


class _Method(property):
    """A method of the wrapped lock. `contextlib.ExitStack` calls it through the class."""

    def __call__(self, wrapper: _SignalSafeLock, *arguments: object) -> object:
        return self.__get__(wrapper)(*arguments)


class _SignalSafeLock:
    """A wrapper that lets no signal handler run between a lock and its block."""

    def __init__(self, lock: threading.Lock | threading.RLock) -> None:
        self._lock = lock  # eventlet's monkey patching replaces it, so its methods are not cached

    def __enter__(self) -> None:
        # Handlers run after a call, but not after unpacking. One that raises while `acquire` is
        # waiting does so without the lock.
        (_,) = map(self._lock.acquire, (True,))

    # These run no Python code, because a handler can raise at the start of any Python function.
    __exit__ = _Method(attrgetter("_lock.__exit__"))
    acquire = _Method(attrgetter("_lock.acquire"))
    release = _Method(attrgetter("_lock.release"))
