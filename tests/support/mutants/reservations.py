"""Deliberate bugs in reservations. The generated schedules must detect each one."""

from __future__ import annotations

from contextlib import suppress

from msgspec.structs import replace

from distjob import reservations
from distjob.errors import DistjobError, StepRefused
from distjob.history import protocol as history
from distjob.history import rules as history_rules
from distjob.protocol import async_job, lease
from distjob.reservations import adopt_for_step
from distjob.rules.optional_formats.operations import is_late, reservation_of
from distjob.rules.ticket import Left, with_fields
from distjob.sync.lease import AsyncJobLease, _StepLease
from support.mutants.async_jobs import with_async_job
from support.mutants.mutation import Mutation


def repeats_not_recognised(patch: Mutation) -> None:
    patch.setattr(reservations.Operation, "is_reserved_in", lambda self, record: False)


def exception_ends_the_job(patch: Mutation) -> None:
    original = _StepLease.__exit__

    def leave(self, kind, error, trace):
        if isinstance(error, Exception):
            with suppress(DistjobError):
                AsyncJobLease.end(self)
        original(self, kind, error, trace)

    patch.setattr(_StepLease, "__exit__", leave)


def end_of_the_lease_ends_the_job(patch: Mutation) -> None:
    patch.setattr(_StepLease, "end", AsyncJobLease.end)


def steps_do_not_wait(patch: Mutation) -> None:
    original = reservations._adopt
    patch.replace(original, lambda state, target, request, _: original(state, target, request, 0))


def steps_take_the_job_from_its_owner(patch: Mutation) -> None:
    def adopt(record, ticket, reserved_as, step):
        job = record.async_
        if job and reservation_of(job.more) and job.ticket.id != ticket.id:
            ownerless = with_async_job(record, owner_gone=Left.DETACHED)
            verdict, new = adopt_for_step(ownerless, ticket, reserved_as, step)
            return verdict, record if new is ownerless else new
        return adopt_for_step(record, ticket, reserved_as, step)

    patch.replace(adopt_for_step, adopt)


def numbers_unchecked(patch: Mutation) -> None:
    patch.replace(is_late, lambda step, reservation: False)


def numbers_checked_only_before_the_commit(patch: Mutation) -> None:
    try_adopt, look_up, numbers = reservations._try_adopt, reservations._look_up, {}

    def try_adopt_with_number(state, operation, request):
        numbers[id(state)] = request.number
        try:
            return (yield from try_adopt(state, operation, request))
        finally:
            del numbers[id(state)]

    def look_up_and_check(state, operation, has_job):
        record, entry = yield from look_up(state, operation, has_job)
        job, number = operation.job_in(record), numbers.get(id(state))
        reservation = job and reservation_of(job.more)
        if reservation and number is not None and is_late(number, reservation):
            raise StepRefused("late", reason="late")
        return record, entry

    def adopt(record, ticket, reserved_as, step):
        job = record.async_
        if not (job and (reservation := reservation_of(job.more))):
            return adopt_for_step(record, ticket, reserved_as, step)
        more = with_fields(job.more, reserved=replace(reservation, step=None))
        unnumbered = with_async_job(record, more=more)
        verdict, new = adopt_for_step(unnumbered, ticket, reserved_as, step)
        return verdict, record if new is unnumbered else new

    patch.replace(try_adopt, try_adopt_with_number)
    patch.replace(look_up, look_up_and_check)
    patch.replace(adopt_for_step, adopt)


def operation_checked_only_before_the_commit(patch: Mutation) -> None:
    """A step that is delayed after its first read adopts the job of the VM's next operation."""
    patch.replace(
        adopt_for_step, lambda record, ticket, _, n: adopt_for_step(record, ticket, "", n)
    )


def end_ignores_the_operation(patch: Mutation) -> None:
    original = reservations.end

    def end(state, operation, last_step, wait):
        job = (yield from reservations._read_record(state, operation.key)).async_
        if reservation := job and reservation_of(job.more):
            operation = operation._replace(id=reservation.operation)
        return (yield from original(state, operation, last_step, wait))

    patch.replace(original, end)


def end_ignores_the_last_step(patch: Mutation) -> None:
    original = reservations.end
    patch.replace(original, lambda state, target, _, wait: original(state, target, 1000, wait))


def end_written_after_the_job_is_gone(patch: Mutation) -> None:
    report_end, end, reports = reservations._report_end, lease.end, {}

    def report_later(state, operation, owner, reason):
        if owner.kind is None:  # the end has found no job
            return (yield from report_end(state, operation, owner, reason))
        reports[owner.id] = operation, owner, reason
        return True

    def end_and_report(state, held):
        yield from end(state, held)
        if report := reports.pop(held.ticket.id, None):
            yield from report_end(state, *report)

    patch.replace(report_end, report_later)
    patch.replace(end, end_and_report)


def first_end_counts(patch: Mutation) -> None:
    """The entry of an end that was killed hides the end of the rollback."""
    patch.setattr(history_rules, "last_step_of", lambda entry: -1)


def operations_remembered_only_with_the_history(patch: Mutation) -> None:
    original = history.write_now

    def write_now(state, session, vm, entries):
        if history.buffer_of(state) is None:
            return False
        return (yield from original(state, session, vm, entries))

    patch.replace(original, write_now)


def history_not_read_again_after_the_grant(patch: Mutation) -> None:
    def complete(state, operation, job):
        yield from async_job.detach_job(state, job)
        yield from reservations._report_start(state, operation, job.ticket, job.ticket.asked)

    patch.replace(reservations._complete, complete)


def early_end_writes_nothing(patch: Mutation) -> None:
    original = reservations._report_end

    def report_end(state, operation, owner, reason):
        return owner.kind is not None and (yield from original(state, operation, owner, reason))

    patch.replace(original, report_end)
