"""Waiting in line.

A waiter is woken by whoever lets it in, in this process or another. It looks by itself only where
no message could come: when the session it watches (see line.py) should have ended, and after half
a TTL of silence.
"""

from __future__ import annotations

from itertools import pairwise
from math import inf

from distjob.errors import BackendUnavailable, ClientClosed
from distjob.protocol.coalesce import TooLate, shared
from distjob.protocol.effects import Interrupt, Op, Receive, Remaining, Wait, ask
from distjob.protocol.hearing import hear
from distjob.protocol.parts import Session, View, Waiter
from distjob.protocol.state import HANDS, ClientState
from distjob.protocol.tries import LONG
from distjob.protocol.update import NOBODY, SessionEnded, change, look
from distjob.rules.pause import due
from distjob.rules.record import JobRecord
from distjob.rules.wakeups import watched

RETRY = 0.25
"""Seconds until a waiter tries again what the store did not answer."""
AFTER = 0.005
"""Seconds past the moment at which a session should have ended, to find it ended."""
FRESH = 0.5
"""Seconds for which one who has just got in line is taken to live: half of the second by which a
dead controller's jobs may outlast its session."""


def wait_in_line(
    me: ClientState, session: Session, vm: str, ticket_id: str, view: View, *, until: float
) -> Op[View]:
    """Until the ticket does not wait any more, or ``until``; returns the view that says so.

    Raises SessionEnded, ClientClosed, RecordError; OutcomeUnknown of an eviction.
    """
    waiter = me.enroll(vm, ticket_id)
    watching = _trusted(me, view.record, ticket_id)
    probe_at = me.clock.monotonic() + FRESH if watching else 0.0
    waiter.read_at = me.clock.monotonic() + me.ttl / 2
    while view.record.waits(ticket_id):
        now = me.clock.monotonic()
        if me.closing:
            raise ClientClosed(f"VM {vm!r}: this client was closed while it waited")
        if not session.holds(now):
            raise SessionEnded
        if now >= until:
            return view
        latest = me.views.get(vm)
        if latest is not None and latest.version > view.version:
            view, waiter.read_at = latest, now + me.ttl / 2
            continue
        watch = watched(view.record, ticket_id)
        try:
            if watch != watching or now >= probe_at or waiter.doubts:
                ended, soonest = yield from _ask_for(me, waiter, watch)
                watching, probe_at = watch, me.clock.monotonic() + soonest + AFTER
                if ended:
                    view = yield from _evict(me, session, vm, ended, until)
                continue
            if waiter.missed or now >= waiter.read_at:
                silent = now >= waiter.read_at
                view = yield from _look_again(me, session, vm, waiter, until, silent=silent)
                continue
            soonest = min(until, probe_at, waiter.read_at, session.deadline)
            claim_at = _claim_at(me, view.record, ticket_id)
            if now >= claim_at:
                view = yield from _evict(me, session, vm, NOBODY, until)
                continue
            yield from _listen(me, session, waiter, min(soonest, claim_at))
        except (BackendUnavailable, TooLate):
            waiter.missed = True
            yield from ask(Wait(min(RETRY, until - now)))
            continue
        waiter.rest()
        if vm not in me.views:
            waiter.missed = True
    return view


def _claim_at(me: ClientState, record: JobRecord, ticket_id: str) -> float:
    """Return when a waiter that only a pause keeps waiting grants itself the job; else infinity."""
    if me.pauses and any(ticket.id == ticket_id for ticket in due(record)):
        return me.paused_until
    return inf


def _trusted(me: ClientState, record: JobRecord, ticket_id: str) -> frozenset[str]:
    """Whom a newcomer need not ask for at once: the one before it, if that has only just come.

    The store saw him live then. In a crowd these questions would be a third of all requests, and
    hold up the holder's end. The first few ask in any case: on them rests the next grant.
    """
    for before, ticket in pairwise(record.queue[LONG - 1 :]):
        if ticket.id == ticket_id and abs(me.clock.wall() - before.asked) < FRESH:
            return watched(record, ticket_id)
    return NOBODY


def _listen(me: ClientState, session: Session, waiter: Waiter, until: float) -> Op[None]:
    """Until something may have changed for this waiter, or ``until``.

    Of those who wait in this client, whoever finds nobody receiving receives, for all: so the
    usual waiter hears itself that it was let in, and no thread has to wake another.
    """
    if me.receiver is not None:
        if me.receiver is HANDS:
            yield from ask(Interrupt())  # it makes room for one who waits
        yield from ask(Wait(until - me.clock.monotonic(), waiter.signal))
        return
    me.receiver = waiter
    try:
        while not waiter.woken and (seconds := until - me.clock.monotonic()) > 0:
            events = yield from ask(Receive(session.id, seconds))
            for event in events:
                hear(me, event)
            if not events:
                return
    finally:
        me.receiver = None  # before any call, out of which a signal's handler could raise
        me.deaf_since = me.clock.monotonic()


def probe(me: ClientState, sessions: frozenset[str]) -> Op[tuple[frozenset[str], float]]:
    """Which of them have ended, and the seconds until the first of the others could."""
    if not sessions:
        return NOBODY, me.ttl
    remaining = yield from ask(Remaining(sessions))
    ended = frozenset(session for session in sessions if remaining.get(session, 0.0) <= 0)
    return ended, min((remaining[session] for session in sessions - ended), default=0.0)


def the_dead(me: ClientState, record: JobRecord) -> Op[frozenset[str]]:
    """If one who holds has ended, all in the record that have; the holders are asked for first."""
    holders = frozenset(holder.ticket.session for holder in record.owners())
    ended, _ = yield from probe(me, holders)
    if ended:
        ended, _ = yield from probe(me, record.sessions())
    return ended


def _ask_for(
    me: ClientState, waiter: Waiter, watch: frozenset[str]
) -> Op[tuple[frozenset[str], float]]:
    """`probe` those whom it watches; a doubt about them stays until it was answered."""
    if not waiter.doubts and (seconds := me.lately.surely(watch)) > 0:
        return NOBODY, seconds
    waiter.doubts = False
    me.lately.asks(watch)
    try:
        ended, soonest = yield from probe(me, watch)
        me.lately.lives(watch - ended, soonest)
        return ended, soonest
    except BaseException:
        waiter.doubts = True
        raise


def _look_again(
    me: ClientState, session: Session, vm: str, waiter: Waiter, until: float, *, silent: bool
) -> Op[View]:
    """Read the record, for all of this client that wait for ``vm``.

    ``silent``: nothing was heard for so long that whoever watches a holder may be stuck, or dead.
    """

    def steps() -> Op[View]:
        view = yield from look(me, vm)
        if silent and (ended := (yield from the_dead(me, view.record))):
            view = yield from _evict(me, session, vm, ended, until)
        elif silent and me.pauses and due(view.record):  # the due waiter may be stuck
            view = yield from _evict(me, session, vm, NOBODY, until)
        for one in me.waiters.get(vm, {}).values() if silent else ():
            one.read_at = me.clock.monotonic() + me.ttl / 2
        return view

    waiter.missed = False
    try:
        patience = me.clock.monotonic() + me.ttl / 2
        return (yield from shared(me, ("look", vm, silent), steps, patience))
    except BaseException:
        waiter.missed = True  # for another, if this one gives up
        raise


def _evict(
    me: ClientState, session: Session, vm: str, ended: frozenset[str], until: float
) -> Op[View]:
    """Remove the ``ended`` sessions, if any, and grant the jobs that can start."""
    changed = yield from change(
        me, session, vm, lambda record: (record, None), until=until, ended=ended
    )
    return changed.view
