"""An async job without an owner: how it is stored, and whether it is a manual hold.

A job loses its owner when the owner detaches it, or when the owner's session ends. It keeps its
slot, its mask and its token until it is adopted or discarded.

A *manual hold* is a maintenance job that was detached on purpose, and waits for an operator.

Optional parts also leave jobs without an owner, to continue them later. Such a job has an
*operation* in its extension data, which optional_formats/ encodes. It holds its slot and blocks
other jobs like any other async job. This module has all that an operation changes for the lock: the
job outlives its owners, has a ticket that lasts, is not a manual hold, and may need the replicas
for an adoption.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from distjob.rules.jobs import AsyncJob, OnOwnerLoss
from distjob.rules.labels import decode_labels
from distjob.rules.optional_formats.operations import (
    note_loss_of_owner,
    operation_of,
    reservation_of,
)
from distjob.rules.optional_formats.work_labels import EXCLUSIVE
from distjob.rules.ticket import AsyncHolder, Holder, Left


def lose_owner(job: AsyncHolder, left: Left, wall: float) -> AsyncHolder:
    """Return ``job`` as it is stored when its owner has detached it or has died."""
    job = msgspec.structs.replace(job, owner_gone=left)
    if (more := note_loss_of_owner(job, wall)) is None:
        return job
    # The job has an operation, which must be continued. So it outlives all of its later owners.
    ticket = msgspec.structs.replace(job.ticket, on_owner_loss=OnOwnerLoss.ORPHAN)
    return msgspec.structs.replace(job, ticket=ticket, more=more, outlives=True)


def replicates_each_adoption(job: AsyncHolder) -> bool:
    """Return whether each new owner of ``job`` must wait for the store's replicas.

    This is true if the adoption stores the number of a step. If a fail-over lost that number, an
    earlier step could follow a later one.
    """
    return reservation_of(job.more) is not None


def lasting_ticket(job: Holder) -> str | None:
    """Return the ticket of the job's operation, if it has one. It stays the same for all owners."""
    operation = operation_of(job.more)
    return operation.ticket if operation else None


def tickets_of(job: Holder) -> tuple[str, ...]:
    """Return the ticket ids that select ``job``: its last owner's, and its `lasting_ticket`.

    The ticket of an earlier owner is not among them. Callers pass an owner's ticket so that their
    call fails if the job has had another owner since they looked at it.
    """
    lasting = lasting_ticket(job)
    return (job.ticket.id, lasting) if lasting else (job.ticket.id,)


def is_hold(
    kind: AsyncJob | None, left: Left | None, labels: Mapping[str, str], *, has_operation: bool
) -> bool:
    """Return whether a job with these fields of `JobStatus` is a manual hold."""
    if kind is not AsyncJob.MAINTENANCE or left is not Left.DETACHED:
        return False
    # Optional parts detach maintenance jobs too: for an operation, or after a failed libvirt block.
    return not has_operation and EXCLUSIVE not in labels


def is_manual_hold(job: Holder) -> bool:
    """Apply `is_hold` to a stored job."""
    if not isinstance(job, AsyncHolder):
        return False
    labels, has_operation = decode_labels(job.ticket.more), operation_of(job.more) is not None
    return is_hold(job.ticket.kind, job.owner_gone, labels, has_operation=has_operation)


class _Extension(msgspec.Struct):
    was_hold: bool = False
    """The present owner has adopted a manual hold."""


def was_manual_hold(job: AsyncHolder) -> bool:
    """Return whether ``job`` was a manual hold when it was last adopted."""
    try:
        return bool(job.more) and msgspec.json.decode(job.more, type=_Extension).was_hold
    except (msgspec.DecodeError, UnicodeDecodeError):
        return False  # Data of another shape belongs to a newer release.
