"""Leaving a VM's record: all that one client takes out of it at one moment is one commit.

Some give up waiting, and keep the job if they are let in at the last moment. Others were given up:
cancelled, or garbage, they are among the leftovers until they are out.
"""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

from distjob.errors import BackendUnavailable, ClientClosed, OutcomeUnknown, RecordError
from distjob.protocol.coalesce import CoalesceTimeout, coalesce
from distjob.protocol.effects import Op
from distjob.protocol.state import IDLE, ClientState, Session
from distjob.protocol.update import (
    GRACE,
    NO_SESSIONS,
    SessionEnded,
    UpdateResult,
    abandon_later,
    lose_session,
    removal_edit,
    update_record,
)
from distjob.protocol.wait import find_expired
from distjob.rules.async_job import at_once
from distjob.rules.eviction import heard
from distjob.rules.record import JobRecord


class Left(NamedTuple):
    """What a commit by which some have left found."""

    record: JobRecord
    leftovers: frozenset[str]
    """Tickets that are nobody's any more."""


def withdraw_tickets(
    state: ClientState, session: Session, vm: str, until: float, patience: float
) -> Op[UpdateResult[Left]]:
    """Take out of ``vm``'s record all that this client leaves there, with all who do so now.

    Tries again until ``until``; waits for ``patience`` seconds for others' tries, which end as they
    do. If some give up waiting, the dead who may keep them out are taken out, too. Raises as
    `change` does, and `TooLate`.
    """
    steps = partial(_take_out, state, session, vm, until)
    return coalesce(state, ("out of", vm, session.id), steps, state.clock.monotonic() + patience)


def _take_out(
    state: ClientState, session: Session, vm: str, until: float
) -> Op[UpdateResult[Left]]:
    ended = NO_SESSIONS
    if any(waiter.timed_out for waiter in state.waiting.by_vm.get(vm, {}).values()):
        ended = yield from find_expired(state, state.cache.snapshots.get(vm, IDLE).record)

    def edit(record: JobRecord) -> tuple[JobRecord, Left]:
        nobodys = {ticket: left for (at, ticket), left in state.cleanup.pending.items() if at == vm}
        gone = {
            ticket for ticket, waiter in state.waiting.by_vm.get(vm, {}).items() if waiter.timed_out
        }
        gone.update(nobodys)

        def free(held: JobRecord) -> JobRecord:
            for _, holder in record.holders():
                if (left := nobodys.get(holder.ticket.id)) is not None:
                    held, _ = removal_edit(state, holder.ticket.id, detaches=left.detaches)(held)
            return held

        new = at_once(record, free, gone, wall=state.clock.wall())
        for told in record.evicted:
            if told.ticket in nobodys:
                new = heard(new, told.ticket)
        return new, Left(record, frozenset(nobodys))

    changed = yield from update_record(state, session, vm, edit, deadline=until, ended=ended)
    for ticket in changed.result.leftovers:
        state.cleanup.pending.pop((vm, ticket), None)
    return changed


def abandon_now(
    state: ClientState,
    session: Session,
    vm: str,
    ticket_id: str,
    *,
    detaches: bool = False,
    outlives: bool = False,
) -> Op[bool]:
    """Take the ticket out, held or waiting; False if that is left to the hands."""
    abandon_later(state, vm, ticket_id, detaches=detaches, outlives=outlives)  # for a second Ctrl-C
    try:
        yield from withdraw_tickets(state, session, vm, state.clock.monotonic() + GRACE, GRACE)
    except SessionEnded:
        yield from lose_session(state, session, "the store ended it")
    except (BackendUnavailable, OutcomeUnknown, RecordError, ClientClosed, CoalesceTimeout):
        return False  # it stays among the leftovers
    return True
