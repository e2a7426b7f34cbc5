"""Remove this client's unwanted tickets from a VM's record, all in one commit.

There are two kinds of unwanted tickets:

- *Timed-out* waiters leave the queue, but keep a job that was granted at the last moment. A waiter
  that only needs further commits to start (`Record.fitting`) stays until they have granted it.
- *Abandoned* tickets have no caller any more, because the call was cancelled or the lease was
  garbage-collected. They are removed whether they wait or hold, and stay in `Cleanup.pending` until
  that has succeeded.
"""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

from distjob.protocol.coalesce import CoalesceTimeout, coalesce
from distjob.protocol.effects import Op
from distjob.protocol.retry import ENDED_BY_STORE, GRACE, STORE_ERRORS, SessionEnded, lose_session
from distjob.protocol.state import ClientState, HeldJob, Session
from distjob.protocol.update import NO_SESSIONS, UpdateResult, removal_edit, update_record
from distjob.protocol.wait import find_expired
from distjob.rules.eviction import acknowledge_eviction, cancellations_of, release_atomically
from distjob.rules.keys import Key
from distjob.rules.queue import Record

GRANT_PERIOD = GRACE / 2
"""Seconds for which a withdrawal grants the waiters ahead of a timed-out one."""


class Withdrawal(NamedTuple):
    """The result of the edit that withdraws tickets."""

    before: Record
    """The record before the tickets were removed."""
    abandoned: frozenset[str]
    """The ids of the abandoned tickets that the edit has removed, or has not found."""
    spared: bool
    """A timed-out waiter stays in the queue, because there is room for it."""


def withdraw_tickets(
    state: ClientState, session: Session, key: Key, deadline: float, timeout: float
) -> Op[UpdateResult[Withdrawal]]:
    """Remove all timed-out and abandoned tickets of this client from the record of ``key``.

    Concurrent callers share one commit and its outcome. If a waiter has timed out, the commit also
    removes expired sessions: if only they block the waiter, it gets its job after all.

    ``deadline`` limits the retries while the store is unreachable. ``timeout`` is the number of
    seconds to wait for another caller's commit. Raises `CoalesceTimeout` after that, and the errors
    of `update_record`.
    """
    operation = partial(_withdraw, state, session, key, deadline)
    return coalesce(
        state, ("withdraw", key, session.id), operation, state.clock.monotonic() + timeout
    )


def _withdraw(
    state: ClientState, session: Session, key: Key, deadline: float
) -> Op[UpdateResult[Withdrawal]]:
    ended = NO_SESSIONS
    if any(waiter.timed_out for waiter in state.waiting.by_key.get(key, {}).values()):
        ended = yield from find_expired(state, state.cache.last(key).record)
    grant_until = state.clock.monotonic() + GRANT_PERIOD

    def edit(record: Record) -> tuple[Record, Withdrawal]:
        abandoned = state.cleanup.pending_on(key)
        state.cleanup.note_aborted(cancellations_of(record, abandoned))
        waiters = state.waiting.by_key.get(key, {})
        leaving = {ticket_id for ticket_id, waiter in waiters.items() if waiter.timed_out}
        spared = set()
        if leaving and not state.paused() and state.clock.monotonic() < grant_until:
            spared = leaving & {ticket.id for ticket in record.fitting()}
        leaving = (leaving - spared).union(abandoned)

        def free_slots(current: Record) -> Record:
            for _, holder in record.holders():
                if (entry := abandoned.get(holder.ticket.id)) is not None:
                    remove = removal_edit(
                        state, holder.ticket.id, detaches=entry.detaches, cause=entry.cause
                    )
                    current, _ = remove(current)
            return current

        new = release_atomically(record, free_slots, leaving, wall=state.clock.wall())
        new = acknowledge_eviction(new, *abandoned)
        return new, Withdrawal(record, frozenset(abandoned), bool(spared))

    while True:
        earlier = state.cleanup.pending_on(key)
        update = yield from update_record(state, session, key, edit, deadline=deadline, ended=ended)
        removed = update.result.abandoned
        if not update.committed:
            # A read can be older than the grant of a ticket that was abandoned during the update.
            removed = removed.intersection(earlier)
        state.cleanup.mark_removed(key, removed)
        if not update.result.spared:
            return update


def abandon_later(
    state: ClientState, key: Key, ticket_id: str, *, detaches: bool, may_orphan: bool
) -> None:
    """Stop tracking the ticket's job, if it is held, and remove the ticket in the background.

    With ``detaches``, an async job stays in the record without an owner. With ``may_orphan``, the
    job would outlive the session, so the removal is still attempted after the session has ended.
    """
    # In this order, the ticket is removed even if a signal handler raises in between.
    state.schedule_cleanup(key, ticket_id, detaches=detaches, may_orphan=may_orphan)
    state.holdings.abandon(key, ticket_id)


def abandon_now(
    state: ClientState,
    session: Session,
    key: Key,
    ticket_id: str,
    *,
    detaches: bool = False,
    may_orphan: bool = False,
) -> Op[bool]:
    """Like `abandon_later`, but also try the removal now. Return False if it is still pending."""
    # Schedule the cleanup first, so that it still happens if the commit below is interrupted.
    abandon_later(state, key, ticket_id, detaches=detaches, may_orphan=may_orphan)
    try:
        yield from withdraw_tickets(state, session, key, state.clock.monotonic() + GRACE, GRACE)
    except SessionEnded:
        yield from lose_session(state, session, ENDED_BY_STORE)
    except (*STORE_ERRORS, CoalesceTimeout):
        return False
    return True


def clean_up_now(state: ClientState, job: HeldJob) -> Op[bool]:
    """Run the job's scheduled cleanup now. Return False if it is still pending."""
    if (entry := state.cleanup.pending.get((job.key, job.ticket.id))) is None:
        return True  # background cleanup has done it, or the job's session has ended
    return (
        yield from abandon_now(
            state,
            job.session,
            job.key,
            job.ticket.id,
            detaches=entry.detaches,
            may_orphan=entry.may_orphan,
        )
    )
