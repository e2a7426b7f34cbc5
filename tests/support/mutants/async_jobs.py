"""Deliberate bugs in async jobs, aborts and evictions. The simulation must detect each one."""

from __future__ import annotations

import msgspec
import pytest

from distjob.errors import LeaseLost
from distjob.protocol import admin, housekeeping, update
from distjob.protocol import lease as lease_ops
from distjob.protocol.async_job import detach_job
from distjob.protocol.state import ClientState
from distjob.protocol.state.holdings import Holdings
from distjob.rules.async_job import adopt, amend, confirm, find_async_job, request_abort
from distjob.rules.eviction import acknowledge_eviction, evict_tickets, eviction_of
from distjob.rules.jobs import Job
from distjob.rules.keys import Key
from distjob.rules.record import JobRecord
from distjob.rules.ticket import AsyncHolder, Verdict
from distjob.rules.vm import VM
from distjob.rules.wakeups import displaced_sessions, woken
from support.mutants.mutation import Mutation


def with_async_job(record: JobRecord, **changes: object) -> JobRecord:
    return msgspec.structs.replace(record, async_=msgspec.structs.replace(record.async_, **changes))


def async_jobs_ignore_older_waiters(patch: Mutation) -> None:
    """Ignore masks in the queue whenever that lets an async job start."""
    original = JobRecord.promote

    def promote(self: JobRecord, wall: float) -> JobRecord:
        with pytest.MonkeyPatch.context() as context:
            context.setattr(JobRecord, "masked", lambda self, ticket: False)
            unmasked = original(self, wall)
        return unmasked if unmasked.async_ and not self.async_ else original(self, wall)

    patch.setattr(JobRecord, "promote", promote)


def orphans_released(patch: Mutation) -> None:
    patch.setattr(AsyncHolder, "outlives", property(lambda self: False))


def all_jobs_orphaned(patch: Mutation) -> None:
    patch.setattr(AsyncHolder, "outlives", property(lambda self: True))


def grants_confirmed_without_owner(patch: Mutation) -> None:
    """Mark a waiter's job as outliving its owner at the grant, without the owner's confirmation."""
    original = JobRecord.promote

    def promote(self: JobRecord, wall: float) -> JobRecord:
        new = original(self, wall)
        return confirm(new, new.async_.ticket.id) if new.async_ and not self.async_ else new

    patch.setattr(JobRecord, "promote", promote)


def cleanup_dropped_with_session(patch: Mutation) -> None:
    """Drop all pending cleanup with the session, even for jobs that outlive it."""
    original = ClientState.lose_session

    def lose(self: ClientState, *args: str) -> None:
        original(self, *args)
        self.cleanup.pending.clear()

    patch.setattr(ClientState, "lose_session", lose)


def adopted_from_live_owner(patch: Mutation) -> None:
    def faulty_adopt(record, ticket, last):
        running = record.async_
        return adopt(
            with_async_job(record, owner_gone="detached") if running else record, ticket, last
        )

    patch.replace(adopt, faulty_adopt)


def adopted_by_two(patch: Mutation) -> None:
    """Give the job to the loser of an adoption race as well."""
    original, losers = JobRecord.holder_of, {}

    def faulty_adopt(record, ticket, last):
        verdict, new = adopt(record, ticket, last)
        if verdict is not Verdict.NOT_OWNER or not (record.async_ and record.async_.token):
            return verdict, new
        losers[ticket.id] = record.async_.ticket
        return Verdict.GRANTED, record

    def holder_of(self, ticket_id):
        if self.async_ and losers.get(ticket_id) == self.async_.ticket:
            return self.async_
        return original(self, ticket_id)

    patch.replace(adopt, faulty_adopt)
    patch.setattr(JobRecord, "holder_of", holder_of)


def adopted_with_the_old_token(patch: Mutation) -> None:
    def faulty_adopt(record, ticket, last):
        verdict, new = adopt(record, ticket, last)
        if new is record:
            return verdict, new
        return verdict, with_async_job(new, token=record.async_.token)

    patch.replace(adopt, faulty_adopt)


def adopted_without_its_phase(patch: Mutation) -> None:
    def faulty_adopt(record, ticket, last):
        verdict, new = adopt(record, ticket, last)
        return verdict, new if new is record else with_async_job(new, phase="")

    patch.replace(adopt, faulty_adopt)


def adopter_misses_the_phase(patch: Mutation) -> None:
    original = Holdings.add

    def add(self, held):
        held.phase = ""
        original(self, held)

    patch.setattr(Holdings, "add", add)


def never_adopted(patch: Mutation) -> None:
    patch.replace(adopt, lambda record, *args: (Verdict.WRONG_JOB, record))


def cancelled_adoptions_end_the_job(patch: Mutation) -> None:
    original = update.removal_edit

    def removal_edit(state, ticket_id, *, detaches, cause):
        return original(state, ticket_id, detaches=False, cause=cause)

    patch.replace(original, removal_edit)


def detach_not_written(patch: Mutation) -> None:
    """Report a detach as successful without committing it."""

    def faulty_detach(state, held):
        yield from ()
        held.ended = True
        state.holdings.remove(held)

    patch.replace(detach_job, faulty_detach)


def phases_not_written(patch: Mutation) -> None:
    def faulty_amend(record, ticket_id, *, phase=None, **changes):
        return amend(record, ticket_id, **changes)

    patch.replace(amend, faulty_amend)


def progress_not_written(patch: Mutation) -> None:
    def faulty_amend(record, ticket_id, *, progress=None, **changes):
        return amend(record, ticket_id, **changes)

    patch.replace(amend, faulty_amend)


def abort_changes_the_phase(patch: Mutation) -> None:
    def request(record, abort):
        verdict, new = request_abort(record, abort)
        return verdict, new if new is record else with_async_job(new, phase="aborting")

    patch.replace(request_abort, request)


def steps_without_ownership(patch: Mutation) -> None:
    """Accept a step whose async job has ended or has another owner."""
    original = JobRecord.request

    def request(self, ticket, *, wall, **options):
        verdict, new = original(self, ticket, wall=wall, **options)
        if verdict is not Verdict.NOT_OWNER:
            return verdict, new
        new = msgspec.structs.replace(self, queue=(*self.queue, ticket)).promote(wall)
        return Verdict.GRANTED if new.holder_of(ticket.id) else Verdict.WAITING, new

    patch.setattr(JobRecord, "request", request)


def steps_outlive_their_job(patch: Mutation) -> None:
    original = JobRecord.without
    patch.setattr(
        JobRecord,
        "without",
        lambda self, free, drop: original(self, free, lambda t: drop(t) and not t.parent),
    )


def masks_of_orphans_ignored(patch: Mutation) -> None:
    original = JobRecord.masked

    def masked(self, ticket):
        return not (self.async_ and self.async_.owner_gone) and original(self, ticket)

    patch.setattr(JobRecord, "masked", masked)


def aborts_not_notified(patch: Mutation) -> None:
    def faulty_woken(old, new, author):
        just_aborted = new.async_ and new.async_.abort and old.async_ and not old.async_.abort
        return frozenset() if just_aborted else woken(old, new, author)

    patch.replace(woken, faulty_woken)


def aborts_not_written(patch: Mutation) -> None:
    patch.replace(request_abort, lambda record, abort: (Verdict.GRANTED, record))


def second_abort_replaces_first(patch: Mutation) -> None:
    patch.replace(
        request_abort,
        lambda record, abort: (Verdict.GRANTED, with_async_job(record, abort=abort)),
    )


def aborts_ignore_the_mask(patch: Mutation) -> None:
    def request(record, abort):
        original_mask = record.async_.mask
        verdict, new = request_abort(with_async_job(record, mask=tuple(Job)), abort)
        return verdict, with_async_job(new, mask=original_mask)

    patch.replace(request_abort, request)


def ticket_argument_ignored(patch: Mutation) -> None:
    """Act on the running async job, whichever ticket the caller has named."""
    patch.replace(find_async_job, lambda record, ticket: record.async_)


def evicted_holders_not_woken(patch: Mutation) -> None:
    patch.replace(displaced_sessions, lambda old, new, author: set())


def eviction_notices_not_written(patch: Mutation) -> None:
    """Leave no notice, so that an evicted waiter joins the queue again."""

    def evict(record, tickets, by, reason, *, wall):
        return record.remove(tickets, wall=wall)

    patch.replace(evict_tickets, evict)


def eviction_notices_ignored(patch: Mutation) -> None:
    patch.replace(eviction_of, lambda record, *ticket_ids: None)


def eviction_notices_never_removed(patch: Mutation) -> None:
    patch.replace(acknowledge_eviction, lambda record, *_: record)


def hold_limit_not_enforced(patch: Mutation) -> None:
    """Keep housekeeping from ending a job that has reached its hold limit."""
    patch.setattr(housekeeping, "expire_hold_limits", lambda state: 1e9)


def late_ends_succeed(patch: Mutation) -> None:
    """Report the end of an evicted job as successful."""
    original = lease_ops.end

    def end(state, held):
        try:
            yield from original(state, held)
        except LeaseLost:
            if not held.evicted:
                raise

    patch.replace(original, end)


def discarded_from_live_owner(patch: Mutation) -> None:
    original = admin.discard

    def discard(state, vm, ticket=""):
        def edit(record):
            running = record.async_
            new = record.remove([running.ticket.id], wall=0.0) if running else record
            return new, None

        yield from update.update_with_any_session(state, Key(VM, vm), edit)
        return (yield from original(state, vm, ticket))

    patch.replace(original, discard)
