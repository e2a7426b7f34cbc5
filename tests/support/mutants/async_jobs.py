"""Ways to break the rules of async jobs, of aborts and of force, for the simulation to notice."""

from __future__ import annotations

import msgspec
import pytest

from distjob.protocol import admin, begin, housekeeping, shutdown, update, withdraw
from distjob.protocol import async_job as owner
from distjob.protocol import lease as holding
from distjob.protocol.state import ClientState
from distjob.rules import async_job, wakeups
from distjob.rules.async_job import adopt, amend
from distjob.rules.fence import fence_of
from distjob.rules.jobs import Job
from distjob.rules.record import JobRecord
from distjob.rules.ticket import AsyncHolder, Ticket, Verdict

Patch = pytest.MonkeyPatch


def with_job(record: JobRecord, **changes: object) -> JobRecord:
    return msgspec.structs.replace(record, async_=msgspec.structs.replace(record.async_, **changes))


def migrations_pass_older_modifications(patch: Patch) -> None:
    """Whenever a query heads the line."""
    honest = JobRecord.promote

    def promote(self: JobRecord, wall: float) -> JobRecord:
        with patch.context() as within:
            within.setattr(JobRecord, "masked", lambda self, ticket: False)
            freed = honest(self, wall)
        return freed if freed.async_ and not self.async_ else honest(self, wall)

    patch.setattr(JobRecord, "promote", promote)


def orphans_released(patch: Patch) -> None:
    patch.setattr(AsyncHolder, "outlives", property(lambda self: False))


def all_jobs_orphaned(patch: Patch) -> None:
    patch.setattr(AsyncHolder, "outlives", property(lambda self: True))


def orphans_of_waiters(patch: Patch) -> None:
    """Whoever lets a waiter in makes it outlive its owner."""
    honest = JobRecord._grant

    def grant(self: JobRecord, ticket: Ticket, wall: float) -> JobRecord:
        granted = honest(self, ticket, wall)
        return async_job.confirm(granted, ticket.id)

    patch.setattr(JobRecord, "_grant", grant)


def orphans_forgotten(patch: Patch) -> None:
    """With the session goes what was to be taken out, also what outlives it."""
    honest = ClientState.lose_session

    def lose(self: ClientState, *args: str) -> None:
        honest(self, *args)
        self.cleanup.pending.clear()

    patch.setattr(ClientState, "lose_session", lose)


def adopted_from_the_living(patch: Patch) -> None:
    def take(record, ticket, last):
        running = record.async_
        return adopt(with_job(record, owner_gone="detached") if running else record, ticket, last)

    patch.setattr(async_job, "adopt", take)


def adopted_by_two(patch: Patch) -> None:
    """Who is too late is told that the job is its own."""
    honest = begin._Attempt.accept_grant

    def taken(self, view):
        running = view.record.async_
        if self.spec.adopts and self.verdict is Verdict.NOT_OWNER and running and running.token:
            void = fence_of(view.record, running.ticket.id)
            return begin.HeldJob(self.vm, running, void, self.session, self.started_at)
        return honest(self, view)

    patch.setattr(begin._Attempt, "accept_grant", taken)


def adopted_with_the_old_token(patch: Patch) -> None:
    def take(record, ticket, last):
        verdict, new = adopt(record, ticket, last)
        if new is record:
            return verdict, new
        return verdict, with_job(new, token=record.async_.token)

    patch.setattr(async_job, "adopt", take)


def adopted_without_its_phase(patch: Patch) -> None:
    def take(record, ticket, last):
        verdict, new = adopt(record, ticket, last)
        return verdict, new if new is record else with_job(new, phase="")

    patch.setattr(async_job, "adopt", take)


def adopted_and_not_looked_at(patch: Patch) -> None:
    """The new owner does not learn which phase it has."""
    honest = begin.HeldJob

    def forgetful(*args):
        new = honest(*args)
        new.phase = ""
        return new

    patch.setattr(begin, "HeldJob", forgetful)


def never_adopted(patch: Patch) -> None:
    patch.setattr(async_job, "adopt", lambda record, *asked: (Verdict.WRONG_JOB, record))


def cancelled_adoptions_end_the_job(patch: Patch) -> None:
    honest = update.removal_edit

    def dropping(state, ticket_id, *, detaches):
        return honest(state, ticket_id, detaches=False)

    patch.setattr(update, "removal_edit", dropping)
    patch.setattr(withdraw, "removal_edit", dropping)
    patch.setattr(shutdown, "removal_edit", dropping)


def detached_and_kept(patch: Patch) -> None:
    """Acknowledged, and not made."""

    def give_up(state, held):
        yield from ()
        held.ended = True
        state.holdings.remove(held)

    patch.setattr(owner, "detach_job", give_up)


def phases_not_written(patch: Patch) -> None:
    def without(record, ticket_id, *, phase=None, **said):
        return amend(record, ticket_id, **said)

    patch.setattr(owner, "amend", without)


def progress_not_written(patch: Patch) -> None:
    def without(record, ticket_id, *, progress=None, **said):
        return amend(record, ticket_id, **said)

    patch.setattr(owner, "amend", without)


def phases_set_by_others(patch: Patch) -> None:
    """A request to abort that changes what the owner has said."""
    honest = admin.request_abort

    def request(record, asked):
        verdict, new = honest(record, asked)
        return verdict, new if new is record else with_job(new, phase="aborting")

    patch.setattr(admin, "request_abort", request)


def steps_of_anybody(patch: Patch) -> None:
    patch.setattr(JobRecord, "_refuses_step", lambda self, ticket: None)


def steps_outlive_their_job(patch: Patch) -> None:
    honest = JobRecord.without
    patch.setattr(
        JobRecord,
        "without",
        lambda self, free, drop: honest(self, free, lambda t: drop(t) and not t.parent),
    )


def masks_of_orphans_ignored(patch: Patch) -> None:
    honest = JobRecord.masked

    def masked(self, ticket):
        return not (self.async_ and self.async_.owner_gone) and honest(self, ticket)

    patch.setattr(JobRecord, "masked", masked)


def aborts_not_told(patch: Patch) -> None:
    honest = update.woken

    def woken(old, new, author):
        asked = new.async_ and new.async_.abort and old.async_ and not old.async_.abort
        return frozenset() if asked else honest(old, new, author)

    patch.setattr(update, "woken", woken)


def aborts_not_written(patch: Patch) -> None:
    patch.setattr(admin, "request_abort", lambda record, asked: (Verdict.GRANTED, record))


def aborts_asked_twice(patch: Patch) -> None:
    """The second request replaces the first."""
    patch.setattr(
        admin,
        "request_abort",
        lambda record, asked: (Verdict.GRANTED, with_job(record, abort=asked)),
    )


def aborts_past_the_mask(patch: Patch) -> None:
    honest = admin.request_abort

    def request(record, asked):
        honest_mask = record.async_.mask
        verdict, new = honest(with_job(record, mask=tuple(Job)), asked)
        return verdict, with_job(new, mask=honest_mask)

    patch.setattr(admin, "request_abort", request)


def tickets_not_heeded(patch: Patch) -> None:
    """Whichever async job runs is taken for the one that is named."""
    patch.setattr(admin, "named", lambda record, ticket: record.async_)
    patch.setattr(async_job, "named", lambda record, ticket: record.async_)


def force_not_told(patch: Patch) -> None:
    patch.setattr(wakeups, "bereft", lambda old, new, author: set())


def evictions_not_written(patch: Patch) -> None:
    """As it was once: who was evicted finds nothing, and asks again at the end of the line."""

    def expel(record, tickets, by, reason, *, wall):
        return record.remove(tickets, wall=wall)

    patch.setattr(admin, "expel", expel)


def evictions_not_heeded(patch: Patch) -> None:
    patch.setattr(begin, "eviction_of", lambda record, *ticket_ids: None)


def evictions_never_forgotten(patch: Patch) -> None:
    patch.setattr(async_job, "heard", lambda record, ticket_id: record)
    patch.setattr(withdraw, "heard", lambda record, ticket_id: record)


def held_for_ever(patch: Patch) -> None:
    """Who may hold a job for a short time only is told that it is lost, and keeps it."""
    patch.setattr(housekeeping, "expire_hold_limits", lambda state: 1e9)


def late_ends_succeed(patch: Patch) -> None:
    patch.setattr(holding, "check", lambda state, held: None)
    patch.setattr(holding, "_confirm_release", lambda state, held, changed: iter(()))


def discarded_from_the_living(patch: Patch) -> None:
    honest = admin.discard

    def discard(state, vm, ticket=""):
        def edit(record):
            running = record.async_
            new = record.remove([running.ticket.id], wall=0.0) if running else record
            return new, None

        yield from admin.update_with_any_session(state, vm, edit, update.NO_SESSIONS)
        return (yield from honest(state, vm, ticket))

    patch.setattr(admin, "discard", discard)
