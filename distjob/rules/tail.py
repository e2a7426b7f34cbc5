"""The tail of a record: a log of the waiters that joined or left since the last commit.

Joining or leaving the queue frees no slot and is valid on any version of the record. Such a change
is therefore appended as a log entry, without a compare-and-set. When many clients arrive at once,
each is queued by its third request at the latest; with compare-and-set most of their attempts would
conflict. The next commit writes the record with the entries applied.

An append wakes no client. So if a ticket (a waiter's entry) leaves this way, the waiter behind it
still watches that ticket's session for expiry. The next commit wakes these waiters (`unnotified`).
A client that appends and finds any of them sends that commit itself; if that commit conflicts,
the later writer has the same duty.

**Kept joins.** On a busy VM, a waiter often joins between a job's grant and its end, and the end
would conflict. If the store offers `distjob.store.Keep`, newcomers append (`joins_by_append`), and
the end keeps the joins that it has not seen as the tail of its record. Their waiters are not woken,
so the end may do this only if it changes nothing for them (`joins_to_keep`).
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from itertools import pairwise

import msgspec

from distjob.rules.jobs import Job
from distjob.rules.record import MAX_QUEUE_LENGTH, JobRecord
from distjob.rules.ticket import Ticket
from distjob.rules.wakeups import watched_by_newcomer
from distjob.store import Keep

SHORT_TAIL = 16
"""From this number of entries on, a newcomer tries a commit first, which packs them."""
_LEAVE, _ASYNC = b'"leave"', b'"async"'
"""Text in each entry that leaves, or that requests an async job. Other entries may have it, too."""


class _Entry(msgspec.Struct, frozen=True, gc=False, omit_defaults=True, forbid_unknown_fields=True):
    """One log entry: a ticket that joins the queue, or the tickets that leave it."""

    joins: Ticket | None = None
    leave: tuple[str, ...] = ()
    """Ticket ids."""


_encoder = msgspec.json.Encoder()
_decoder = msgspec.json.Decoder(_Entry)


def log_entry_for(old: JobRecord, new: JobRecord, author: str) -> bytes | None:
    """Encode the change from ``old`` to ``new`` as a log entry; None if it needs a commit.

    ``author`` is the session that writes. A commit is needed to change a slot or an eviction
    notice, to remove a ticket of another session (which must be woken), and to queue a nested job
    (whose async job must still be running). A resource's record never has log entries, because
    releases that know no resources would take them for the waiters of a VM.
    """
    if not (old.sync is new.sync and old.agent is new.agent and old.async_ is new.async_):
        return None
    if old.evicted != new.evicted or new.is_resource:
        return None
    if len(new.queue) == len(old.queue) + 1:
        last = new.queue[-1]
        if last.nested or new.queue[:-1] != old.queue:
            return None
        return _encode_entry(_Entry(joins=last))
    remaining = {ticket.id for ticket in new.queue}
    leaving = [ticket for ticket in old.queue if ticket.id not in remaining]
    if not leaving or len(leaving) + len(new.queue) > len(old.queue):
        return None
    if any(ticket.session != author for ticket in leaving):
        return None
    return _encode_entry(_Entry(leave=tuple(ticket.id for ticket in leaving)))


def joins_by_append(old: JobRecord, new: JobRecord, value: bytes | None) -> bool:
    """Return whether ``new`` adds a waiter to ``old`` whose join the next end will probably keep.

    ``value`` is the stored form of ``old``. The first waiter commits instead, which notifies the
    holder: an end that knows of no waiter frees its slot, and can keep no join.
    """
    if len(new.queue) <= len(old.queue) or not (old.sync or old.agent):
        return False
    tail = _tail_of(value)
    return (
        tail.count(b"\n") < min(len(old.queue), SHORT_TAIL)
        and new.queue[-1].job is not Job.ASYNC
        and not has_leaves(tail)
    )


def joins_to_keep(old: JobRecord, new: JobRecord, value: bytes | None) -> Keep | None:
    """Return the unseen entries that the end from ``old`` to ``new`` may keep; None if none.

    ``value`` is the stored form of ``old``. A waiter that was blocked in ``old`` must still be
    blocked, and must watch the same sessions. One that was not blocked commits its own grant.

    An unseen leave is not kept, because the end may have granted that ticket its job. Nor is a
    request for an async job, which can start together with a sync job; see `JobRecord.promote`.
    """
    frees_slot = (old.sync and not new.sync) or (old.agent and not new.agent)
    if frees_slot or (old.async_ and old.async_ != new.async_):
        return None
    if watched_by_newcomer(old) != watched_by_newcomer(new):
        return None
    # `fold` ignores a join beyond the limit, whose caller is refused. It must not be revived.
    return Keep(_tail_of(value), (_LEAVE, _ASYNC), MAX_QUEUE_LENGTH - len(old.queue))


def _tail_of(value: bytes | None) -> bytes:
    """Return the log entries of a stored value, each with the line feed that precedes it."""
    _, newline, entries = (value or b"").partition(b"\n")
    return newline + entries


def committed_at(tail: bytes) -> int:
    """Return the version of the commit that precedes the tail. The store puts it on each line."""
    return int(tail.partition(b" ")[0])


def fold(record: JobRecord, tail: bytes) -> JobRecord:
    """Apply the log entries to ``record``, granting nothing; `JobRecord.promote` does that.

    A joining ticket is ignored if the record already has it or the queue is full.

    Raises:
        ValueError: An entry is corrupt, or a ticket occurs twice in the queue.
    """
    queue = {ticket.id: ticket for ticket in record.queue}
    if len(queue) < len(record.queue):
        msg = "a ticket occurs twice"
        raise ValueError(msg)
    held = {holder.ticket.id for holder in record.owners()}
    for entry in _entries(tail):
        joining = entry.joins
        if joining and len(queue) < MAX_QUEUE_LENGTH and joining.id not in held:
            queue.setdefault(joining.id, joining)
        for ticket_id in entry.leave:
            queue.pop(ticket_id, None)
    return msgspec.structs.replace(record, queue=tuple(queue.values()))


def has_leaves(tail: bytes) -> bool:
    """Return whether the tail may remove a ticket, without decoding it."""
    return _LEAVE in tail


def unnotified(committed: JobRecord, tail: bytes) -> frozenset[str]:
    """Return the sessions of the waiters whose predecessor the tail removes from the queue."""
    order = list(committed.queue)
    left: set[str] = set()
    for entry in _entries(tail):
        if entry.joins:
            order.append(entry.joins)
        left.update(entry.leave)
    return frozenset(
        ticket.session
        for before, ticket in pairwise(order)
        if before.id in left and ticket.id not in left
    )


def _entries(tail: bytes) -> Iterator[_Entry]:
    for line in tail.split(b"\n"):
        _, crc, body = line.split(b" ", 2)
        if crc != b"%08x" % zlib.crc32(body):
            msg = "the checksum of a log entry is wrong"
            raise ValueError(msg)
        yield _decoder.decode(body)


def _encode_entry(entry: _Entry) -> bytes:
    body = _encoder.encode(entry)
    return b"%08x %b" % (zlib.crc32(body), body)
