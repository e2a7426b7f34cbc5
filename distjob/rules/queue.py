"""`Record`: the interface of every record that has holders and a queue of waiters.

The protocol requests, waits, withdraws and cleans up through this class. A record is immutable:
each change returns the next record, or the same object if nothing changes. A change that removes a
holder or a waiter also grants the oldest waiters that can then start.

The *pending commit* will store the record being computed. A holder's token is the version of the
commit that granted it, so the holders that the pending commit grants have token 0 until then.

A waiter is *due* if it could start but has not been granted yet. Its own client must then commit
the grant. This happens after a pause, or if the waiter has joined by a log entry (tail.py).

**Pauses.** If a store loses a grant, as Redis can at a fail-over, a client holds a job that the
record omits. Such a store refuses grants until that client's lease has expired. All other changes
continue: jobs end, and requests join and leave the queue.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import ClassVar, Self, TypeAlias

import msgspec
from msgspec.structs import replace

from distjob.rules.jobs import Job, Slot
from distjob.rules.ticket import (
    NO_EXTENSION,
    AsyncHolder,
    Eviction,
    Holder,
    Left,
    Ticket,
    Verdict,
    becomes_orphan,
)

SHORT_QUEUE = 128
"""Up to this queue length, waking the holders for each new waiter is cheaper than letting their
end fail once with a version conflict.
"""
MAX_QUEUE_LENGTH = 10_000
"""The hard limit of waiters per record, because each begin and end reads the whole record."""

TicketFilter: TypeAlias = Callable[[Ticket], bool]


class Record(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The holders and waiters of one key. An idle record is not stored.

    The methods that take ``wall`` (the wall-clock time) use it as ``since`` of their grants.
    """

    detaches_untracked: ClassVar[bool] = False
    """A holder that its own client no longer tracks is detached instead of ended."""

    queue: tuple[Ticket, ...] = ()
    """The waiters, oldest first."""
    evicted: tuple[Eviction, ...] = ()
    """Notices that tell waiters that an operator removed them from the queue; see eviction.py."""
    more: msgspec.Raw = NO_EXTENSION
    """Extension data of newer versions, as JSON. It is preserved while the record exists."""

    # -- what a subclass defines ---------------------------------------------------------------

    @property
    def idle(self) -> bool:
        """Whether the record has no holder, waiter or eviction notice."""
        raise NotImplementedError

    def holders(self) -> Iterator[tuple[Slot, Holder]]:
        """Yield each holder with its slot."""
        raise NotImplementedError

    def admits(self, ticket: Ticket) -> bool:
        """Return whether this ticket can start now."""
        raise NotImplementedError

    def blockers(self, ticket: Ticket) -> tuple[tuple[Slot, Holder], ...]:
        """Return the holders to report as blocking this ticket."""
        raise NotImplementedError

    def grant(self, ticket: Ticket, wall: float) -> Self:
        """Make the ticket a holder, without checking `admits`."""
        raise NotImplementedError

    def promote(self, wall: float) -> Self:
        """Grant the waiters that the pending commit can start, oldest first."""
        raise NotImplementedError

    def due(self) -> Sequence[Ticket]:
        """Return the waiters that the next commit outside a pause would grant."""
        raise NotImplementedError

    def without(self, free: TicketFilter, drop: TicketFilter) -> Self:
        """Remove the holders whose ticket matches ``free``, and the waiters that match ``drop``."""
        raise NotImplementedError

    def with_async_holder(self, old: AsyncHolder, new: AsyncHolder) -> Self:
        """Return this record with the holder ``new`` in place of ``old``."""
        raise NotImplementedError

    def at(self, version: int) -> Self:
        """Return this record as committed at ``version``, which new grants get as their token."""
        raise NotImplementedError

    def with_pause(self, *, paused: bool) -> Record:
        """Return this record with grants suspended or allowed. No waiter is granted yet."""
        raise NotImplementedError

    def to_replicate(self, new: Self) -> AsyncHolder | None:
        """Return the holder in ``new`` whose change must reach the replicas, if there is one."""
        raise NotImplementedError

    def has_holder(self, holder: AsyncHolder) -> bool:
        """Return whether this holder of an earlier record is still there."""
        return self.async_holder(holder.ticket.id) is not None

    def fitting(self) -> Sequence[Ticket]:
        """Return the waiters that can start without any holder leaving, in one or more commits."""
        return self.due()

    def with_log(self, queue: tuple[Ticket, ...]) -> Self:
        """Return this committed record with the ``queue`` that results from its log entries."""
        return replace(self, queue=queue)

    def for_fence(self, holder: Holder) -> Self:  # noqa: ARG002
        """Return the part of this record that a lease must keep to compute its fence."""
        return replace(self, queue=()) if self.queue else self

    def holders_to_wake(self, new: Self) -> Iterable[str]:  # noqa: ARG002
        """Return the sessions of holders that stay in ``new``, but must act on the change."""
        return ()

    def holders_to_inform(self, author: str) -> set[str]:
        """Return the sessions of the holders to which ``author`` reports new waiters.

        These holders then know the current record, so their end succeeds at the first attempt.
        """
        if len(self.queue) > SHORT_QUEUE:
            return set()
        return {holder.ticket.session for holder in self.owners()} - {author}

    # -- queries -------------------------------------------------------------------------------

    def owners(self) -> list[Holder]:
        """Return the holders that have an owner, once for each slot."""
        return [h for _, h in self.holders() if not (isinstance(h, AsyncHolder) and h.owner_gone)]

    def holder_of(self, ticket_id: str) -> Holder | None:
        """Return the holder that this ticket owns (of its first slot), or None."""
        return next((holder for holder in self.owners() if holder.ticket.id == ticket_id), None)

    def async_holder(self, ticket_id: str) -> AsyncHolder | None:
        """Return the holder that can outlast its owner, if this is its current or last ticket."""
        for _, holder in self.holders():
            if holder.ticket.id == ticket_id and isinstance(holder, AsyncHolder):
                return holder
        return None

    def owned(self, ticket_id: str) -> AsyncHolder | None:
        """Like `async_holder`, but return None if the holder has no owner."""
        holder = self.async_holder(ticket_id)
        return None if holder is None or holder.owner_gone else holder

    def waits(self, ticket_id: str) -> bool:
        """Return whether this ticket is in the queue."""
        return bool(self.queue) and ticket_id in [ticket.id for ticket in self.queue]

    def sessions(self) -> frozenset[str]:
        """Return the sessions that hold, wait, or have an eviction notice."""
        held = {holder.ticket.session for holder in self.owners()}
        notices = (notice.session for notice in self.evicted)
        return frozenset(held.union(notices, (ticket.session for ticket in self.queue)))

    def has_session(self, session: str) -> bool:
        """Return whether this session holds, waits, or has an eviction notice."""
        for holder in self.owners():
            if holder.ticket.session == session:
                return True
        if self.queue and session in [ticket.session for ticket in self.queue]:
            return True
        return bool(self.evicted) and any(notice.session == session for notice in self.evicted)

    def tickets_of(self, session: str) -> list[Ticket]:
        """Return the tickets with which this session holds or waits, each once."""
        held = {h.ticket.id: h.ticket for h in self.owners() if h.ticket.session == session}
        tickets = list(held.values())
        if self.queue:
            tickets += [ticket for ticket in self.queue if ticket.session == session]
        return tickets

    def count(self) -> int:
        """Return the number of holders and waiters. A ticket that holds two slots counts once."""
        return len({holder.ticket.id for _, holder in self.holders()}) + len(self.queue)

    def overflow(self, count: int) -> list[Ticket]:
        """Return the ``count`` waiters to drop from a record that is too large for its store.

        The newest come first. Nested jobs and destroy jobs come after all others.
        """
        urgent = (Job.DESTROY, Job.ASYNC_NESTED)
        newest_first = self.queue[::-1]
        return sorted(newest_first, key=lambda ticket: ticket.job in urgent)[:count]

    # -- changes -------------------------------------------------------------------------------

    def request(
        self, ticket: Ticket, *, wall: float, max_queued: int = 0, wait: bool = True
    ) -> tuple[Verdict, Self]:
        """Grant, queue or refuse a request, and return the verdict with the new record.

        The record is unchanged after a refusal, and if it already contains the ticket.
        ``max_queued`` limits holders plus waiters (0: no limit); async and destroy jobs are exempt.

        The protocol calls `promote` before each change, so a request overtakes no due waiter.
        """
        if self.holder_of(ticket.id):
            return Verdict.GRANTED, self
        if self.waits(ticket.id):
            return Verdict.WAITING, self
        if ticket.nested and (refusal := self._check_parent(ticket)):
            return refusal, self
        if 0 < max_queued <= self.count() and not ticket.exempt:
            return Verdict.FULL, self
        if self.admits(ticket):
            return Verdict.GRANTED, self.grant(ticket, wall)
        if not wait:
            return Verdict.BUSY, self
        if len(self.queue) >= MAX_QUEUE_LENGTH:
            return Verdict.FULL, self
        return Verdict.WAITING, replace(self, queue=(*self.queue, ticket))

    def end(self, ticket_id: str, *, wall: float) -> Self:
        """Remove the holder with this ticket, if there is one.

        Ending an async job also removes its nested jobs that wait or that the pending commit
        grants. A nested job that is already running keeps the sync slot until it ends.
        """
        if not (holder := self.holder_of(ticket_id)):
            return self
        nested = self._new_nested(ticket_id) if isinstance(holder, AsyncHolder) else ()
        return self.without(
            lambda ticket: ticket.id == ticket_id or ticket.id in nested,
            lambda ticket: ticket.parent == ticket_id,
        ).promote(wall)

    def detach(self, ticket_id: str, *, wall: float) -> Self | None:
        """Leave this holder without an owner, and remove its nested jobs as `end` does.

        Repeating the call changes nothing. Return None if the holder is gone or was orphaned.
        """
        holder = self.async_holder(ticket_id)
        if holder is None or holder.owner_gone is Left.ORPHANED:
            return None
        if holder.owner_gone:
            return self
        nested = self._new_nested(ticket_id)
        detached = self.without_owner(holder, Left.DETACHED, wall)
        return detached.without(
            lambda ticket: ticket.id in nested, lambda ticket: ticket.parent == ticket_id
        ).promote(wall)

    def without_owner(self, holder: AsyncHolder, left: Left, wall: float) -> Self:  # noqa: ARG002
        """Mark ``holder`` as detached or orphaned. It keeps its slot."""
        return self.with_async_holder(holder, replace(holder, owner_gone=left))

    def abandon(self, ticket_id: str, *, wall: float, stopped: bool = False) -> Self | None:  # noqa: ARG002
        """Like `detach`, if the owner has not asked for it. ``stopped``: it has left its block."""
        return self.detach(ticket_id, wall=wall)

    def dequeue(self, ticket_ids: Collection[str]) -> Self:
        """Remove these tickets from the queue, granting nothing."""
        queue = tuple(ticket for ticket in self.queue if ticket.id not in ticket_ids)
        return self if len(queue) == len(self.queue) else replace(self, queue=queue)

    def withdraw(self, ticket_id: str, *, wall: float) -> Self:
        """Remove the waiter with this ticket, if there is one."""
        rest = self.dequeue((ticket_id,))
        return rest if rest is self else rest.promote(wall)

    def drop(self, ticket_id: str, *, wall: float) -> Self:
        """Call `end` or `withdraw`, whichever applies."""
        rest = self.end(ticket_id, wall=wall)
        return rest if rest is not self else self.withdraw(ticket_id, wall=wall)

    def evict(self, ended: Collection[str], *, wall: float) -> Self:
        """Remove the holders, waiters and eviction notices of the ``ended`` sessions.

        A holder whose owner has set ``outlives`` stays, as an orphan. Unlike an operator's eviction
        (eviction.py), this adds no notices.
        """
        if self.sessions().isdisjoint(ended):
            return self
        rest = replace(self, evicted=tuple(n for n in self.evicted if n.session not in ended))
        freed = set()
        for holder in self.owners():
            if holder.ticket.session not in ended:
                continue
            if becomes_orphan(holder):
                rest = rest.without_owner(holder, Left.ORPHANED, wall)
            else:
                freed.add(holder.ticket.id)
        return rest.without(
            lambda ticket: ticket.id in freed,
            lambda ticket: ticket.session in ended or ticket.parent in freed,
        ).promote(wall)

    def remove(self, ticket_ids: Collection[str], *, wall: float) -> Self:
        """Remove these holders, waiters or orphans with their nested jobs, to evict or discard."""

        def is_removed(ticket: Ticket) -> bool:
            return ticket.id in ticket_ids or ticket.parent in ticket_ids

        held = (holder.ticket for _, holder in self.holders())
        if not any(map(is_removed, (*held, *self.queue))):
            return self
        return self.without(is_removed, is_removed).promote(wall)

    def _check_parent(self, ticket: Ticket) -> Verdict | None:
        """Return a refusal unless the nested job's session owns a parent of the expected type."""
        running = self.owned(ticket.parent)
        if running is None or running.ticket.session != ticket.session:
            return Verdict.NOT_OWNER
        return Verdict.WRONG_JOB if running.ticket.kind is not ticket.kind else None

    def _new_nested(self, parent: str) -> list[str]:
        """Return the ticket ids of the nested jobs of ``parent`` that the pending commit grants."""
        return [h.ticket.id for h in self.owners() if h.ticket.parent == parent and not h.token]
