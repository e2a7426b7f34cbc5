"""How messages describe accepted and reserved jobs."""

from __future__ import annotations

from shlex import quote

from distjob.rules.optional_formats.operations import (
    Reservation,
    acceptance_of,
    accepted_state,
    reservation_of,
)
from distjob.rules.ticket import AsyncHolder


def operation_text(job: AsyncHolder, wall: float) -> str:
    """Describe a reserved job, or an accepted job without an owner. Return "" for any other."""
    if reservation := reservation_of(job.more):
        return reservation_text(reservation, wall, has_owner=not job.owner_gone)
    accepted = acceptance_of(job.more)
    if accepted is None or not job.owner_gone:
        return ""
    if accepted_state(job.owner_gone, accepted) == "given up":
        return f"given up: {given_up_remedy()}"
    return "waiting for permits" if accepted.waits_for else "waiting for a worker"


def reservation_text(reservation: Reservation, wall: float, *, has_owner: bool) -> str:
    """Describe a reservation: ``reserved for operation 'resize-17', in step 2``."""
    text, step = f"reserved for operation {reservation.operation!r}", reservation.step
    if has_owner:
        return text if step is None else f"{text}, in step {step}"
    position = "before its first step" if step is None else f"after step {step}"
    return f"{text}, {position}, without an owner for {max(0.0, wall - reservation.left_at):.1f} s"


def given_up_remedy(vm: str = "VM") -> str:
    """Return what an operator does about a job that was given up."""
    return f"check the guest, then run distjob retry {quote(vm)} or distjob discard {quote(vm)}"
