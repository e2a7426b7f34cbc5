"""The rules for a store that can lose acknowledged writes, as Redis can at a fail-over.

If a grant is lost, a client holds a job that the record omits. Such a store pauses grants until
that client's lease has expired. All other changes continue: jobs end, requests join and leave the
queue. A record can then have waiters that are *due*: only the pause keeps them waiting.

A holder with token 0 has a new grant that has not been committed yet.
"""

from __future__ import annotations

from msgspec.structs import astuple, replace

from distjob.rules.record import JobRecord
from distjob.rules.resource import ResourceRecord
from distjob.rules.ticket import Left, Ticket


class PausedRecord(JobRecord, frozen=True, gc=False):
    """A record on which every rule works as usual, except that no job is granted."""

    @property
    def paused(self) -> bool:
        return True

    def admits(self, ticket: Ticket) -> bool:  # noqa: ARG002
        return False


def pause(record: JobRecord) -> JobRecord:
    """Return ``record`` with grants suspended."""
    if isinstance(record, ResourceRecord):
        return replace(record, suspended=True)
    return PausedRecord(*astuple(record))


def resume(record: JobRecord) -> JobRecord:
    """Return ``record`` under the usual rules. No waiter is granted its job yet."""
    if isinstance(record, ResourceRecord):
        return replace(record, suspended=False)
    return JobRecord(*astuple(record)) if record.paused else record


def due(record: JobRecord) -> list[Ticket]:
    """Return the waiters that the next commit outside a pause would grant their jobs."""
    if isinstance(record, ResourceRecord):
        return record.due()
    # The result is not stored, so the time of the grants does not matter.
    promoted = record.promote(0.0)
    return [] if promoted is record else [h.ticket for h in promoted.owners() if not h.token]


def grants(new: JobRecord) -> bool:
    """Return whether the commit that writes ``new`` grants a job, or lets one be adopted."""
    return 0 in [holder.token for holder in new.owners()]


def needs_replicas(old: JobRecord, new: JobRecord) -> bool:
    """Return whether this change must reach the replicas, since a pause cannot cover its loss.

    This is so if an async job starts to outlive its owner's session, is given up without being
    ended (detached), or allows fewer sync jobs than before (its mask).
    """
    before, after = old.async_, new.async_
    if before is None or after is None or before.ticket.id != after.ticket.id:
        return False
    return (
        (after.outlives and not before.outlives)
        or (after.owner_gone is Left.DETACHED and not before.owner_gone)
        or not set(before.mask) <= set(after.mask)
    )
