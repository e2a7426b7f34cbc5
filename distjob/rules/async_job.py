"""The rules of an async job's life: what its owner may change, and how it passes to another.

Pure functions on a record, as record.py's; those that need the owner take its ticket's id, and
return None if that ticket does not own the async job (any more): it ended, was left or was removed.

Source: libvirt 9.0.0 ``virDomainObjSetAsyncJobMask``, ``qemuDomainObjSetJobPhase``,
``qemuDomainObjReleaseAsyncJob``, ``qemuDomainObjStartJobPhase``; orphans are what its daemon
recovers from the status file after a restart.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

import msgspec

from distjob.rules.eviction import eviction_of, heard
from distjob.rules.jobs import Job, Mask
from distjob.rules.record import JobRecord
from distjob.rules.ticket import AbortRequest, AsyncHolder, Left, Progress, Ticket, Verdict


def amend(
    record: JobRecord,
    ticket_id: str,
    *,
    wall: float,
    mask: Mask | None = None,
    phase: str | None = None,
    progress: Progress | None = None,
) -> JobRecord | None:
    """The owner sets what is given; waiters that a new mask lets in start at once.

    The same record if nothing changes.
    """
    running = record.owned(ticket_id)
    if running is None:
        return None
    given = {"mask": mask, "phase": phase, "progress": progress}
    new = {name: value for name, value in given.items() if value is not None}
    if all(getattr(running, name) == value for name, value in new.items()):
        return record
    return _with(record, running, **new).promote(wall)


def confirm(record: JobRecord, ticket_id: str) -> JobRecord:
    """The owner knows that it has the job: from now on it outlives its owner, if begun so.

    Whoever lets a waiter in does not know whether that lives, and would leave an orphan of a job
    that never began. The same record if there is nothing to confirm.
    """
    running = record.owned(ticket_id)
    if running is None or running.outlives or not running.ticket.stays:
        return record
    return _with(record, running, outlives=True)


def named(record: JobRecord, ticket_id: str) -> AsyncHolder | None:
    """The async job that somebody means by its ticket: its owner's, or the last owner's.

    An empty one stands for whichever runs.
    """
    running = record.async_
    return running if running and ticket_id in ("", running.ticket.id) else None


def same_job(running: AsyncHolder | None, other: AsyncHolder) -> bool:
    """Whether it is the one that ``other`` was, though it may have passed to another owner."""
    return running is not None and running.since == other.since


def request_abort(record: JobRecord, abort: AbortRequest) -> tuple[Verdict, JobRecord]:
    """Ask the owner to stop, or the next one if it has none. It takes no slot: the mask decides.

    The first request stands. BUSY: the mask lets no abort in; WRONG_JOB: no async job runs.
    """
    running = record.async_
    if running is None:
        return Verdict.WRONG_JOB, record
    if running.abort:
        return Verdict.GRANTED, record
    if Job.ABORT not in running.mask:
        return Verdict.BUSY, record
    return Verdict.GRANTED, _with(record, running, abort=abort)


def detach(record: JobRecord, ticket_id: str, *, wall: float) -> JobRecord | None:
    """The owner gives the job up without ending it; its steps that still wait are dropped.

    So is one that this same commit let in. A step that is under way keeps the sync slot until its
    own end, as at the job's end. The same record if this owner has done it already.
    """
    running = record.async_
    if running is None or running.ticket.id != ticket_id or running.owner_gone is Left.ORPHANED:
        return None
    if running.owner_gone:
        return record
    detached = _with(record, running, owner_gone=Left.DETACHED)
    return detached.without(
        lambda ticket: record.just_let_in(ticket, ticket_id),
        lambda ticket: ticket.parent == ticket_id,
    ).promote(wall)


def adopt(record: JobRecord, ticket: Ticket, last: str = "") -> tuple[Verdict, JobRecord]:
    """Become the owner of a job that was left; phase, progress, mask and what was asked of it stay.

    ``last``: the ticket by which it is meant, see `named`. A refusal returns this same record; so
    does a ticket that owns it already.
    """
    if record.owned(ticket.id):
        return Verdict.GRANTED, record
    running = named(record, last)
    if running is None or running.ticket.kind is not ticket.kind:
        return Verdict.WRONG_JOB, record
    if not running.owner_gone:
        return Verdict.NOT_OWNER, record
    if record.paused:
        return Verdict.BUSY, record
    policy = running.ticket.on_owner_loss
    heir = msgspec.structs.replace(ticket, on_owner_loss=policy)
    adopted = _with(record, running, ticket=heir, token=0, owner_gone=None)
    return Verdict.GRANTED, confirm(adopted, heir.id)


def clear(record: JobRecord, ticket_id: str, *, wall: float) -> JobRecord:
    """Take out what this ticket holds or waits for, or is told, also the orphan that it has left.

    The same record if there is nothing of it.
    """
    if eviction_of(record, ticket_id):
        return heard(record, ticket_id)
    new, left = record.drop(ticket_id, wall=wall), record.async_
    if new is record and left and left.owner_gone and left.ticket.id == ticket_id:
        return record.remove((ticket_id,), wall=wall)
    return new


def at_once(
    record: JobRecord,
    free: Callable[[JobRecord], JobRecord],
    leave: Collection[str],
    *,
    wall: float,
) -> JobRecord:
    """Free slots by several changes, and take these tickets out of the line, at one moment.

    One by one, the end of a step would let in whom its async job does, though that ends, too, and
    somebody older waits for it. The same record if nothing changes.
    """
    alone = msgspec.structs.replace(record, queue=())
    held = free(alone)
    queue = tuple(
        ticket
        for ticket in record.queue
        if ticket.id not in leave and (not ticket.nested or held.owned(ticket.parent))
    )
    if held is alone and len(queue) == len(record.queue):
        return record
    return msgspec.structs.replace(held, queue=queue).promote(wall)


def _with(record: JobRecord, running: AsyncHolder, **changes: Any) -> JobRecord:
    return msgspec.structs.replace(record, async_=msgspec.structs.replace(running, **changes))
