"""Which sessions a waiter watches for expiry, and which sessions a commit must wake.

As in ZooKeeper's lock recipe, the first waiter watches the holders and every other waiter watches
its predecessor. So each expiry is noticed by one client.

A commit wakes:

- the waiters that it grants, and those that must watch another session from now on;
- the sessions from which it removes a ticket by force;
- every session with an unread eviction notice. If that session has expired, the store refuses the
  commit, and the retry removes the notice. No waiter watches such a session;
- the holders that the record names in `Record.holders_to_wake`;
- those in `Record.holders_to_inform`, if the commit adds a waiter or merges log entries.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from distjob.rules.queue import Record
from distjob.rules.ticket import Ticket

_NO_SESSIONS: frozenset[str] = frozenset()


def watched(record: Record, position: int) -> frozenset[str]:
    """Return the sessions that the waiter at this index must watch for expiry, but not its own."""
    predecessor = record.queue[position - 1] if position else None
    return _targets(record, predecessor) - {record.queue[position].session}


def affected_waiters(old: Record, new: Record) -> Iterator[Ticket]:
    """Yield the waiters of ``old`` that are granted in ``new``, or must watch other sessions."""
    if not old.queue:
        return
    old, new = _truncate_queues(old, new)
    granted = {holder.ticket.id for _, holder in new.holders()}
    yield from (ticket for ticket in old.queue if ticket.id in granted)
    old_predecessors = {ticket.id: predecessor for predecessor, ticket in _pairs(old)}
    for predecessor, ticket in _pairs(new):
        if ticket.id not in old_predecessors:
            continue
        old_predecessor = old_predecessors[ticket.id]
        if predecessor is not None and old_predecessor is not None:
            if predecessor.session != old_predecessor.session:
                yield ticket
        elif _targets(new, predecessor) != _targets(old, old_predecessor):
            yield ticket


def woken(old: Record, new: Record, author: str) -> frozenset[str]:
    """Return the sessions to wake when the session ``author`` commits ``new`` in place of ``old``.

    This includes ``author`` if the change affects another thread or task of the same client.
    """
    if old.idle and not new.queue:
        return _NO_SESSIONS  # the common case: an uncontended begin
    if not old.queue and new.idle:  # an uncontended end, or the removal of other holders
        return frozenset([holder.ticket.session for holder in old.owners()]) - {author}
    sessions = displaced_sessions(old, new, author)
    sessions.update(old.holders_to_wake(new))
    if len(new.queue) > len(old.queue):
        sessions |= new.holders_to_inform(author)
    if new.evicted:
        # The author's own waiter may be blocked in a receive, which only a message ends.
        known = {notice for notice in old.evicted if notice.session == author}
        sessions.update(notice.session for notice in new.evicted if notice not in known)
    if not old.queue and not new.queue:
        return frozenset(sessions)
    sessions.update(ticket.session for ticket in affected_waiters(old, new))
    if any(ticket.session == author and ticket.nested for ticket in _dropped(old, new)):
        sessions.add(author)  # a waiting nested job was removed together with its async job
    return frozenset(sessions)


def displaced_sessions(old: Record, new: Record, author: str) -> set[str]:
    """Return the sessions, other than ``author``, that lose a job or a queue entry in ``new``."""
    kept = {holder.ticket.id for holder in new.owners()}
    taken = {holder.ticket.session for holder in old.owners() if holder.ticket.id not in kept}
    taken.discard(author)
    if len(new.queue) < len(old.queue):
        taken.update(ticket.session for ticket in _dropped(old, new) if ticket.session != author)
    return taken


def _dropped(old: Record, new: Record) -> list[Ticket]:
    """Return the waiters of ``old`` that neither wait nor hold a job in ``new``."""
    old, new = _truncate_queues(old, new)
    remaining = {ticket.id for ticket in new.queue}.union(h.ticket.id for _, h in new.holders())
    return [ticket for ticket in old.queue if ticket.id not in remaining]


def _truncate_queues(old: Record, new: Record) -> tuple[Record, Record]:
    """Shorten both queues to the waiters that the change can affect, to save time.

    Usually one waiter has joined or the first has left. The waiters from the third on then keep
    their predecessor.
    """
    if len(old.queue) > 2 and (new.queue[:-1] == old.queue or new.queue == old.queue[1:]):
        return replace(old, queue=old.queue[:2]), replace(new, queue=new.queue[:2])
    return old, new


def _pairs(record: Record) -> Iterator[tuple[Ticket | None, Ticket]]:
    """Yield ``(predecessor, waiter)`` for each waiter; the first has the predecessor None."""
    return zip((None, *record.queue), record.queue, strict=False)


def _targets(record: Record, predecessor: Ticket | None) -> frozenset[str]:
    """Return the sessions to watch for a waiter with this predecessor (None: the first waiter)."""
    if predecessor is not None:
        return frozenset((predecessor.session,))
    return frozenset(holder.ticket.session for holder in record.owners())
