"""Who waited and was taken out by force: what it is told, and how long that stands in the record.

It stands there until the client of that ticket has heard it and takes it out, or that client's
session ends, like the ticket itself before. So it is never lost, and stays no longer than a waiter
that has died would.
"""

from __future__ import annotations

from collections.abc import Collection

import msgspec

from distjob.rules.record import JobRecord
from distjob.rules.ticket import Eviction, Owner


def expel(
    record: JobRecord, ticket_ids: Collection[str], by: Owner, reason: str, *, wall: float
) -> JobRecord:
    """`JobRecord.remove`, and each that has waited will find by whom it was, and why."""
    new = record.remove(ticket_ids, wall=wall)
    # Who is let in by this very commit has a token of 0, and knows nothing of it.
    let_in = {holder.ticket.id: holder.ticket for _, holder in record.holders() if not holder.token}
    if new is record or not (record.queue or let_in):
        return new
    still = {ticket.id for ticket in new.queue}.union(h.ticket.id for _, h in new.holders())
    gone = tuple(
        Eviction(ticket.id, ticket.session, by, reason)
        for ticket in (*let_in.values(), *record.queue)
        if ticket.id not in still
    )
    return msgspec.structs.replace(new, evicted=new.evicted + gone)


def eviction_of(record: JobRecord, *ticket_ids: str) -> Eviction | None:
    """What one who waited by one of these tickets is told; None: it was not evicted."""
    for one in record.evicted:
        if one.ticket in ticket_ids:
            return one
    return None


def heard(record: JobRecord, ticket_id: str) -> JobRecord:
    """Its client knows it now. The same record if nothing is told to this ticket."""
    rest = tuple(one for one in record.evicted if one.ticket != ticket_id)
    if len(rest) == len(record.evicted):
        return record
    return msgspec.structs.replace(record, evicted=rest)
