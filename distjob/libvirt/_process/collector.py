"""Keep Python's garbage collector out of the client, which a finalizer's call cannot re-enter."""

from __future__ import annotations

import gc
import typing
from collections.abc import Iterator
from contextlib import contextmanager

_HEADROOM = 450
"""More container objects than one call has at a time, and fewer than the default threshold."""


def collect_if_due() -> None:
    """Cause the collection that a call would otherwise cause.

    With ``gc.collect``, the older generations would be collected either always or never.
    """
    if 0 <= (missing := gc.get_threshold()[0] - gc.get_count()[0]) < _HEADROOM:
        _ballast: list[set[None]] = [set() for _ in range(missing + 1)]


@contextmanager
def paused() -> Iterator[None]:
    """Postpone all collections until after the body."""
    if not gc.isenabled():
        yield
        return
    try:
        gc.disable()
        yield
    finally:
        gc.enable()


def clear_type_caches() -> None:
    """Let the program's finalizers run at exit.

    msgspec keeps `typing` alive. Its caches keep the classes in annotations, and so their modules.
    """
    for clear in getattr(typing, "_cleanups", ()):
        clear()
