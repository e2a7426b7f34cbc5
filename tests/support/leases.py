"""Keep references to leases, because a garbage-collected lease ends its job."""

from __future__ import annotations

from typing import TypeVar

T = TypeVar("T")

_kept: list[object] = []


def keep(lease: T) -> T:
    """Protect ``lease`` from garbage collection until the process exits, and return it."""
    _kept.append(lease)
    return lease
