"""Remove this client's unwanted tickets from a VM's record, all in one commit.

A *ticket* is the entry of one request for a job. There are two kinds of unwanted tickets:

- *Timed-out* waiters leave the queue, but keep a job that was granted at the last moment. A
  commit grants only one place in a resource. So if there is room for such a waiter and all before
  it, it stays, and further commits grant them their places.
- *Abandoned* tickets have no caller any more, because the call was cancelled or the lease was
  garbage-collected. They are removed whether they wait or hold, and stay in `Cleanup.pending` until
  that has succeeded.
"""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

from distjob.errors import BackendUnavailable, ClientClosed, OutcomeUnknown, RecordError
from distjob.protocol.coalesce import CoalesceTimeout, coalesce
from distjob.protocol.effects import Op
from distjob.protocol.state import IDLE, ClientState, HeldJob, Session
from distjob.protocol.update import (
    ENDED_BY_STORE,
    GRACE,
    NO_SESSIONS,
    SessionEnded,
    UpdateResult,
    lose_session,
    removal_edit,
    update_record,
)
from distjob.protocol.wait import find_expired
from distjob.rules.async_job import release_atomically
from distjob.rules.eviction import acknowledge_eviction
from distjob.rules.record import JobRecord
from distjob.rules.resource import as_resource

GRANT_PERIOD = GRACE / 2
"""Seconds for which a withdrawal grants places to the waiters ahead of a timed-out one."""


class Withdrawal(NamedTuple):
    """The result of the edit that withdraws tickets."""

    before: JobRecord
    """The record before the tickets were removed."""
    abandoned: frozenset[str]
    """The ids of the abandoned tickets that are gone after the edit, or were gone before it."""
    spared: bool
    """A timed-out waiter stays in the queue, because there is room for it."""


def withdraw_tickets(
    state: ClientState, session: Session, vm: str, deadline: float, timeout: float
) -> Op[UpdateResult[Withdrawal]]:
    """Remove all timed-out and abandoned tickets of this client from the record of ``vm``.

    Concurrent callers share one commit and its outcome. If a waiter has timed out, the commit also
    removes expired sessions: if only they block the waiter, it gets its job after all.

    ``deadline`` limits the retries while the store is unreachable. ``timeout`` is the number of
    seconds to wait for another caller's commit. Raises `CoalesceTimeout` after that, and the errors
    of `update_record`.
    """
    operation = partial(_withdraw, state, session, vm, deadline)
    key = "withdraw", vm, session.id
    return coalesce(state, key, operation, state.clock.monotonic() + timeout)


def _withdraw(
    state: ClientState, session: Session, vm: str, deadline: float
) -> Op[UpdateResult[Withdrawal]]:
    ended = NO_SESSIONS
    if any(waiter.timed_out for waiter in state.waiting.by_vm.get(vm, {}).values()):
        ended = yield from find_expired(state, state.cache.snapshots.get(vm, IDLE).record)
    grant_until = state.clock.monotonic() + GRANT_PERIOD

    def edit(record: JobRecord) -> tuple[JobRecord, Withdrawal]:
        abandoned = state.cleanup.pending_on(vm)
        waiters = state.waiting.by_vm.get(vm, {})
        leaving = {ticket_id for ticket_id, waiter in waiters.items() if waiter.timed_out}
        spared = set()
        if record.is_resource and not state.paused() and state.clock.monotonic() < grant_until:
            spared = leaving & {ticket.id for ticket in as_resource(record).fitting()}
        leaving = (leaving - spared).union(abandoned)

        def free_slots(current: JobRecord) -> JobRecord:
            for _, holder in record.holders():
                if (entry := abandoned.get(holder.ticket.id)) is not None:
                    remove = removal_edit(state, holder.ticket.id, detaches=entry.detaches)
                    current, _ = remove(current)
            return current

        new = release_atomically(record, free_slots, leaving, wall=state.clock.wall())
        for notice in record.evicted:
            if notice.ticket in abandoned:
                new = acknowledge_eviction(new, notice.ticket)
        return new, Withdrawal(record, frozenset(abandoned), bool(spared))

    while True:
        update = yield from update_record(state, session, vm, edit, deadline=deadline, ended=ended)
        state.cleanup.mark_removed(vm, update.result.abandoned)
        if not update.result.spared:
            return update


def abandon_later(
    state: ClientState, vm: str, ticket_id: str, *, detaches: bool, may_orphan: bool
) -> None:
    """Stop tracking the ticket's job, if it is held, and remove the ticket in the background.

    With ``detaches``, an async job stays in the record without an owner. With ``may_orphan``, the
    job would outlive the session, so the removal is still attempted after the session has ended.
    """
    state.holdings.abandon(vm, ticket_id)
    state.schedule_cleanup(vm, ticket_id, detaches=detaches, may_orphan=may_orphan)


def abandon_now(
    state: ClientState,
    session: Session,
    vm: str,
    ticket_id: str,
    *,
    detaches: bool = False,
    may_orphan: bool = False,
) -> Op[bool]:
    """Like `abandon_later`, but also try the removal now. Return False if it is still pending."""
    # Schedule the cleanup first, so that it still happens if the commit below is interrupted.
    abandon_later(state, vm, ticket_id, detaches=detaches, may_orphan=may_orphan)
    try:
        yield from withdraw_tickets(state, session, vm, state.clock.monotonic() + GRACE, GRACE)
    except SessionEnded:
        yield from lose_session(state, session, ENDED_BY_STORE)
    except (BackendUnavailable, OutcomeUnknown, RecordError, ClientClosed, CoalesceTimeout):
        return False
    return True


def clean_up_now(state: ClientState, job: HeldJob) -> Op[bool]:
    """Run the job's scheduled cleanup now. Return False if it is still pending."""
    if (entry := state.cleanup.pending.get((job.vm, job.ticket.id))) is None:
        return True  # background cleanup has done it, or the job's session has ended
    return (
        yield from abandon_now(
            state,
            job.session,
            job.vm,
            job.ticket.id,
            detaches=entry.detaches,
            may_orphan=entry.may_orphan,
        )
    )
