"""`VM`: the kind of record that holds the jobs of a VM."""

from __future__ import annotations

from msgspec.structs import replace

from distjob._util.keys import SWEEPER_NAME, VMS
from distjob.rules import codec, messages
from distjob.rules.async_job import progress_time, was_adopted
from distjob.rules.interruption import interruption_of
from distjob.rules.keys import Key, RecordKind
from distjob.rules.optional_formats.operations import acceptance_of, reservation_of
from distjob.rules.record import JobRecord
from distjob.rules.status import JobStatus
from distjob.rules.tail import log_entry_for
from distjob.rules.ticket import AsyncHolder, Holder


class _VMKind(RecordKind):
    empty = JobRecord()

    encode = staticmethod(codec.encode)
    decode = staticmethod(codec.decode)
    job_name = staticmethod(messages.job_name)
    timeout_text = staticmethod(messages.timeout_text)
    full_text = staticmethod(messages.full_text)
    libvirt_text = staticmethod(messages.libvirt_text)

    def log_entry(
        self, old: JobRecord, new: JobRecord, author: str, max_queued: int
    ) -> bytes | None:
        # Only a commit can enforce ``max_queued``, or wake a waiter that is due.
        return None if max_queued or new.due() else log_entry_for(old, new, author)

    def add_details(self, status: JobStatus, holder: Holder, wall: float) -> JobStatus:
        if not isinstance(holder, AsyncHolder):
            return status
        changed, accepted = progress_time(holder), acceptance_of(holder.more)
        reservation = reservation_of(holder.more)
        if reservation and reservation.left_at < holder.ticket.asked:
            # The owner's loss is not stored yet, or the stored reservation lacks its time.
            reservation = replace(reservation, left_at=holder.ticket.asked)
        return replace(
            status,
            phase=holder.phase,
            progress=holder.progress,
            progress_seconds=None if changed is None else max(0.0, wall - changed),
            abort=holder.abort,
            adopted=was_adopted(holder.more, accepted.ticket if accepted else None),
            accepted=accepted,
            reservation=reservation,
            interruption=interruption_of(holder, status.left),
            on_owner_loss=holder.ticket.on_owner_loss,
        )


VM: RecordKind = _VMKind(VMS)

SWEEPER = Key(VM, SWEEPER_NAME)
"""The reserved VM whose job elects the client that sweeps the namespace."""
