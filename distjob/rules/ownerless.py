"""Tell whether an async job without an owner awaits a worker, a step, an operator or anyone.

An *accepted* job waits for a worker (`distjob.worker`). Its request carries an `Acceptance`, which
moves into the holder's extension data when the job is first detached. So a job is accepted by one
commit, and stays accepted through new labels and through adoptions by earlier releases.

A *reserved* job waits for the next step of a workflow engine (`distjob.reservations`). Its
`Reservation` moves from the request into the holder in the same way.

A *manual hold* is a maintenance job that was detached on purpose, and waits for an operator.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

import msgspec

from distjob.rules.jobs import AsyncJob, OnOwnerLoss
from distjob.rules.labels import EXCLUSIVE, callers_phase, decode_labels
from distjob.rules.ticket import NO_EXTENSION, AsyncHolder, Holder, JobFields, Left

_MAINTENANCE = f"async {AsyncJob.MAINTENANCE}"
RESERVATION_PREFIX = "op-"
"""Starts the ticket of a reservation, and no other ticket."""


class Acceptance(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """The state of a job that `distjob.worker.accept` has accepted."""

    ticket: str
    """The ticket that ``accept`` returned. It stays the same when workers adopt the job."""
    attempts: int = 0
    """How often a handler was started, without the attempts that a stop or a lost lease ended."""
    interrupted: bool = False
    """Whether a stop or a lost lease has ended the last attempt."""
    error: str = ""
    """The exception that ended the last attempt, with its text. It can name hosts."""
    given_up: bool = False
    """Whether the attempts are used up, and the job is kept because its work may continue."""
    name: str = ""
    """The name that selects the handler. If it is empty, the job's type does."""
    parent: tuple[str, str] | None = None
    """The VM and the ticket of the job that has delegated this one."""
    waits_for: tuple[str, ...] = ()
    """The resources for whose permits the job waits, with or without an owner."""
    retry_at: float = 0.0
    """When a failed attempt's backoff ends, in seconds since the epoch, or 0. For display only."""
    last_error: str = ""
    """The `error` of an earlier attempt."""
    failed_parts: int = 0
    """How many of the delegated jobs that the progress counts have ended without success."""


class Reservation(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """The state of a job that `Client.reserve` has begun."""

    operation: str
    """The id that was passed to ``reserve``."""
    ticket: str
    """The ticket that ``reserve`` returned. It stays the same during all steps."""
    step: int | None = None
    """The number of the latest step that has begun; None before the first step."""
    left_at: float = 0.0
    """When the job last lost its owner, in seconds since the epoch. For display and alerts."""


class _Extension(msgspec.Struct):
    accepted: Acceptance | None = None
    named: Acceptance | None = None
    """In place of `accepted` for a job with a name, which a worker of 0.5.0 must not find."""
    reserved: Reservation | None = None
    was_hold: bool = False
    """The present owner has adopted a manual hold."""


def _decode(more: msgspec.Raw) -> _Extension:
    try:
        return msgspec.json.decode(more, type=_Extension) if more else _Extension()
    except (msgspec.DecodeError, UnicodeDecodeError):
        return _Extension()  # Data of another shape belongs to a newer release.


def with_fields(more: msgspec.Raw, **new: object) -> msgspec.Raw:
    """Return the extension data ``more`` with the fields ``new``."""
    try:
        fields = msgspec.json.decode(more, type=dict[str, msgspec.Raw]) if more else {}
    except (msgspec.DecodeError, UnicodeDecodeError):
        return more  # Data of another shape belongs to a newer release, and must be preserved.
    return msgspec.Raw(msgspec.json.encode(fields | new))


def acceptance_of(more: msgspec.Raw) -> Acceptance | None:
    """Return the acceptance in the extension data of a holder or a ticket, if it has one."""
    extension = _decode(more)
    if extension.reserved:  # its `named` is only for earlier releases; see `leave_reservation`
        return None
    return extension.named or extension.accepted


def reservation_of(more: msgspec.Raw) -> Reservation | None:
    """Return the reservation in the extension data of a holder or a ticket, if it has one."""
    return _decode(more).reserved


def find_reservation(job: Holder | None, ticket: str = "") -> Reservation | None:
    """Return the reservation that ``job`` has or requests, if it has this ticket ("" means any)."""
    reservation = job and (reservation_of(job.more) or reservation_of(job.ticket.more))
    return reservation if reservation and ticket in ("", reservation.ticket) else None


def is_late(step: int, reservation: Reservation) -> bool:
    """Return whether a step with a higher number than ``step`` has begun."""
    return reservation.step is not None and reservation.step > step


def leave_reservation(job: AsyncHolder, wall: float) -> AsyncHolder:
    """Return a job that has just lost its owner, with that time in its reservation, if it has one.

    The first call, at the end of ``reserve``, also makes the job outlive all later owners.
    """
    if (reservation := find_reservation(job)) is None:
        return job
    more = with_fields(
        job.more,
        reserved=msgspec.structs.replace(reservation, left_at=round(wall, 3)),
        # Releases up to 0.8.0 would take the job for a manual hold or an orphan, and an operator or
        # a program could remove it. They leave an accepted job alone if no worker has its name.
        named=Acceptance(reservation.ticket, name="reserved for an engine"),
    )
    ticket = msgspec.structs.replace(job.ticket, on_owner_loss=OnOwnerLoss.ORPHAN)
    return msgspec.structs.replace(job, ticket=ticket, more=more, outlives=True)


def lasting_ticket(job: Holder) -> str | None:
    """Return the ticket that ``accept`` or ``reserve`` has returned for ``job``, if any."""
    state = reservation_of(job.more) or acceptance_of(job.more)
    return state.ticket if state else None


def tickets_of(job: Holder) -> tuple[str, ...]:
    """Return the ticket ids that select ``job``: its last owner's, and its `lasting_ticket`.

    The ticket of an earlier owner is not among them. Callers pass an owner's ticket so that their
    call fails if the job has had another owner since they looked at it.
    """
    lasting = lasting_ticket(job)
    return (job.ticket.id, lasting) if lasting else (job.ticket.id,)


def accepted_name(ticket: JobFields, holder_more: msgspec.Raw = NO_EXTENSION) -> str:
    """Return the name that ``accept`` has given to a request or to its job, or ""."""
    if ticket.kind is None:  # spare the frequent sync jobs the decoding
        return ""
    accepted = acceptance_of(holder_more) or acceptance_of(ticket.more)
    return accepted.name if accepted else ""


def with_acceptance(more: msgspec.Raw, accepted: Acceptance, **new: object) -> msgspec.Raw:
    """Return the extension data ``more`` with ``accepted``, and with the fields ``new``."""
    return with_fields(more, **{"named" if accepted.name else "accepted": accepted}, **new)


def complete_acceptance(job: AsyncHolder) -> AsyncHolder:
    """Return a job that was just detached as an accepted one, if its request asks for that."""
    if (accepted := acceptance_of(job.ticket.more)) is None:
        return job
    # `abort` selects a job by any of its ``tickets``, in release 0.4.0 too.
    more = with_acceptance(job.more, accepted, tickets=[accepted.ticket])
    return msgspec.structs.replace(job, more=more, outlives=True)


def accepted_state(
    left: Left | None, accepted: Acceptance
) -> Literal["running", "waiting", "given up"]:
    """Return whether an accepted job has an owner, waits for a worker, or needs an operator."""
    if left is None:
        return "running"
    return "given up" if accepted.given_up else "waiting"


def has_own_work(job: str, labels: Mapping[str, str], phase: str) -> bool:
    """Return whether a job's owner may have left work half done that libvirt knows nothing of.

    An example is the copy of a disk, on which the guest must not start. ``job`` is the type, as
    `JobStatus.job` names it.
    """
    return job == _MAINTENANCE or bool(callers_phase(labels, phase))


def is_hold(
    job: str, left: Left | None, labels: Mapping[str, str], state: Acceptance | Reservation | None
) -> bool:
    """Return whether a job with these fields of `JobStatus` is a manual hold."""
    if job != _MAINTENANCE or left is not Left.DETACHED:
        return False
    # A failed ``dom.job`` block, an accepted job and a reserved job are detached too, but not by
    # an operator.
    return EXCLUSIVE not in labels and state is None


def is_manual_hold(job: Holder) -> bool:
    """Apply `is_hold` to a stored job."""
    if not isinstance(job, AsyncHolder):
        return False
    state = reservation_of(job.more) or acceptance_of(job.more)
    return is_hold(
        f"async {job.ticket.kind}", job.owner_gone, decode_labels(job.ticket.more), state
    )


def was_manual_hold(job: AsyncHolder) -> bool:
    """Return whether ``job`` was a manual hold when it was last adopted."""
    return _decode(job.more).was_hold
