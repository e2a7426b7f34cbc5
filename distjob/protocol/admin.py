"""What may be done to jobs that are not one's own: ask to abort, discard, break by force.

Each is one commit on the record, made in the name of the caller's session. Whoever loses something
by it is woken by that commit, and its late end changes nothing.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from distjob.errors import (
    BackendUnavailable,
    ClientClosed,
    JobTimeout,
    NotOwner,
    OutcomeUnknown,
    WrongJob,
)
from distjob.protocol.effects import Op, Within, perform
from distjob.protocol.state import ClientState
from distjob.protocol.status import JobStatus, job_status, waiter_status
from distjob.protocol.update import (
    GRACE,
    NO_SESSIONS,
    Edit,
    SessionEnded,
    UpdateResult,
    live_session,
    lose_session,
    update_record,
)
from distjob.protocol.wait import probe
from distjob.rules.async_job import named, request_abort, same_job
from distjob.rules.eviction import expel
from distjob.rules.jobs import Job, Slot
from distjob.rules.messages import absent_text, holder_facts, masked_text, shown
from distjob.rules.record import JobRecord
from distjob.rules.ticket import AbortRequest, AsyncHolder, Holder, Verdict

R = TypeVar("R")


def abort(state: ClientState, vm: str, reason: str, ticket: str = "") -> Op[JobStatus]:
    """Write into the record that the async job is to stop: its owner is woken by that commit.

    It is one job that is asked, the one that is found first: if that ends in between, or the reply
    is lost, the next is not. ``ticket``: the one that is meant; empty: whichever runs.

    Raises WrongJob (none runs, or another), JobTimeout (its mask lets no abort in now),
    BackendUnavailable, OutcomeUnknown (call it again: the first request stands).
    """
    seen = yield from update_with_any_session(
        state, vm, lambda record: (record, named(record, ticket)), NO_SESSIONS
    )
    wall = state.clock.wall()
    if (found := seen.result) is None:
        raise WrongJob(absent_text(vm, seen.snapshot.record.async_, ticket, "abort", wall))
    asked = AbortRequest(state.owner, round(wall, 3), reason)

    def edit(record: JobRecord) -> tuple[JobRecord, tuple[Verdict, AsyncHolder]]:
        if not same_job(record.async_, found):
            return record, (Verdict.WRONG_JOB, found)
        verdict, new = request_abort(record, asked)
        return new, (verdict, record.async_ or found)

    changed = yield from update_with_any_session(state, vm, edit, NO_SESSIONS)
    verdict, running = changed.result
    if verdict is Verdict.WRONG_JOB:
        now = changed.snapshot.record.async_
        raise WrongJob(absent_text(vm, now, found.ticket.id, "abort", wall))
    if verdict is Verdict.BUSY:
        said = f"cannot acquire state change lock (held by monitor={shown(running.ticket.api)})"
        raise JobTimeout(
            f"{said}: {masked_text(vm, running, wall)}",
            vm=vm,
            job=Job.ABORT,
            blockers=(running,),
            libvirt_text=said,
        )
    if running.abort == asked:  # by an earlier try, whose reply was lost
        running = msgspec.structs.replace(running, abort=None)
    return job_status(running, Slot.ASYNC, wall, alive=not running.owner_gone)


def discard(state: ClientState, vm: str, ticket: str = "") -> Op[JobStatus]:
    """End an async job that has no owner, with its steps.

    Raises WrongJob (none runs, or another), NotOwner (its owner lives), BackendUnavailable,
    OutcomeUnknown.
    """

    def edit(record: JobRecord) -> tuple[JobRecord, AsyncHolder | None]:
        running = named(record, ticket)
        if running is None or not running.owner_gone:
            return record, record.async_
        return record.remove([running.ticket.id], wall=state.clock.wall()), running

    void: AsyncHolder | None = None
    ended = NO_SESSIONS
    while True:
        changed = yield from update_with_any_session(state, vm, edit, ended)
        running, wall = changed.result, state.clock.wall()
        if gone := _discarded(changed):
            state.outbox.emit_evicted(vm, gone.ticket, gone.since, gone.token, "force")
        if gone := gone or void:
            return job_status(gone, Slot.ASYNC, wall, alive=False)
        if running is None or named(changed.snapshot.record, ticket) is None:
            raise WrongJob(absent_text(vm, running, ticket, "discard", wall))
        ended, _ = yield from probe(state, frozenset((running.ticket.session,)))
        if not ended:
            facts = holder_facts(Slot.ASYNC, running, wall)
            raise NotOwner(f"VM {vm!r}: the async job can't be discarded, its owner lives: {facts}")
        if not running.outlives:
            void = running  # the next try removes it with its session


def _discarded(changed: UpdateResult[AsyncHolder | None]) -> AsyncHolder | None:
    """What was discarded: by the commit that was made, or else by one whose reply was lost.

    Not by that one if a job that began at the same moment runs: it is the same, and was adopted.
    """
    found = changed.result
    if changed.committed:
        return found if found is not None and found.owner_gone else None
    for tried in reversed(changed.maybe_applied):
        if tried is not None and tried.owner_gone and (found is None or found.since != tried.since):
            return tried
    return None


def evict(
    state: ClientState, vm: str, tickets: Collection[str], reason: str = ""
) -> Op[list[JobStatus]]:
    """Take these tickets out by force, whoever holds or waits by them; those that were there.

    Who waits is told by whom, and the ``reason``.

    Raises BackendUnavailable, OutcomeUnknown.
    """

    def edit(record: JobRecord) -> tuple[JobRecord, dict[str, tuple[Holder, JobStatus]]]:
        wall = state.clock.wall()
        new = expel(record, tickets, state.owner, reason, wall=wall)
        still = {h.ticket.id for _, h in new.holders()}.union(ticket.id for ticket in new.queue)
        broken = {
            holder.ticket.id: (holder, job_status(holder, slot, wall, alive=True))
            for slot, holder in record.holders()
            if holder.ticket.id not in still
        }
        for ticket in record.queue:
            if ticket.id not in still:
                status = waiter_status(ticket, wall, alive=True)
                broken[ticket.id] = (Holder(ticket, ticket.asked), status)
        return new, broken

    changed = yield from update_with_any_session(state, vm, edit, NO_SESSIONS)
    broken: dict[str, tuple[Holder, JobStatus]] = {}
    for found in (*changed.maybe_applied, changed.result):
        broken |= found
    for one, _ in broken.values():
        state.outbox.emit_evicted(vm, one.ticket, one.since, one.token, "force")
    return [status for _, status in broken.values()]


def update_with_any_session(
    state: ClientState, vm: str, edit: Edit[R], ended: frozenset[str]
) -> Op[UpdateResult[R]]:
    """Change the record in the name of the session that is there, or of the next one."""
    until = state.clock.monotonic() + GRACE
    yield from perform(Within(until + GRACE))
    maybe_applied: tuple[R, ...] = ()
    while True:
        try:
            session = yield from live_session(state, until)
            changed = yield from update_record(
                state, session, vm, edit, deadline=until, ended=ended
            )
        except SessionEnded as lost:
            maybe_applied += lost.maybe_applied
            yield from lose_session(state, session, "the store ended it")
        except (BackendUnavailable, ClientClosed) as error:
            if maybe_applied:  # a try of the session before may have been made
                raise OutcomeUnknown(f"VM {vm!r}: {error}", vm=vm) from error
            raise
        else:
            return replace(changed, maybe_applied=maybe_applied + changed.maybe_applied)
