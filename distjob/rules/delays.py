"""Where a waiter's time went: the jobs that blocked it, and for how long.

A waiter does not see every version of its VM's record. It sees the record when it joins the queue,
when it is woken, and at least once in half a TTL. So it sees every job that blocks it for longer
than that. Shorter jobs that it has not seen are counted with the last job that it has.
"""

from __future__ import annotations

import msgspec

from distjob.rules.queue import Record
from distjob.rules.ticket import Holder

MAX_DELAYS = 16
"""A log keeps this many jobs. Beyond that, it drops those that blocked for the shortest time."""


class Delay(msgspec.Struct, frozen=True, gc=False):
    """A part of a request's wait, and the job that blocked the request during it."""

    holder: Holder
    """The blocking job, as it was last seen. Of several, this is the first one."""
    seconds: float
    """For how long the request was blocked. The clock skew between controllers can distort it."""
    unseen: int = 0
    """How many requests left the queue unseen in this time. They may have used a part of it."""


class DelayLog:
    """The delays of one waiter. All times are on its wall clock."""

    __slots__ = ("_ahead", "_blocked_at", "_blocker", "_done", "_seen_at")

    def __init__(self) -> None:
        self._done: tuple[Delay, ...] = ()
        self._blocker: Holder | None = None
        self._blocked_at = self._seen_at = 0.0
        """When the current blocker started to block, and when it was last seen."""
        self._ahead = 0
        """The number of requests that were then ahead in the queue."""

    def note(self, record: Record, ahead: int, wall: float) -> None:
        """Process a record that the waiter sees at ``wall``, with ``ahead`` waiters before it."""
        blockers = record.blockers(record.queue[ahead])
        old, new = self._blocker, blockers[0][1] if blockers else None
        if not (old and new and old.ticket.id == new.ticket.id):
            # The time of the grant comes from another clock, so limit it to the possible range.
            changed_at = min(max(new.since, self._seen_at), wall) if old and new else wall
            if old:
                unseen = max(0, self._ahead - ahead - 1)
                self._add(Delay(old, max(0.0, changed_at - self._blocked_at), unseen))
            self._blocked_at = changed_at
        self._blocker, self._seen_at, self._ahead = new, wall, ahead

    def delays(self, wall: float) -> tuple[Delay, ...]:
        """Return the delays up to ``wall``, in the order in which they occurred."""
        if self._blocker is None:
            return self._done
        return (*self._done, Delay(self._blocker, max(0.0, wall - self._blocked_at)))

    def _add(self, delay: Delay) -> None:
        done = [*self._done, delay]
        if len(done) > MAX_DELAYS:
            done.remove(min(done, key=lambda other: other.seconds))
        self._done = tuple(done)
