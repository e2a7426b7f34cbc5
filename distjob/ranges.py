"""Ranges: an optional part of the store interface, for values that are too many to scan.

A *range* is a named map from names to versioned values, apart from the VMs and from all other
ranges. Placements, histories and their indexes are kept in ranges, so that `Store.scan` costs only
the busy VMs. A range exists while it has a value. There are a few large ranges, with a value for
each guest, and a small one for each host.

A store offers ranges by setting `Guarantees.ranges` and implementing `Ranges`; its connection
implements `AsyncRanges`. In any other store these values stay among the VMs, under reserved names.
The rules of `distjob.store` apply here too, and also these:

- The name of a range has 1 to 64 characters of ``a-z``, ``0-9`` and ``-``. The name of a value is
  like that of a VM: 1 to 256 bytes of UTF-8, with any characters.
- Operations are linearizable with each other and with ``read`` and ``commit``. For example, a read
  sees every commit and every change of the stage that has returned before the read began.
- No operation outside a range, and no connect, does work that grows with the number of values in
  ranges. No operation on one range does work that grows with another. This includes the server.
- Ranges can be used at every `Stage`. The migration writes to them before the last one.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from typing import Protocol

import msgspec

from distjob.store import Committed, Entry, Gone, Settled, Stale, Versioned

RangeReply = Committed | Stale | Gone | Settled


class Stage(IntEnum):
    """Where a namespace keeps its placements and histories. Each shard has its own stage.

    The stage only rises. It can fall only with a loss of data that also ends all sessions. A client
    works only at the last stage; `distjob.migrations` leads there.
    """

    RESERVED_NAMES = 0
    """Among the VMs."""
    MOVING = 1
    """In either place, because ``distjob migrate`` has begun."""
    RANGES = 2
    """In ranges. A new namespace begins at this stage."""


class Page(msgspec.Struct, frozen=True):
    """One part of the listing of a range."""

    entries: Sequence[Entry]
    """Names and their values, in any order. It can be empty even if more pages follow."""
    cursor: str
    """The argument for the next page, or an empty string if this page is the last."""


class Ranges(Protocol):
    """The additional methods of a `distjob.store.Store` with `Guarantees.ranges`."""

    def read_range(self, range_: str, name: str) -> Versioned:
        """Return the value of ``name`` in the range, and its version. An empty value is a value."""

    def commit_range(
        self, range_: str, name: str, expected: int, value: bytes | None, author: str
    ) -> RangeReply:
        """Compare and set the value of ``name`` in the range, like a commit that wakes no session.

        `Store.commit` defines the arguments, replies and errors. In particular, the commit needs a
        live ``author``, obeys `Store.settle`, honors `Marked.replicated`, and never pauses.

        Every commit gives a higher version than ``name`` ever had, even if it writes the same bytes
        or the value was deleted in between. So a version that was replaced never matches again. The
        version in `Committed` or `Stale` can be passed as ``expected``.
        """

    def list_range(self, range_: str, cursor: str, limit: int) -> Page:
        """Return one page of the range. The reply's size follows ``limit``.

        The server's work can grow with the range: etcd counts all keys after the cursor.

        From an empty cursor to the last page, a listing has every name that had a value all that
        time, with a value and version that it had during the call. A name may appear more than
        once. A corrupt value is `Unreadable`.

        Args:
            range_: The range. One without values has a single, empty page.
            cursor: An empty string, or the cursor of the previous page. Any client can continue a
                listing at any later time, so the server keeps no state for it.
            limit: The desired number of entries, at least 1. A page can have fewer, or up to 128
                more. A store returns fewer if the reply would be too large for it.
        """

    def read_stage(self) -> Stage:
        """Read the stage from the server, in constant time. The result is never cached."""

    def advance_stage(self, stage: Stage) -> None:
        """Raise the stage by one step to ``stage``. Do nothing if it is there or higher already.

        The change is as durable as a `Marked.replicated` commit, and the call is safe to repeat
        after any error. Clients keep their sessions, jobs and connections.

        Raises:
            BackendUnavailable: The call would skip a stage. A store that can lose writes also
                refuses `Stage.RANGES` if it may have lost any since this client's last call with
                `Stage.MOVING`, because the values that the client has moved may be among them.
        """


class AsyncRanges(Protocol):
    """The asyncio form of `Ranges`, for an `AsyncStore` and for a backend's connection.

    A subclass inherits the two methods for stages. Override them if a release of the backend has
    ever run without `Guarantees.ranges`, because its placements and histories must be migrated.
    """

    async def read_range(self, range_: str, name: str) -> Versioned: ...

    async def commit_range(
        self, range_: str, name: str, expected: int, value: bytes | None, author: str
    ) -> RangeReply: ...

    async def list_range(self, range_: str, cursor: str, limit: int) -> Page: ...

    async def read_stage(self) -> Stage:
        return Stage.RANGES

    async def advance_stage(self, stage: Stage) -> None:
        """Do nothing, because every namespace is at the last stage."""
