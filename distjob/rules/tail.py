"""The tail of a record: who has got in line, or left it, since the last commit.

A change of the line alone frees nothing, and is right on any record. So it need not compare, as a
commit does: it is appended. Of a crowd that comes at one moment each is in line at its third
request at the latest, where by comparing each would be refused by nearly all the others. The next
commit writes the record with its tail folded in.

An append wakes nobody, so the waiter behind a ticket that left this way still watches that ticket's
session. The next commit wakes these waiters (`unnotified`). A client that appends and finds any of
them sends that commit itself; if the commit is stale, the later writer has the same duty.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from itertools import pairwise

import msgspec

from distjob.rules.record import LONGEST_LINE, JobRecord
from distjob.rules.ticket import Ticket


class _Entry(msgspec.Struct, frozen=True, gc=False, omit_defaults=True, forbid_unknown_fields=True):
    """One comes, or some leave."""

    joins: Ticket | None = None
    leave: tuple[str, ...] = ()
    """Tickets' ids."""


_encoder = msgspec.json.Encoder()
_decoder = msgspec.json.Decoder(_Entry)


def line_of(old: JobRecord, new: JobRecord, author: str) -> bytes | None:
    """The change from ``old`` to ``new`` as a line to append; None if it is more than that.

    It is more if somebody is let in or out, and if somebody has to be woken: a ticket of another
    session than the ``author``'s is taken out. A step of an async job may come only while that job
    runs, which a commit sees to.
    """
    if not (old.sync is new.sync and old.agent is new.agent and old.async_ is new.async_):
        return None
    if old.evicted != new.evicted:
        return None
    if len(new.queue) == len(old.queue) + 1:
        last = new.queue[-1]
        if last.nested or new.queue[:-1] != old.queue:
            return None
        return _line(_Entry(joins=last))
    still = {ticket.id for ticket in new.queue}
    gone = [ticket for ticket in old.queue if ticket.id not in still]
    if not gone or len(gone) + len(new.queue) > len(old.queue):
        return None
    if any(ticket.session != author for ticket in gone):
        return None
    return _line(_Entry(leave=tuple(ticket.id for ticket in gone)))


def committed_at(tail: bytes) -> int:
    """The version of the commit that it stands behind: every line begins with it."""
    return int(tail.partition(b" ")[0])


def fold(record: JobRecord, tail: bytes) -> JobRecord:
    """The record with this tail behind it, and nobody let in: `JobRecord.promote` does that.

    Who is known already changes nothing, nor does who comes to the end of the `LONGEST_LINE`.
    Raises `ValueError` for a line that nobody wrote, and for a ticket that stood in it twice.
    """
    queue = {ticket.id: ticket for ticket in record.queue}
    if len(queue) < len(record.queue):
        msg = "a ticket stands in it twice"
        raise ValueError(msg)
    held = {holder.ticket.id for holder in record.owners()}
    for entry in _entries(tail):
        comes = entry.joins
        if comes and len(queue) < LONGEST_LINE and comes.id not in held:
            queue.setdefault(comes.id, comes)
        for ticket_id in entry.leave:
            queue.pop(ticket_id, None)
    return msgspec.structs.replace(record, queue=tuple(queue.values()))


def has_leaves(tail: bytes) -> bool:
    """Return whether the tail may remove a ticket, without decoding it."""
    return b'"leave"' in tail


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
            msg = "the checksum of a line behind it is wrong"
            raise ValueError(msg)
        yield _decoder.decode(body)


def _line(entry: _Entry) -> bytes:
    body = _encoder.encode(entry)
    return b"%08x %b" % (zlib.crc32(body), body)
