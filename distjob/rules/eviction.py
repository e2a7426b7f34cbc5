"""Eviction by an operator, and the notices that tell evicted waiters who removed them and why.

A notice stays in the record until the waiter's client has read and removed it, or that client's
session ends. It is therefore never lost, and stays no longer than a dead client's ticket would.

A *ticket* is a request's entry in a VM's record, whether it waits or holds a job.
"""

from __future__ import annotations

from collections.abc import Collection

import msgspec

from distjob.rules.record import JobRecord
from distjob.rules.ticket import Eviction, Owner


def evict_tickets(
    record: JobRecord, ticket_ids: Collection[str], by: Owner, reason: str, *, wall: float
) -> JobRecord:
    """Remove these tickets like `JobRecord.remove`, and leave a notice for each removed waiter.

    ``by`` is the client that evicts, and ``wall`` the wall-clock time.
    """
    new = record.remove(ticket_ids, wall=wall)
    # A job whose grant is not committed yet has token 0. Its client still believes that it waits.
    just_granted = {
        holder.ticket.id: holder.ticket for _, holder in record.holders() if not holder.token
    }
    if new is record or not (record.queue or just_granted):
        return new
    remaining = {ticket.id for ticket in new.queue}.union(h.ticket.id for _, h in new.holders())
    notices = tuple(
        Eviction(ticket.id, ticket.session, by, reason)
        for ticket in (*just_granted.values(), *record.queue)
        if ticket.id not in remaining
    )
    return msgspec.structs.replace(new, evicted=new.evicted + notices)


def eviction_of(record: JobRecord, *ticket_ids: str) -> Eviction | None:
    """Return the eviction notice for one of these tickets, or None if there is none."""
    for notice in record.evicted:
        if notice.ticket in ticket_ids:
            return notice
    return None


def acknowledge_eviction(record: JobRecord, ticket_id: str) -> JobRecord:
    """Remove the eviction notice for this ticket. Return ``record`` itself if there is none."""
    rest = tuple(notice for notice in record.evicted if notice.ticket != ticket_id)
    if len(rest) == len(record.evicted):
        return record
    return msgspec.structs.replace(record, evicted=rest)
