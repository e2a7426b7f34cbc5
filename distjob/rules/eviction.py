"""Remove tickets that their callers have not ended: by force, or in a cleanup.

An operator's eviction leaves a notice that tells a waiter who removed it and why.
A notice stays in the record until the waiter's client has read and removed it, or that client's
session ends. It is therefore never lost, and stays no longer than a dead client's ticket would.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container

import msgspec

from distjob.rules.queue import Record
from distjob.rules.ticket import AsyncHolder, Eviction, Owner


def evict_tickets(
    record: Record, ticket_ids: Collection[str], by: Owner, reason: str, *, wall: float
) -> Record:
    """Remove these tickets like `Record.remove`, and leave a notice for each removed waiter.

    A job that was asked to abort gets one too, because its call may not have returned yet.
    ``by`` is the client that evicts, and ``wall`` the wall-clock time.
    """
    new = record.remove(ticket_ids, wall=wall)
    # A job whose grant is not committed yet has token 0. Its client still believes that it waits.
    to_notify = {
        holder.ticket.id: holder.ticket
        for holder in record.owners()
        if not holder.token or (isinstance(holder, AsyncHolder) and holder.abort)
    }
    if new is record or not (record.queue or to_notify):
        return new
    remaining = {ticket.id for ticket in new.queue}.union(h.ticket.id for _, h in new.holders())
    notices = tuple(
        Eviction(ticket.id, ticket.session, by, reason)
        for ticket in (*to_notify.values(), *record.queue)
        if ticket.id not in remaining
    )
    return msgspec.structs.replace(new, evicted=new.evicted + notices)


def eviction_of(record: Record, *ticket_ids: str) -> Eviction | None:
    """Return the eviction notice for one of these tickets, or None if there is none."""
    for notice in record.evicted:
        if notice.ticket in ticket_ids:
            return notice
    return None


def cancellations_of(record: Record, ticket_ids: Container[str]) -> list[Eviction]:
    """Return the notices for these tickets. An abort request of a ticket's job counts as one."""
    notices = {notice.ticket: notice for notice in record.evicted if notice.ticket in ticket_ids}
    for _, holder in record.holders():
        ticket = holder.ticket
        if isinstance(holder, AsyncHolder) and (abort := holder.abort) and ticket.id in ticket_ids:
            notices[ticket.id] = Eviction(ticket.id, ticket.session, abort.by, abort.reason)
    return list(notices.values())


def still_waiting(record: Record, ticket_ids: Collection[str]) -> list[str]:
    """Return the tickets among these that wait, or that only the pending commit would grant."""
    granted = (holder.ticket for holder in record.owners() if not holder.token)
    return [ticket.id for ticket in (*granted, *record.queue) if ticket.id in ticket_ids]


def acknowledge_eviction(record: Record, *ticket_ids: str) -> Record:
    """Remove the eviction notices for these tickets. Return ``record`` itself if there is none."""
    read = set(ticket_ids)
    rest = tuple(notice for notice in record.evicted if notice.ticket not in read)
    if len(rest) == len(record.evicted):
        return record
    return msgspec.structs.replace(record, evicted=rest)


def clear(record: Record, ticket_id: str, *, wall: float) -> Record:
    """Remove whatever remains of this ticket: its job, queue entry, eviction notice or orphan."""
    if eviction_of(record, ticket_id):
        return acknowledge_eviction(record, ticket_id)
    new, holder = record.drop(ticket_id, wall=wall), record.async_holder(ticket_id)
    if new is record and holder and holder.owner_gone:
        return record.remove((ticket_id,), wall=wall)
    return new


def release_atomically(
    record: Record,
    free: Callable[[Record], Record],
    leave: Collection[str],
    *,
    wall: float,
) -> Record:
    """Free slots and remove waiters as one atomic change.

    ``free`` returns the record without the jobs to end. ``leave`` has the ticket ids of the waiters
    to remove.

    Waiters are granted only at the end. Otherwise, ending a nested job just before its async job
    would grant a waiter that the mask allows, ahead of an older one that the mask blocks.
    """
    without_queue = msgspec.structs.replace(record, queue=())
    held = free(without_queue)
    queue = tuple(
        ticket
        for ticket in record.queue
        if ticket.id not in leave and (not ticket.nested or held.owned(ticket.parent))
    )
    if held is without_queue and len(queue) == len(record.queue):
        return record
    return msgspec.structs.replace(held, queue=queue).promote(wall)
