"""Every change of a record goes through `change`: one compare-and-set, repeated until it holds.

It starts from what this client saw last (nothing seen: an idle VM), so that the usual begin and
end are one round trip. A commit whose reply never came is settled first, by tries.py: then the
record is read, and the edit decides on what is certain. It knows no rule of jobs: the edit does.

A record that is too large for the store must not block its VM. So the commit is repeated without
the newest waiters, which then request their jobs again. Only a change that adds a waiter, or that
is too large even with an empty queue, raises `RecordError`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Generic, TypeAlias, TypeVar

import msgspec

from distjob.errors import BackendUnavailable, ClientClosed, RecordError
from distjob.hooks import Fate
from distjob.protocol.effects import Interrupt, Op, Read, Wait, ask
from distjob.protocol.parts import IDLE, Session, View
from distjob.protocol.state import HANDS, ClientState
from distjob.protocol.tries import Tries, settle
from distjob.protocol.turns import NoTurn, Turn
from distjob.rules.async_job import clear, detach
from distjob.rules.codec import decode
from distjob.rules.pause import pause, resume
from distjob.rules.record import JobRecord
from distjob.rules.ticket import AsyncHolder
from distjob.store import Committed, Paused, Settled, Stale, Versioned

R = TypeVar("R")

Edit: TypeAlias = Callable[[JobRecord], tuple[JobRecord, R]]
"""From a record to the next, and what was found in it; the same object means: nothing to change."""

NOBODY: frozenset[str] = frozenset()

GRACE = 1.0
"""Seconds that a store which does not answer is given by a call that does not wait for its job."""


class SessionEnded(Exception):
    """The store says that the author's own session has ended."""

    def __init__(self, unheard: tuple[Any, ...] = ()) -> None:
        super().__init__()
        self.unheard = unheard
        """As `Changed.unheard`."""


class Changed(msgspec.Struct, Generic[R], frozen=True):
    """How a change came out."""

    view: View
    found: R
    """What the edit found in the record that it was made of, or that needs no change."""
    made: bool
    """A commit of this call made it. If not, the edit found nothing to change, on a record that
    the store gave in this call.
    """
    unheard: tuple[R, ...]
    """What the edit found in earlier tries of this call whose reply was lost, and which may have
    been made: the record has changed since.
    """


def lose(me: ClientState, session: Session, why: str) -> Op[None]:
    """The session has ended: let the heart know, and who waits, whoever of them receives."""
    me.lose(session, why)
    yield from ask(Interrupt())


def live_session(me: ClientState, until: float) -> Op[Session]:
    """The session, waiting for the heart to open one; raises BackendUnavailable, ClientClosed."""
    while True:
        me.check_open()
        session = me.session
        if session is not None and session.holds(me.clock.monotonic()):
            return session
        if session is not None:  # woken from a sleep before the heart was
            yield from lose(me, session, session.late)
        seconds = until - me.clock.monotonic()
        if seconds <= 0:
            raise BackendUnavailable(
                "this client's session has ended and the store has not opened another yet"
                f"{me.trouble}"
            )
        yield from ask(Wait(seconds, me.ready))


def change(
    me: ClientState,
    session: Session,
    vm: str,
    edit: Edit[R],
    *,
    until: float,
    ended: frozenset[str] = NOBODY,
    in_turn: bool = False,
) -> Op[Changed[R]]:
    """Make ``edit`` of ``vm``'s record hold, and wake whom it concerns.

    ``ended``: sessions known to have ended, evicted in the same commit. While the store can't be
    reached it tries again until ``until``, at least once. ``in_turn``: raise NoTurn if others of
    this client have had the VM until then; else it goes on all the same.

    Raises SessionEnded; BackendUnavailable, ClientClosed (nothing was changed), OutcomeUnknown,
    RecordError. A commit of which nobody knows stays in doubt (`Session.doubts`).
    """
    mine = Turn()
    try:
        if turn := me.turns.take(vm, mine):
            yield from ask(Wait(max(0.0, until - me.clock.monotonic()), turn))
            if in_turn and not me.turns.has(vm, mine):
                raise NoTurn
        else:
            me.early.pop(vm, None)
        return (yield from _change(me, session, vm, edit, until=until, ended=ended))
    finally:
        try:
            me.turns.leave(vm, mine)
        except BaseException:  # out of a signal's handler
            me.turns.leave(vm, mine)
            raise


def _change(  # noqa: C901, PLR0912  one branch for each reply of the store
    me: ClientState,
    session: Session,
    vm: str,
    edit: Edit[R],
    *,
    until: float,
    ended: frozenset[str],
) -> Op[Changed[R]]:
    view = me.views.get(vm) or me.lately.seen(vm)
    certain = must_read = False
    tries: Tries[R] = Tries(me, session, vm, until)
    while True:
        try:
            if vm in session.doubts:
                yield from settle(session)
            if must_read or tries.doubted:
                view, certain, must_read = (yield from look(me, vm)), True, False
                tries.looked(view.version)
            wall = me.clock.wall()
            old = pause(view.record) if me.paused() else view.record
            record = old.evict(ended, wall=wall) if ended else old
            new, found = edit(record.promote(wall))  # requests of a tail may start
            if new is old and not tries.rewrites(old) and not tries.must_notify(view):
                if certain and vm not in session.doubts:  # no commit was given up since the look
                    return Changed(view, found, made=False, unheard=tries.unheard)
                must_read = True
                continue
            new = tries.fit(view.record, resume(new))
            sent = tries.request(view, new, ended)
            reply = yield from tries.send(sent, view.version, found)
        except (BackendUnavailable, ClientClosed) as error:
            yield from tries.failed(error)
            continue
        except RecordError as error:
            tries.make_room(error, current=certain)
            must_read = not certain
            continue
        if isinstance(reply, Committed):
            if ended:  # our own were told of when they were lost
                _tell(me, vm, view.record, ended - {session.id for session in me.lost})
            view = IDLE if new.idle else View(reply.version, new.at(reply.version))
            me.saw(vm, view, reply.version)
            return Changed(view, found, made=True, unheard=tries.unheard)
        if isinstance(reply, Stale | Versioned):  # another was first; or it has our line now
            view, certain = _view(vm, reply), True
            yield from saw(me, vm, view)
            tries.overtaken(view.record, wall)
        elif isinstance(reply, Paused):  # the next try makes the same change without a grant
            me.paused_until, me.paused_why = me.clock.monotonic() + reply.seconds, reply.why
        elif isinstance(reply, Settled):
            continue  # by another task of this session; nothing was changed
        elif session.id in reply.sessions:
            raise SessionEnded(tries.unheard)
        else:
            ended |= reply.sessions


def _tell(me: ClientState, vm: str, record: JobRecord, ended: frozenset[str]) -> None:
    """The hooks, of each that was taken out of ``record``; one that held two slots is one."""
    holders = {holder.ticket.id: holder for holder in record.owners()}
    for holder in holders.values():
        if holder.ticket.session in ended:
            outlives = isinstance(holder, AsyncHolder) and holder.outlives
            fate: Fate = "orphaned" if outlives else "ended"
            me.holdings.tell_evicted(vm, holder.ticket, holder.since, holder.token, fate)
    for ticket in record.queue:
        if ticket.session in ended:
            me.holdings.tell_evicted(vm, ticket, ticket.asked, 0, "ended")


def dropping(me: ClientState, ticket_id: str, *, gives_back: bool) -> Edit[None]:
    """Take a ticket out that nobody has any more; what it has adopted stays, without an owner."""

    def drop(record: JobRecord) -> tuple[JobRecord, None]:
        wall = me.clock.wall()
        if gives_back:
            return detach(record, ticket_id, wall=wall) or record, None
        return clear(record, ticket_id, wall=wall), None

    return drop


def forsake(me: ClientState, vm: str, ticket_id: str, *, gives_back: bool, outlives: bool) -> None:
    """Hold it no more, if it was held, and let the hands take it out: as `ClientState.leave`."""
    me.holdings.forsake(vm, ticket_id)
    me.leave(vm, ticket_id, gives_back=gives_back, outlives=outlives)


def look(me: ClientState, vm: str) -> Op[View]:
    """Read ``vm``'s record. Raises BackendUnavailable, RecordError."""
    view = _view(vm, (yield from ask(Read(vm))))
    yield from saw(me, vm, view)
    return view


def _view(vm: str, stored: Stale | Versioned) -> View:
    return View(stored.version, decode(vm, stored.version, stored.value), stored.value)


def saw(me: ClientState, vm: str, view: View) -> Op[None]:
    """Keep what the store has answered; if it leaves something to hands that listen, rouse them."""
    me.saw(vm, view)
    if me.hurry and me.receiver is HANDS:
        me.hurry = False
        yield from ask(Interrupt())
