"""`JobRecord`: the jobs of one VM, and the rules that decide which request can start.

A VM has three slots (sync, agent, async), each empty or holding one job. A ticket requests a sync
or async job (``ticket.job``), an agent job (``ticket.agent``), or a sync and an agent job together.
The queue, and the changes that all records share, are in queue.py.

When a session ends, `Record.evict` removes its jobs and grants the next waiters. Only an async job
can stay without an owner: it is detached, or orphaned if its owner has asked for that. It then
keeps its slot and its mask until it is adopted or discarded. Adoption, and the changes that only an
owner may make, are in async_job.py.

Source: libvirt 9.0.0 ``virDomainObjBeginJobInternal``, ``virDomainNestedJobAllowed``,
``virDomainObjCanSetJob``, ``virDomainObjEndJob``; differences are in docs/reference/semantics.md.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import filterfalse
from typing import Self

from msgspec.structs import asdict, replace

from distjob.rules.jobs import Job, Slot
from distjob.rules.ownerless import (
    is_manual_hold,
    lose_owner,
    replicates_each_adoption,
    was_manual_hold,
)
from distjob.rules.queue import Record, TicketFilter
from distjob.rules.ticket import AsyncHolder, Holder, Left, Ticket


class JobRecord(
    Record,
    frozen=True,
    gc=False,
    omit_defaults=True,
    rename={"async_": "async"},
    forbid_unknown_fields=True,
):
    """The holders and waiters of one VM."""

    sync: Holder | None = None
    agent: Holder | None = None
    async_: AsyncHolder | None = None

    # -- queries -------------------------------------------------------------------------------

    @property
    def idle(self) -> bool:
        return not (self.sync or self.agent or self.async_ or self.queue or self.evicted)

    @property
    def paused(self) -> bool:
        """Whether grants are suspended. True only in `_PausedRecord`."""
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
        return self.async_ and self.owned(ticket_id)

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

    def due(self) -> Sequence[Ticket]:
        # The result is not stored, so the time of the grants does not matter.
        promoted = self.promote(0.0)
        return () if promoted is self else [h.ticket for h in promoted.owners() if not h.token]

    def to_replicate(self, new: Self) -> AsyncHolder | None:
        """Return the async job if it starts to outlive its owner, is detached, or allows less."""
        before, after = self.async_, new.async_
        if before is None or after is None:
            return None
        if before.ticket.id != after.ticket.id:  # another owner, or another job
            return after if replicates_each_adoption(after) else None
        is_needed = (
            (after.outlives and not before.outlives)
            or (after.owner_gone is Left.DETACHED and not before.owner_gone)
            or (after.owner_gone and not after.outlives and not before.owner_gone)
            or not set(before.mask) <= set(after.mask)
        )
        return after if is_needed else None

    def has_holder(self, holder: AsyncHolder) -> bool:
        # Adoption replaces the ticket and the token, but keeps the start time.
        return self.async_ is not None and self.async_.since == holder.since

    def holders_to_wake(self, new: Self) -> list[str]:
        """Return the owner of a job that is asked to abort."""
        before, after = self.async_, new.async_
        if before and after and after.abort and not before.abort and not after.owner_gone:
            return [after.ticket.session]
        return []

    # -- changes -------------------------------------------------------------------------------

    def promote(self, wall: float) -> Self:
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
                record = record.grant(ticket, wall)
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
            with_async = record.grant(async_request, wall)
            if not any(with_async.masked(older) for older in rest[: rest.index(async_request)]):
                record = with_async
                rest.remove(async_request)
        return replace(record, queue=tuple(rest))

    def without_owner(self, holder: AsyncHolder, left: Left, wall: float) -> Self:
        return replace(self, async_=lose_owner(holder, left, wall))

    def abandon(self, ticket_id: str, *, wall: float, stopped: bool = False) -> Self | None:
        """Detach the job, but orphan it if it would otherwise become a manual hold.

        An adopted hold is a hold again if it was not ``stopped``, as after a cancelled adoption.
        """
        new = self.detach(ticket_id, wall=wall)
        if new is None or new is self or (job := new.async_) is None:
            return new
        if is_manual_hold(job) and (stopped or not was_manual_hold(job)):
            return replace(new, async_=replace(job, owner_gone=Left.ORPHANED))
        return new

    def grant(self, ticket: Ticket, wall: float) -> Self:
        sync, agent, async_ = self.sync, self.agent, self.async_
        if ticket.job is Job.ASYNC:
            async_ = AsyncHolder(ticket, wall, mask=ticket.lets_in)
        elif ticket.job is not None:
            sync = Holder(ticket, wall)
        if ticket.agent is not None:
            agent = Holder(ticket, wall)
        return replace(self, sync=sync, agent=agent, async_=async_)

    def without(self, free: TicketFilter, drop: TicketFilter) -> Self:
        sync, agent, async_ = self.sync, self.agent, self.async_
        return replace(
            self,
            sync=None if sync is None or free(sync.ticket) else sync,
            agent=None if agent is None or free(agent.ticket) else agent,
            async_=None if async_ is None or free(async_.ticket) else async_,
            queue=tuple(filterfalse(drop, self.queue)),
        )

    def with_async_holder(self, old: AsyncHolder, new: AsyncHolder) -> Self:  # noqa: ARG002
        return replace(self, async_=new)

    def at(self, version: int) -> Self:
        return replace(
            self,
            sync=self.sync and self.sync.minted(version),
            agent=self.agent and self.agent.minted(version),
            async_=self.async_ and self.async_.minted(version),
        )

    def with_pause(self, *, paused: bool) -> JobRecord:
        return (_PausedRecord if paused else JobRecord)(**asdict(self))


class _PausedRecord(JobRecord, frozen=True, gc=False):
    """A record on which every rule works as usual, except that no job is granted."""

    @property
    def paused(self) -> bool:
        return True

    def admits(self, ticket: Ticket) -> bool:  # noqa: ARG002
        return False
