"""The hands of a client: what is done in the background beside renewing the session.

They take out tickets that nobody has any more, write what progress is due, read what became of
jobs that may have been taken away, and listen while nobody waits. They outlive any error; one that
hangs holds up the others, and never the heart. The users' callbacks are an operation of their own.
"""

from __future__ import annotations

from math import inf

from distjob.errors import BackendUnavailable, ClientClosed, OutcomeUnknown, RecordError
from distjob.protocol.async_job import say_progress
from distjob.protocol.coalesce import TooLate
from distjob.protocol.effects import Call, Interrupt, Op, Receive, Report, Spawn, Wait, ask
from distjob.protocol.hearing import hear
from distjob.protocol.lease import leave
from distjob.protocol.limits import expire
from distjob.protocol.parts import Session
from distjob.protocol.shutdown import end_lost
from distjob.protocol.state import HANDS, ClientState
from distjob.protocol.sweep import next_sweep, sweep_in_turn
from distjob.protocol.tries import settle
from distjob.protocol.update import GRACE, SessionEnded, look, lose
from distjob.protocol.withdraw import take_out
from distjob.store import Missed

DEAF = 20
"""The part of a TTL for which nobody may listen while somebody waits."""
EXPECTED = (BackendUnavailable, OutcomeUnknown, RecordError, ClientClosed)
"""Errors of a chore that are no fault of ours: it is done later."""


def work(me: ClientState) -> Op[None]:
    """Until the client closes."""
    me.sweep_at = next_sweep(me)
    while not me.closing:
        me.stir.clear()
        me.hurry = False
        try:
            if me.session is None:
                yield from ask(Wait(me.ttl, me.stir))
            else:
                yield from _chores(me, me.session)
        except Exception as error:  # noqa: BLE001  whatever it is, the other chores are to be done
            if not isinstance(error, EXPECTED):
                yield from ask(Report("a chore in the background", error))
                hear(me, Missed())  # a message that was being heard is lost
            yield from ask(Wait(me.ttl / 20, me.stir))


def _chores(me: ClientState, session: Session) -> Op[None]:
    """One round."""
    expire(me)
    yield from _tidy(me, session)
    yield from say_progress(me)
    yield from _look_after(me)
    yield from end_lost(me, me.clock.monotonic())
    now = me.clock.monotonic()
    if now >= me.sweep_at:
        me.sweep_at = inf  # until that has come to its end
        yield from ask(Spawn(sweep_in_turn(me)))
    due = [me.sweep_at, now + me.ttl / (DEAF if me.waiters else 3), now + expire(me)]
    due += (lost.over for lost in me.lost if lost.over > now)
    due += (leftover.due for leftover in me.leftovers.values())
    due += (held.progress_due for held in me.holdings.unsaid)
    if me.holdings.suspects or me.session is not session:
        return
    if me.receiver is None and _must_listen(me):
        yield from _listen(me, session, max(0.0, min(due) - now))
    else:
        yield from ask(Wait(max(0.0, min(due) - now), me.stir))


def _must_listen(me: ClientState) -> bool:
    """Whoever waits listens for all, unless the store does not answer him."""
    if me.waiters:
        return me.clock.monotonic() >= me.deaf_since + me.ttl / DEAF
    return me.pushed or bool(me.holdings.by_vm)


def _listen(me: ClientState, session: Session, seconds: float) -> Op[None]:
    """Nobody waits: hear who takes one's jobs away, or asks for their end.

    A store that has to be polled is polled only while this client holds a job.
    """
    me.receiver = HANDS
    try:
        for event in (yield from ask(Receive(session.id, seconds))):
            hear(me, event)
    finally:
        me.receiver = None  # before any call, out of which a signal's handler could raise
        me.deaf_since = me.clock.monotonic()
        if me.waiters:
            me.let_receive()


def _tidy(me: ClientState, session: Session) -> Op[None]:
    """Take out tickets that nobody has any more, and settle what is in doubt besides.

    Those of an older session are void already, but for orphans. Raises BackendUnavailable,
    OutcomeUnknown.
    """
    now = me.clock.monotonic()
    for vm in dict.fromkeys(vm for (vm, _), left in me.leftovers.items() if left.due <= now):
        for key, leftover in me.leftovers.items():
            if key[0] == vm:
                me.leftovers[key] = leftover._replace(due=now + me.ttl / 20)  # if it fails
        try:
            yield from take_out(me, session, vm, now, GRACE)
        except SessionEnded:
            yield from lose(me, session, "the store ended it")
            return
        except (RecordError, TooLate):
            continue
    if session.doubts:
        yield from settle(session)


def _look_after(me: ClientState) -> Op[None]:
    """Read what became of jobs held here of which something was said."""
    for vm in list(me.holdings.suspects):
        mine = me.holdings.by_vm.get(vm, ())
        me.holdings.suspects.discard(vm)
        try:
            view = yield from look(me, vm)
        except BackendUnavailable:
            me.holdings.suspect(vm)
            raise
        except RecordError:
            continue  # whoever changes it next is told
        me.holdings.judge(vm, view.record, view.version)
        for held in mine:
            if not held.ended and view.record.holder_of(held.ticket.id) is None:
                me.holdings.take_away(held)


def call_users(me: ClientState) -> Op[None]:
    """Call the users' callbacks as they fall due, and end what nobody has, until it closes."""
    while not (me.closing or me.dropped):
        me.holdings.due.clear()
        expire(me)
        _leave_dropped(me)
        if (me.leftovers or me.holdings.calls) and me.receiver is HANDS:
            yield from ask(Interrupt())  # a callback may hang while jobs are to be ended
        yield from make_calls(me)
        yield from ask(Wait(min(me.ttl, expire(me)), me.holdings.due))


def _leave_dropped(me: ClientState) -> None:
    """Leave to the hands the jobs whose leases are garbage."""
    while me.holdings.dropped:
        leave(me, me.holdings.dropped.popleft())


def make_calls(me: ClientState) -> Op[None]:
    """The users' callbacks that are due."""
    while me.holdings.calls:
        callbacks, me.holdings.calls = tuple(me.holdings.calls), []
        yield from ask(Call(callbacks))
