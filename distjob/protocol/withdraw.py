"""Leaving a VM's record: all that one client takes out of it at one moment is one commit.

Some give up waiting, and keep the job if they are let in at the last moment. Others were given up:
cancelled, or garbage, they are among the leftovers until they are out.
"""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

from distjob.errors import BackendUnavailable, ClientClosed, OutcomeUnknown, RecordError
from distjob.protocol.coalesce import TooLate, shared
from distjob.protocol.effects import Op
from distjob.protocol.parts import IDLE, Session
from distjob.protocol.state import ClientState
from distjob.protocol.update import (
    GRACE,
    NOBODY,
    Changed,
    SessionEnded,
    change,
    dropping,
    forsake,
    lose,
)
from distjob.protocol.wait import the_dead
from distjob.rules.async_job import at_once
from distjob.rules.eviction import heard
from distjob.rules.record import JobRecord


class Left(NamedTuple):
    """What a commit by which some have left found."""

    record: JobRecord
    leftovers: frozenset[str]
    """Tickets that are nobody's any more."""


def take_out(
    me: ClientState, session: Session, vm: str, until: float, patience: float
) -> Op[Changed[Left]]:
    """Take out of ``vm``'s record all that this client leaves there, with all who do so now.

    Tries again until ``until``; waits for ``patience`` seconds for others' tries, which end as they
    do. If some give up waiting, the dead who may keep them out are taken out, too. Raises as
    `change` does, and `TooLate`.
    """
    steps = partial(_take_out, me, session, vm, until)
    return shared(me, ("out of", vm, session.id), steps, me.clock.monotonic() + patience)


def _take_out(me: ClientState, session: Session, vm: str, until: float) -> Op[Changed[Left]]:
    ended = NOBODY
    if any(waiter.leaves for waiter in me.waiters.get(vm, {}).values()):
        ended = yield from the_dead(me, me.views.get(vm, IDLE).record)

    def edit(record: JobRecord) -> tuple[JobRecord, Left]:
        nobodys = {ticket: left for (at, ticket), left in me.leftovers.items() if at == vm}
        gone = {ticket for ticket, waiter in me.waiters.get(vm, {}).items() if waiter.leaves}
        gone.update(nobodys)

        def free(held: JobRecord) -> JobRecord:
            for _, holder in record.holders():
                if (left := nobodys.get(holder.ticket.id)) is not None:
                    held, _ = dropping(me, holder.ticket.id, gives_back=left.gives_back)(held)
            return held

        new = at_once(record, free, gone, wall=me.clock.wall())
        for told in record.evicted:
            if told.ticket in nobodys:
                new = heard(new, told.ticket)
        return new, Left(record, frozenset(nobodys))

    changed = yield from change(me, session, vm, edit, until=until, ended=ended)
    for ticket in changed.found.leftovers:
        me.leftovers.pop((vm, ticket), None)
    return changed


def abandon(
    me: ClientState,
    session: Session,
    vm: str,
    ticket_id: str,
    *,
    gives_back: bool = False,
    outlives: bool = False,
) -> Op[bool]:
    """Take the ticket out, held or waiting; False if that is left to the hands."""
    forsake(me, vm, ticket_id, gives_back=gives_back, outlives=outlives)  # for a second Ctrl-C
    try:
        yield from take_out(me, session, vm, me.clock.monotonic() + GRACE, GRACE)
    except SessionEnded:
        yield from lose(me, session, "the store ended it")
    except (BackendUnavailable, OutcomeUnknown, RecordError, ClientClosed, TooLate):
        return False  # it stays among the leftovers
    return True
