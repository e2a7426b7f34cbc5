"""Arithmetic for ZooKeeper's counters, which are signed 32-bit numbers. Does no I/O.

A node's *data version* counts its writes. It wraps from 2**31 - 1 to -2**31, and later reaches -1,
which a request cannot compare because it means "any version". A node also counts the children that
were ever created. That count stops at 2**31 - 1 from ZooKeeper 3.6 on, and wraps in 3.5.

Only a new node starts again at 0. So a node whose counters decide a grant is deleted and created
again long before they overflow. A session's nodes cannot be replaced while it lives, so their data
versions are compared modulo 2**32.
"""

from __future__ import annotations

from typing import Any

ANY_VERSION = -1
"""The expected version that matches any data version."""
_MAX_COUNT = 2**29
"""The count at which a node is replaced. It leaves a wide margin before a counter wraps."""


def needs_new_node(*counts: int) -> bool:
    """Return whether a node with these counters is due to be replaced. They may have wrapped."""
    return any(count % 2**32 >= _MAX_COUNT for count in counts)


def wrapped(number: int) -> int:
    """Return ``number`` as a signed 32-bit number."""
    return (number + 2**31) % 2**32 - 2**31


def writes_between(earlier: int, later: int) -> int:
    """Return the writes from one data version to another; negative if ``later`` is the older."""
    return wrapped(later - earlier)


def latest(one: int, other: int) -> int:
    """Return the later of two data versions of a node."""
    return other if writes_between(one, other) > 0 else one


def children_created(stat: Any) -> int:
    """Return the number of children that were ever created below the node of ``stat``."""
    # cversion counts both the creations and the deletions.
    return int(stat.cversion + stat.numChildren) % 2**32 // 2
