"""Why an async job was left unfinished.

The owner stores the cause in the holder's extension data when it gives up the job. A dead owner
stores nothing, so its cause is derived. A job without an owner and without an interruption was
handed over on purpose.

The stored value names the ticket for which it is valid. A client of 0.11.0 preserves the value but
does not know it, so an adoption by such a client voids it.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from distjob.rules.ownerless import is_manual_hold, lasting_ticket
from distjob.rules.ticket import AsyncHolder, Left, with_fields

HAND_OVER = ""
"""The cause of a detach that the owner has asked for."""
DEAD_OWNER = "its owner has died or has lost its session"
CLOSED = "its owner has closed the client or has exited"


class Interruption(msgspec.Struct, frozen=True, gc=False):
    """The reason why an async job was left unfinished, so that its VM may be half changed.

    The texts are for operators. Passwords are hidden, but hosts and other details are not.
    """

    reason: str
    """The exception's type and text, or what has happened to the owner, such as a time limit."""
    repair_error: str = ""
    """Like `reason`, for the last controller that has adopted the job and has not finished it."""
    at: float | None = None
    """When the last owner gave up the job, in seconds since 1970. None if that owner has died, or
    still has the job.
    """

    def __str__(self) -> str:
        if self.repair_error:
            return f"{self.reason}; and again after its adoption: {self.repair_error}"
        return self.reason


class _Extension(msgspec.Struct):
    interrupted: tuple[str, Interruption] | None = None


def interruption_of(job: AsyncHolder, left: Left | None) -> Interruption | None:
    """Return the interruption of ``job``, whose status has the value ``left``."""
    # An operation stores its own errors, and has no owner between its steps or attempts.
    if lasting_ticket(job) or is_manual_hold(job):
        return None
    stored = _stored(job)
    return _followed_by(stored, DEAD_OWNER, None) if seems_dead(job, left) else stored


def seems_dead(job: AsyncHolder, left: Left | None) -> bool:
    """Return whether ``job`` is an orphan whose last owner has not stored a cause."""
    return left is Left.ORPHANED and ((stored := _stored(job)) is None or stored.at is None)


def with_cause(job: AsyncHolder, cause: str | None, wall: float) -> AsyncHolder:
    """Return ``job`` with the ``cause`` for which its owner gives it up.

    `HAND_OVER` clears the interruption of an adopted job. None keeps it, for an owner that has not
    worked on the VM, as after a cancelled adoption.
    """
    stored = _stored(job)
    if cause and not lasting_ticket(job):
        value = job.ticket.id, _followed_by(stored, cause, wall)
        return replace(job, more=with_fields(job.more, interrupted=value))
    if stored is None:
        return job
    kept = None if cause == HAND_OVER else (job.ticket.id, replace(stored, at=wall))
    return replace(job, more=with_fields(job.more, interrupted=kept))


def carried_over(job: AsyncHolder, ticket_id: str) -> msgspec.Raw:
    """Return the extension data of ``job`` for the owner that adopts it with this ticket."""
    if (interruption := interruption_of(job, job.owner_gone)) is None:
        return job.more
    return with_fields(job.more, interrupted=(ticket_id, replace(interruption, at=None)))


def _followed_by(earlier: Interruption | None, cause: str, at: float | None) -> Interruption:
    return replace(earlier, repair_error=cause, at=at) if earlier else Interruption(cause, at=at)


def _stored(job: AsyncHolder) -> Interruption | None:
    try:
        stored = msgspec.json.decode(job.more, type=_Extension).interrupted if job.more else None
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None  # Data of another shape belongs to a newer release.
    return stored[1] if stored and stored[0] == job.ticket.id else None
