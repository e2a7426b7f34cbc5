"""The rules for an async job: what its owner may change, and how it gets a new owner.

These are pure functions on a `JobRecord`. `amend` takes the id of the owner's ticket,
and returns None if the job has ended, was orphaned or has another owner. A function
that changes nothing returns the record that it was given. ``wall`` is the wall-clock time.

Source: libvirt 9.0.0 ``virDomainObjSetAsyncJobMask``, ``qemuDomainObjSetJobPhase``,
``qemuDomainObjReleaseAsyncJob``, ``qemuDomainObjStartJobPhase``. Orphans correspond to the jobs
that libvirt's daemon recovers from its status file after a restart.
"""

from __future__ import annotations

from typing import Any

import msgspec

from distjob.rules.interruption import CLOSED, carried_over, seems_dead, with_cause
from distjob.rules.jobs import Job, Mask
from distjob.rules.labels import copy_labels
from distjob.rules.optional_formats.twin_labels import keep_twin
from distjob.rules.optional_formats.work_labels import amend_phase
from distjob.rules.ownerless import is_manual_hold, tickets_of, was_manual_hold
from distjob.rules.queue import Record
from distjob.rules.record import JobRecord
from distjob.rules.ticket import AbortRequest, AsyncHolder, Progress, Ticket, Verdict, with_fields

MAX_EARLIER_TICKETS = 64
"""A job remembers this many tickets of its earlier owners: the first, and the most recent ones."""


def amend(
    record: JobRecord,
    ticket_id: str,
    *,
    wall: float,
    mask: Mask | None = None,
    phase: str | None = None,
    progress: Progress | None = None,
    more: msgspec.Raw | None = None,
    call: str | None = None,
) -> JobRecord | None:
    """Set the mask, phase or progress (those not None), and grant waiters that the mask allows.

    ``more`` replaces the extension data of the owner's ticket, which contains the labels.
    ``call``, the name of a libvirt call, becomes the phase unless an owner has set one. No grant
    depends on the labels, the phase or the progress.
    """
    running = record.owned(ticket_id)
    if running is None:
        return None
    more = None if more is None else keep_twin(running.ticket.more, more)
    more, phase = amend_phase(running, more, phase, call)
    ticket = None if more is None else msgspec.structs.replace(running.ticket, more=more)
    values = {"mask": mask, "phase": phase, "progress": progress, "ticket": ticket}
    new: dict[str, Any] = {name: value for name, value in values.items() if value is not None}
    if all(getattr(running, name) == value for name, value in new.items()):
        return record
    if progress is not None and progress != running.progress:
        new["more"] = with_progress_time(running.more, progress, wall)
    return _replace_async(record, running, **new).promote(wall)


def confirm(record: JobRecord, ticket_id: str) -> JobRecord:
    """Make the job outlive its owner, if it was requested with ``on_owner_loss="orphan"``.

    The owner calls this once it knows of the grant. The client that grants a waiter cannot do it:
    the waiter may be dead, and would leave an orphan of a job that never began.
    """
    running = record.owned(ticket_id)
    # `stays`: the ticket asks for this policy. `outlives`: the policy is already in force.
    if running is None or running.outlives or not running.ticket.stays:
        return record
    return _replace_async(record, running, outlives=True)


def note_cause(record: Record, ticket_id: str, cause: str | None, *, wall: float) -> Record:
    """Store why the owner is about to give up its async job; see `with_cause`."""
    if not isinstance(record, JobRecord) or (running := record.owned(ticket_id)) is None:
        return record
    return record.with_async_holder(running, with_cause(running, cause, wall))


def note_close(record: Record, session: str, *, wall: float) -> Record:
    """Store that the async job, if it is an orphan of ``session``, was left by a closed client."""
    job = record.async_ if isinstance(record, JobRecord) else None
    if job is None or job.ticket.session != session or not seems_dead(job, job.owner_gone):
        return record
    return record.with_async_holder(job, with_cause(job, CLOSED, wall))


def find_async_job(record: JobRecord, ticket_id: str) -> AsyncHolder | None:
    """Return the async job if this ticket id selects it (see `tickets_of`); "" matches any job."""
    running = record.async_
    return running if running and ticket_id in ("", *tickets_of(running)) else None


def find_to_abort(record: JobRecord, ticket_id: str) -> AsyncHolder | None:
    """Like `find_async_job`, but also accept the ticket id of an earlier owner of the job."""
    if record.async_ and ticket_id in _earlier_tickets(record.async_.more):
        return record.async_
    return find_async_job(record, ticket_id)


def request_abort(record: JobRecord, abort: AbortRequest) -> tuple[Verdict, JobRecord]:
    """Record a request that the current or next owner stop the async job.

    The request takes no slot, but the mask must allow abort jobs. An earlier request is kept. The
    verdict is GRANTED, BUSY if the mask forbids it, or WRONG_JOB if no async job runs.
    """
    running = record.async_
    if running is None:
        return Verdict.WRONG_JOB, record
    if running.abort:
        return Verdict.GRANTED, record
    if Job.ABORT not in running.mask:
        return Verdict.BUSY, record
    return Verdict.GRANTED, _replace_async(record, running, abort=abort)


def adopt(record: JobRecord, ticket: Ticket, last: str = "") -> tuple[Verdict, JobRecord]:
    """Make ``ticket`` the owner of an async job that has none.

    The job keeps its phase, progress, labels, mask and abort request. If ``last`` is not empty, it
    must be one of `tickets_of` the job. The record is unchanged after a refusal, and if
    ``ticket`` already owns the job.
    """
    if record.owned(ticket.id):
        return Verdict.GRANTED, record
    running = find_async_job(record, last)
    if running is None or running.ticket.kind is not ticket.kind:
        return Verdict.WRONG_JOB, record
    if not running.owner_gone:
        return Verdict.NOT_OWNER, record
    if record.paused:  # the store refuses grants for now, and an adoption is a grant
        return Verdict.BUSY, record
    # The new owner can ask that the job outlive it, but cannot withdraw an earlier owner's request.
    policy = ticket.on_owner_loss if ticket.stays else running.ticket.on_owner_loss
    more = copy_labels(running.ticket.more, ticket.more)
    new_owner = msgspec.structs.replace(ticket, on_owner_loss=policy, more=more)
    earlier = [*_earlier_tickets(running.more), running.ticket.id]
    del earlier[1 : 1 - MAX_EARLIER_TICKETS]
    more = with_fields(carried_over(running, ticket.id), tickets=earlier)
    if is_manual_hold(running) != was_manual_hold(running):
        more = with_fields(more, was_hold=is_manual_hold(running))
    # Token 0 marks a new grant: the version of the commit becomes its fencing token.
    adopted = _replace_async(record, running, ticket=new_owner, token=0, owner_gone=None, more=more)
    return Verdict.GRANTED, confirm(adopted, new_owner.id)


def _replace_async(record: JobRecord, running: AsyncHolder, **changes: Any) -> JobRecord:
    return record.with_async_holder(running, msgspec.structs.replace(running, **changes))


class _Adopted(msgspec.Struct):
    """The ticket ids of an async job's earlier owners. A stored list can be incomplete."""

    tickets: tuple[str, ...] = ()


def was_adopted(more: msgspec.Raw, accepted_as: str | None) -> bool:
    """Return whether the job with the extension data ``more`` has had an earlier owner.

    A stored list can contain ``accepted_as``, the ticket of ``accept``, which was no owner's.
    """
    return any(ticket != accepted_as for ticket in _earlier_tickets(more))


def _earlier_tickets(more: msgspec.Raw) -> tuple[str, ...]:
    try:
        return msgspec.json.decode(more, type=_Adopted).tickets if more else ()
    except (msgspec.DecodeError, UnicodeDecodeError):
        return ()


class _Extension(msgspec.Struct):
    """The time of the last change of an async job's progress, and `Progress.done` at that time."""

    progress: tuple[float, float]


def with_progress_time(more: msgspec.Raw, progress: Progress, wall: float) -> msgspec.Raw:
    """Return the extension data ``more`` with ``wall`` as the time of ``progress``."""
    return with_fields(more, progress=(wall, progress.done))


def progress_time(holder: AsyncHolder) -> float | None:
    """Return the wall-clock time of the last change of the progress, or None if it is unknown."""
    if holder.progress is None or not holder.more:
        return None
    try:
        wall, done = msgspec.json.decode(holder.more, type=_Extension).progress
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None
    # A stored time can belong to an earlier value of the progress.
    return wall if holder.progress.done == done else None
