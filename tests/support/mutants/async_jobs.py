"""Deliberate bugs in async jobs, aborts and evictions. The simulation must detect each one."""

from __future__ import annotations

import msgspec
import pytest

from distjob.protocol import admin, begin, housekeeping, shutdown, update, withdraw
from distjob.protocol import async_job as async_job_ops
from distjob.protocol import lease as lease_ops
from distjob.protocol.state import ClientState
from distjob.rules import async_job, wakeups
from distjob.rules.async_job import adopt, amend
from distjob.rules.jobs import Job
from distjob.rules.record import JobRecord
from distjob.rules.ticket import AsyncHolder, Ticket, Verdict

Patch = pytest.MonkeyPatch


def with_async_job(record: JobRecord, **changes: object) -> JobRecord:
    return msgspec.structs.replace(record, async_=msgspec.structs.replace(record.async_, **changes))


def async_jobs_ignore_older_waiters(patch: Patch) -> None:
    """Ignore masks in the queue whenever that lets an async job start."""
    original = JobRecord.promote

    def promote(self: JobRecord, wall: float) -> JobRecord:
        with patch.context() as context:
            context.setattr(JobRecord, "masked", lambda self, ticket: False)
            unmasked = original(self, wall)
        return unmasked if unmasked.async_ and not self.async_ else original(self, wall)

    patch.setattr(JobRecord, "promote", promote)


def orphans_released(patch: Patch) -> None:
    patch.setattr(AsyncHolder, "outlives", property(lambda self: False))


def all_jobs_orphaned(patch: Patch) -> None:
    patch.setattr(AsyncHolder, "outlives", property(lambda self: True))


def grants_confirmed_without_owner(patch: Patch) -> None:
    """Mark a job as outliving its owner at the grant, without the owner's confirmation."""
    original = JobRecord._grant

    def grant(self: JobRecord, ticket: Ticket, wall: float) -> JobRecord:
        granted = original(self, ticket, wall)
        return async_job.confirm(granted, ticket.id)

    patch.setattr(JobRecord, "_grant", grant)


def cleanup_dropped_with_session(patch: Patch) -> None:
    """Drop all pending cleanup with the session, even for jobs that outlive it."""
    original = ClientState.lose_session

    def lose(self: ClientState, *args: str) -> None:
        original(self, *args)
        self.cleanup.pending.clear()

    patch.setattr(ClientState, "lose_session", lose)


def adopted_from_live_owner(patch: Patch) -> None:
    def faulty_adopt(record, ticket, last):
        running = record.async_
        return adopt(
            with_async_job(record, owner_gone="detached") if running else record, ticket, last
        )

    patch.setattr(async_job, "adopt", faulty_adopt)


def adopted_by_two(patch: Patch) -> None:
    """Give the job to the loser of an adoption race as well."""
    original = begin._Attempt.accept_grant

    def accept_grant(self, snapshot):
        running = snapshot.record.async_
        if self.spec.adopts and self.verdict is Verdict.NOT_OWNER and running and running.token:
            return begin.HeldJob(self.vm, running, snapshot.record, self.session, self.started_at)
        return original(self, snapshot)

    patch.setattr(begin._Attempt, "accept_grant", accept_grant)


def adopted_with_the_old_token(patch: Patch) -> None:
    def faulty_adopt(record, ticket, last):
        verdict, new = adopt(record, ticket, last)
        if new is record:
            return verdict, new
        return verdict, with_async_job(new, token=record.async_.token)

    patch.setattr(async_job, "adopt", faulty_adopt)


def adopted_without_its_phase(patch: Patch) -> None:
    def faulty_adopt(record, ticket, last):
        verdict, new = adopt(record, ticket, last)
        return verdict, new if new is record else with_async_job(new, phase="")

    patch.setattr(async_job, "adopt", faulty_adopt)


def adopter_misses_the_phase(patch: Patch) -> None:
    original = begin.HeldJob

    def without_phase(*args):
        new = original(*args)
        new.phase = ""
        return new

    patch.setattr(begin, "HeldJob", without_phase)


def never_adopted(patch: Patch) -> None:
    patch.setattr(async_job, "adopt", lambda record, *args: (Verdict.WRONG_JOB, record))


def cancelled_adoptions_end_the_job(patch: Patch) -> None:
    original = update.removal_edit

    def removal_edit(state, ticket_id, *, detaches):
        return original(state, ticket_id, detaches=False)

    patch.setattr(update, "removal_edit", removal_edit)
    patch.setattr(withdraw, "removal_edit", removal_edit)
    patch.setattr(shutdown, "removal_edit", removal_edit)


def detach_not_written(patch: Patch) -> None:
    """Report a detach as successful without committing it."""

    def detach_job(state, held):
        yield from ()
        held.ended = True
        state.holdings.remove(held)

    patch.setattr(async_job_ops, "detach_job", detach_job)


def phases_not_written(patch: Patch) -> None:
    def faulty_amend(record, ticket_id, *, phase=None, **changes):
        return amend(record, ticket_id, **changes)

    patch.setattr(async_job_ops, "amend", faulty_amend)


def progress_not_written(patch: Patch) -> None:
    def faulty_amend(record, ticket_id, *, progress=None, **changes):
        return amend(record, ticket_id, **changes)

    patch.setattr(async_job_ops, "amend", faulty_amend)


def abort_changes_the_phase(patch: Patch) -> None:
    original = admin.request_abort

    def request(record, abort):
        verdict, new = original(record, abort)
        return verdict, new if new is record else with_async_job(new, phase="aborting")

    patch.setattr(admin, "request_abort", request)


def steps_without_ownership(patch: Patch) -> None:
    patch.setattr(JobRecord, "_check_step", lambda self, ticket: None)


def steps_outlive_their_job(patch: Patch) -> None:
    original = JobRecord.without
    patch.setattr(
        JobRecord,
        "without",
        lambda self, free, drop: original(self, free, lambda t: drop(t) and not t.parent),
    )


def masks_of_orphans_ignored(patch: Patch) -> None:
    original = JobRecord.masked

    def masked(self, ticket):
        return not (self.async_ and self.async_.owner_gone) and original(self, ticket)

    patch.setattr(JobRecord, "masked", masked)


def aborts_not_notified(patch: Patch) -> None:
    original = update.woken

    def woken(old, new, author):
        just_aborted = new.async_ and new.async_.abort and old.async_ and not old.async_.abort
        return frozenset() if just_aborted else original(old, new, author)

    patch.setattr(update, "woken", woken)


def aborts_not_written(patch: Patch) -> None:
    patch.setattr(admin, "request_abort", lambda record, abort: (Verdict.GRANTED, record))


def second_abort_replaces_first(patch: Patch) -> None:
    patch.setattr(
        admin,
        "request_abort",
        lambda record, abort: (Verdict.GRANTED, with_async_job(record, abort=abort)),
    )


def aborts_ignore_the_mask(patch: Patch) -> None:
    original = admin.request_abort

    def request(record, abort):
        original_mask = record.async_.mask
        verdict, new = original(with_async_job(record, mask=tuple(Job)), abort)
        return verdict, with_async_job(new, mask=original_mask)

    patch.setattr(admin, "request_abort", request)


def ticket_argument_ignored(patch: Patch) -> None:
    """Act on the running async job, whichever ticket the caller has named."""
    patch.setattr(admin, "find_async_job", lambda record, ticket: record.async_)
    patch.setattr(async_job, "find_async_job", lambda record, ticket: record.async_)


def evicted_holders_not_woken(patch: Patch) -> None:
    patch.setattr(wakeups, "displaced_sessions", lambda old, new, author: set())


def eviction_notices_not_written(patch: Patch) -> None:
    """Leave no notice, so that an evicted waiter joins the queue again."""

    def evict_tickets(record, tickets, by, reason, *, wall):
        return record.remove(tickets, wall=wall)

    patch.setattr(admin, "evict_tickets", evict_tickets)


def eviction_notices_ignored(patch: Patch) -> None:
    patch.setattr(begin, "eviction_of", lambda record, *ticket_ids: None)


def eviction_notices_never_removed(patch: Patch) -> None:
    patch.setattr(async_job, "acknowledge_eviction", lambda record, ticket_id: record)
    patch.setattr(withdraw, "acknowledge_eviction", lambda record, ticket_id: record)


def hold_limit_not_enforced(patch: Patch) -> None:
    """Keep housekeeping from ending a job that has reached its hold limit."""
    patch.setattr(housekeeping, "expire_hold_limits", lambda state: 1e9)


def late_ends_succeed(patch: Patch) -> None:
    patch.setattr(lease_ops, "check", lambda state, held: None)
    patch.setattr(lease_ops, "_confirm_release", lambda state, held, changed: iter(()))


def discarded_from_live_owner(patch: Patch) -> None:
    original = admin.discard

    def discard(state, vm, ticket=""):
        def edit(record):
            running = record.async_
            new = record.remove([running.ticket.id], wall=0.0) if running else record
            return new, None

        yield from admin.update_with_any_session(state, vm, edit, update.NO_SESSIONS)
        return (yield from original(state, vm, ticket))

    patch.setattr(admin, "discard", discard)
