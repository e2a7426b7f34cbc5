"""The state of one VM as an immutable record, and the pure functions that change it.

A VM has three slots (sync, agent, async), each empty or holding one job, and a queue of waiting
tickets, oldest first. Each function takes a record and returns the next one. A function that frees
a slot also grants the oldest waiters that can then start. A stored record therefore has no waiter
that could run, except while the store pauses grants (pause.py), or if the waiter is only in the
log of queue changes that the next commit will apply (tail.py).

A sync job is short, and an agent job uses the VM's guest agent. An async job is long-running: its
*mask* lists the sync jobs that it allows, and a *step* is a nested job that its owner begins.

A *ticket* is one request: for a sync or async job (``ticket.job``), an agent job
(``ticket.agent``), or a sync and an agent job together. It belongs to a client's *session* with the
store, which expires unless it is renewed.

A job's fencing *token* is the record version of the commit that granted it. The *pending commit*
will store the record being computed; the jobs that it grants have token 0 until then.

An async job can lose its owner: it is detached, or orphaned when the owner's session ends. It then
keeps its slot and its mask until it is adopted or discarded. The changes that only an owner may
make are in async_job.py.

Source: libvirt 9.0.0 ``virDomainObjBeginJobInternal``, ``virDomainNestedJobAllowed``,
``virDomainObjCanSetJob``, ``virDomainObjEndJob``; differences are in docs/reference/semantics.md.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from itertools import filterfalse
from typing import ClassVar

import msgspec

from distjob.rules.jobs import Job, Slot
from distjob.rules.ticket import NO_EXTENSION, AsyncHolder, Eviction, Holder, Left, Ticket, Verdict

MAX_QUEUE_LENGTH = 10_000
"""The hard limit of waiters per VM, because each begin and end reads the whole record."""

_TicketFilter = Callable[[Ticket], bool]


class JobRecord(
    msgspec.Struct,
    frozen=True,
    gc=False,
    omit_defaults=True,
    rename={"async_": "async"},
    forbid_unknown_fields=True,
):
    """The holders and waiters of one VM. An idle VM has an empty record, which is not stored.

    The methods that take ``wall`` (the wall-clock time) use it as ``since`` of the jobs they grant.
    """

    is_resource: ClassVar[bool] = False
    """True only in the subclass `resource.ResourceRecord`."""

    sync: Holder | None = None
    agent: Holder | None = None
    async_: AsyncHolder | None = None
    queue: tuple[Ticket, ...] = ()
    evicted: tuple[Eviction, ...] = ()
    """Notices that tell waiters that an operator removed them from the queue; see eviction.py."""
    more: msgspec.Raw = NO_EXTENSION
    """Extension data of newer versions, as JSON. It is preserved while the VM has a record."""

    # -- queries -------------------------------------------------------------------------------

    @property
    def idle(self) -> bool:
        return not (self.sync or self.agent or self.async_ or self.queue or self.evicted)

    @property
    def paused(self) -> bool:
        """Whether grants are suspended. True only in subclasses; see pause.py."""
        return False

    def holders(self) -> Iterator[tuple[Slot, Holder]]:
        """Yield each occupied slot with its holder. A sync job with an agent job occupies two."""
        if self.sync:
            yield Slot.SYNC, self.sync
        if self.agent:
            yield Slot.AGENT, self.agent
        if self.async_:
            yield Slot.ASYNC, self.async_

    def owners(self) -> list[Holder]:
        """Return the holder of each occupied slot, except for an async job without an owner."""
        owners = [self.sync] if self.sync else []
        if self.agent:
            owners.append(self.agent)
        if self.async_ and not self.async_.owner_gone:
            owners.append(self.async_)
        return owners

    def holder_of(self, ticket_id: str) -> Holder | None:
        """Return the holder with this ticket (of the sync slot, if it holds two), or None."""
        for holder in (self.sync, self.agent):
            if holder is not None and holder.ticket.id == ticket_id:
                return holder
        return self.owned(ticket_id)

    def owned(self, ticket_id: str) -> AsyncHolder | None:
        """Return the async job if this ticket owns it, else None."""
        running = self.async_
        if running is None or running.owner_gone or running.ticket.id != ticket_id:
            return None
        return running

    def lasting(self, ticket_id: str) -> AsyncHolder | None:
        """Return the async job if its current or last owner has this ticket, else None."""
        return self.async_ if self.async_ and self.async_.ticket.id == ticket_id else None

    def waits(self, ticket_id: str) -> bool:
        """Return whether this ticket is in the queue."""
        return bool(self.queue) and ticket_id in [ticket.id for ticket in self.queue]

    def sessions(self) -> frozenset[str]:
        """Return the sessions that hold a job, wait, or have an eviction notice."""
        held = {holder.ticket.session for holder in self.owners()}
        notices = (notice.session for notice in self.evicted)
        return frozenset(held.union(notices, (ticket.session for ticket in self.queue)))

    def has_session(self, session: str) -> bool:
        """Return whether this session holds a job, waits, or has an eviction notice."""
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

    def is_newly_granted_step(self, ticket: Ticket, parent: str) -> bool:
        """Return whether ``ticket`` is a step of ``parent`` that the pending commit grants."""
        if ticket.parent != parent or self.sync is None:
            return False
        return self.sync.ticket is ticket and not self.sync.token

    def masked(self, ticket: Ticket) -> bool:
        """Return whether the mask of the running async job blocks this ticket."""
        if self.async_ is None or ticket.job is None or ticket.nested:
            return False
        return ticket.job not in self.async_.mask

    def admits(self, ticket: Ticket) -> bool:
        """Return whether this ticket can start now. An async job also needs a free sync slot."""
        if ticket.job is not None and (self.sync is not None or self.masked(ticket)):
            return False
        return ticket.agent is None or self.agent is None

    def blockers(self, ticket: Ticket) -> tuple[tuple[Slot, Holder], ...]:
        """Return the holders to report as blocking this ticket: at most two.

        The first is the async job if its mask blocks the ticket, else the sync job (libvirt:
        ``blocker``). The second is the agent job.
        """
        blockers: list[tuple[Slot, Holder]] = []
        if ticket.job is not None:
            if self.async_ is not None and self.masked(ticket):
                blockers.append((Slot.ASYNC, self.async_))
            elif self.sync is not None:
                blockers.append((Slot.SYNC, self.sync))
        if ticket.agent is not None and self.agent is not None:
            blockers.append((Slot.AGENT, self.agent))
        return tuple(blockers)

    def count(self) -> int:
        """Return the number of holders and waiters. A ticket that holds two slots counts once."""
        return len({holder.ticket.id for _, holder in self.holders()}) + len(self.queue)

    # -- changes -------------------------------------------------------------------------------

    def request(
        self, ticket: Ticket, *, wall: float, max_queued: int = 0, wait: bool = True
    ) -> tuple[Verdict, JobRecord]:
        """Grant, queue or refuse a request, and return the verdict with the new record.

        The record is unchanged after a refusal, and if it already contains the ticket.
        ``max_queued`` limits holders plus waiters (0: no limit); async and destroy jobs are exempt.
        """
        if self.holder_of(ticket.id):
            return Verdict.GRANTED, self
        if self.waits(ticket.id):
            return Verdict.WAITING, self
        if ticket.nested and (refusal := self._check_step(ticket)):
            return refusal, self
        if 0 < max_queued <= self.count() and not ticket.exempt:
            return Verdict.FULL, self
        if self.admits(ticket):
            return Verdict.GRANTED, self._grant(ticket, wall)
        if not wait:
            return Verdict.BUSY, self
        if len(self.queue) >= MAX_QUEUE_LENGTH:
            return Verdict.FULL, self
        return Verdict.WAITING, msgspec.structs.replace(self, queue=(*self.queue, ticket))

    def dequeue(self, ticket_ids: Collection[str]) -> JobRecord:
        """Remove these tickets from the queue, granting nothing. Return self if none waits."""
        queue = tuple(ticket for ticket in self.queue if ticket.id not in ticket_ids)
        if len(queue) == len(self.queue):
            return self
        return msgspec.structs.replace(self, queue=queue)

    def overflow(self, count: int) -> list[Ticket]:
        """Return the ``count`` waiters to drop from a record that is too large for its store.

        The newest come first. Steps and destroy jobs come after all others.
        """
        urgent = (Job.DESTROY, Job.ASYNC_NESTED)
        newest_first = self.queue[::-1]
        return sorted(newest_first, key=lambda ticket: ticket.job in urgent)[:count]

    def end(self, ticket_id: str, *, wall: float) -> JobRecord:
        """End the job of this ticket and grant the next waiters. Return self if it holds none.

        Ending an async job also removes its steps that wait or that the pending commit grants. A
        step that is already running keeps the sync slot until it ends.
        """
        if not self.holder_of(ticket_id):
            return self
        return self.without(
            lambda ticket: ticket.id == ticket_id or self.is_newly_granted_step(ticket, ticket_id),
            lambda ticket: ticket.parent == ticket_id,
        ).promote(wall)

    def withdraw(self, ticket_id: str, *, wall: float) -> JobRecord:
        """Remove a waiter and grant those that can then start. Return self if it is absent."""
        rest = self.dequeue((ticket_id,))
        return rest if rest is self else rest.promote(wall)

    def drop(self, ticket_id: str, *, wall: float) -> JobRecord:
        """Call `end` or `withdraw`, whichever applies. Return self if neither does."""
        held = self.end(ticket_id, wall=wall)
        return held if held is not self else self.withdraw(ticket_id, wall=wall)

    def evict(self, ended: Collection[str], *, wall: float) -> JobRecord:
        """Remove the jobs, waiters and eviction notices of ``ended`` sessions; self if none.

        An async job whose owner has set ``outlives`` stays, as an orphan. Unlike an operator's
        eviction (eviction.py), this adds no notices.
        """
        if self.sessions().isdisjoint(ended):
            return self
        notices = tuple(notice for notice in self.evicted if notice.session not in ended)
        rest = msgspec.structs.replace(self, evicted=notices)
        running = self.async_
        if (
            running
            and not running.owner_gone
            and running.ticket.session in ended
            and running.outlives
        ):
            orphan = msgspec.structs.replace(running, owner_gone=Left.ORPHANED)
            rest = msgspec.structs.replace(rest, async_=orphan)
        freed = {holder.ticket.id for holder in rest.owners() if holder.ticket.session in ended}
        return rest.without(
            lambda ticket: ticket.id in freed,
            lambda ticket: ticket.session in ended or ticket.parent in freed,
        ).promote(wall)

    def remove(self, ticket_ids: Collection[str], *, wall: float) -> JobRecord:
        """Remove these tickets and their steps by force, whether they hold, wait or are orphans.

        Return self if the record contains none of them.
        """

        def is_removed(ticket: Ticket) -> bool:
            return ticket.id in ticket_ids or ticket.parent in ticket_ids

        held = (holder.ticket for _, holder in self.holders())
        if not any(map(is_removed, (*held, *self.queue))):
            return self
        return self.without(is_removed, is_removed).promote(wall)

    def at(self, version: int) -> JobRecord:
        """Return this record as committed at ``version``, which new grants get as their token."""

        return JobRecord(
            self.sync and self.sync.minted(version),
            self.agent and self.agent.minted(version),
            self.async_ and self.async_.minted(version),
            self.queue,
            self.evicted,
            self.more,
        )

    def promote(self, wall: float) -> JobRecord:
        """Grant every waiter that can start, oldest first.

        One pass is enough, because a grant frees nothing.

        An async request normally needs a free sync slot. But if this pass has just given that slot
        to a job that the request's mask (``lets_in``) allows, both start: the result is the same as
        if the async job had started first (trace 2113 in tests/vectors/libvirt-9.0.0-traces.json).
        This applies only to the oldest async request, and not if its mask blocks an older waiter.
        """
        if not self.queue:
            return self
        record, rest = self, []
        for ticket in self.queue:
            # Most of a long queue waits for the sync slot; the first test saves a call for those.
            if (record.sync is None or ticket.job is None) and record.admits(ticket):
                record = record._grant(ticket, wall)
            else:
                rest.append(ticket)
        if len(rest) == len(self.queue):
            return record
        granted = record.sync if record.sync is not self.sync else None
        async_type = Job.ASYNC  # looked up once, because enum attribute access is slow
        async_request = next((ticket for ticket in rest if ticket.job is async_type), None)
        if (
            granted
            and async_request
            and not record.async_
            and granted.ticket.job in async_request.lets_in
        ):
            with_async = record._grant(async_request, wall)
            if not any(with_async.masked(older) for older in rest[: rest.index(async_request)]):
                record = with_async
                rest.remove(async_request)
        return msgspec.structs.replace(record, queue=tuple(rest))

    def without(self, free: _TicketFilter, drop: _TicketFilter) -> JobRecord:
        """Free the slots whose ticket matches ``free``; remove the waiters matching ``drop``."""

        sync, agent, async_ = self.sync, self.agent, self.async_
        return type(self)(  # a paused record stays paused
            None if sync is None or free(sync.ticket) else sync,
            None if agent is None or free(agent.ticket) else agent,
            None if async_ is None or free(async_.ticket) else async_,
            tuple(filterfalse(drop, self.queue)),
            self.evicted,
            self.more,
        )

    def with_lasting(self, old: AsyncHolder, new: AsyncHolder) -> JobRecord:  # noqa: ARG002
        """Return this record with ``new`` in place of its async job ``old``."""
        return msgspec.structs.replace(self, async_=new)

    # -- helpers -------------------------------------------------------------------------------

    def _check_step(self, ticket: Ticket) -> Verdict | None:
        """Return a refusal unless the step's session owns its parent, of type ``ticket.kind``."""
        running = self.owned(ticket.parent)
        if running is None or running.ticket.session != ticket.session:
            return Verdict.NOT_OWNER
        return Verdict.WRONG_JOB if running.ticket.kind is not ticket.kind else None

    def _grant(self, ticket: Ticket, wall: float) -> JobRecord:
        """Put the ticket into its slots, without checking that they are free."""
        sync, agent, async_ = self.sync, self.agent, self.async_
        if ticket.job is Job.ASYNC:
            async_ = AsyncHolder(ticket, wall, mask=ticket.lets_in)
        elif ticket.job is not None:
            sync = Holder(ticket, wall)
        if ticket.agent is not None:
            agent = Holder(ticket, wall)
        return JobRecord(sync, agent, async_, self.queue, self.evicted, self.more)
