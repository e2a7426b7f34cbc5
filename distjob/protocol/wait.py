"""Waiting in line.

A waiter is woken by whoever lets it in, in this process or another. It looks by itself only where
no message could come: when the session it watches (see line.py) should have ended, and after half
a TTL of silence.
"""

from __future__ import annotations

from itertools import pairwise
from math import inf

from distjob.errors import BackendUnavailable, ClientClosed, RecordError
from distjob.protocol.coalesce import CoalesceTimeout, coalesce
from distjob.protocol.effects import Interrupt, Op, Receive, Remaining, Wait, perform
from distjob.protocol.state import HOUSEKEEPING, IDLE, ClientState, Session, Snapshot, Waiter
from distjob.protocol.update import (
    LONG_QUEUE,
    NO_SESSIONS,
    SessionEnded,
    read_record,
    update_record,
)
from distjob.rules.codec import decode
from distjob.rules.pause import due
from distjob.rules.record import JobRecord
from distjob.rules.wakeups import watched
from distjob.store import ABSENT, Ended, Event, Missed, Woken


def dispatch(state: ClientState, event: Event) -> None:
    """Have those look again whom this message may concern."""
    match event:
        case Woken(vm, version, value):
            _woken(state, vm, version, value)
        case Ended(session):
            state.liveness.discard(session)
            if state.session is not None and state.session.id == session:
                state.sessions.suspect_current(state.clock.monotonic())
            for vm, here in state.waiting.by_vm.items():
                record = state.cache.snapshots.get(vm, IDLE).record
                for ticket_id, waiter in here.items():
                    if record.waits(ticket_id) and session in watched(record, ticket_id):
                        waiter.request_probe()
        case Missed():
            state.liveness.clear()
            for vm, here in state.waiting.by_vm.items():
                state.waiting.request_read(vm)
                for waiter in here.values():
                    waiter.request_probe()  # an `Ended` may be lost, too
            state.holdings.request_read_all()
            if state.session is not None and not state.session.recently_renewed(
                state.clock.monotonic()
            ):
                state.sessions.suspect_current(
                    state.clock.monotonic()
                )  # its own end may be missed, too: asked now and then


def _woken(state: ClientState, vm: str, version: int, value: bytes | None) -> None:
    if vm in state.locks:
        state.cache.early_wakeups[vm] = version
    known = vm in state.waiting.by_vm or vm in state.cache.snapshots
    news = version > state.cache.stale_up_to.get(vm, ABSENT)
    try:
        if value is not None and (known or news):
            state.observe(vm, Snapshot(version, decode(vm, version, value), value))
            return
    except RecordError:
        pass  # whoever waits reads it again, and raises
    if vm not in state.cache.snapshots or state.cache.snapshots[vm].version < version:
        state.waiting.request_read(vm)
        state.holdings.request_read(vm, always=news and not known)


RETRY = 0.25
"""Seconds until a waiter tries again what the store did not answer."""
AFTER = 0.005
"""Seconds past the moment at which a session should have ended, to find it ended."""
TRUST_PERIOD = 0.5
"""Seconds for which one who has just got in line is taken to live: half of the second by which a
dead controller's jobs may outlast its session."""


def wait_in_queue(
    state: ClientState,
    session: Session,
    vm: str,
    ticket_id: str,
    view: Snapshot,
    *,
    deadline: float,
) -> Op[Snapshot]:
    """Until the ticket does not wait any more, or ``until``; returns the view that says so.

    Raises SessionEnded, ClientClosed, RecordError; OutcomeUnknown of an eviction.
    """
    until = deadline
    waiter = state.waiting.register(vm, ticket_id)
    watching = _trusted(state, view.record, ticket_id)
    probe_at = state.clock.monotonic() + TRUST_PERIOD if watching else 0.0
    waiter.poll_at = state.clock.monotonic() + state.ttl / 2
    while view.record.waits(ticket_id):
        now = state.clock.monotonic()
        if state.closing:
            raise ClientClosed(f"VM {vm!r}: this client was closed while it waited")
        if not session.is_valid(now):
            raise SessionEnded
        if now >= until:
            return view
        latest = state.cache.snapshots.get(vm)
        if latest is not None and latest.version > view.version:
            view, waiter.poll_at = latest, now + state.ttl / 2
            continue
        watch = watched(view.record, ticket_id)
        try:
            if watch != watching or now >= probe_at or waiter.needs_probe:
                ended, soonest = yield from _probe_watched(state, waiter, watch)
                watching, probe_at = watch, state.clock.monotonic() + soonest + AFTER
                if ended:
                    view = yield from _evict(state, session, vm, ended, until)
                continue
            if waiter.needs_read or now >= waiter.poll_at:
                silent = now >= waiter.poll_at
                view = yield from _look_again(state, session, vm, waiter, until, silent=silent)
                continue
            soonest = min(until, probe_at, waiter.poll_at, session.deadline)
            claim_at = _claim_at(state, view.record, ticket_id)
            if now >= claim_at:
                view = yield from _evict(state, session, vm, NO_SESSIONS, until)
                continue
            yield from _listen(state, session, waiter, min(soonest, claim_at))
        except (BackendUnavailable, CoalesceTimeout):
            waiter.needs_read = True
            yield from perform(Wait(min(RETRY, until - now)))
            continue
        waiter.clear_wakeup()
        if vm not in state.cache.snapshots:
            waiter.needs_read = True
    return view


def _claim_at(state: ClientState, record: JobRecord, ticket_id: str) -> float:
    """Return when a waiter that only a pause keeps waiting grants itself the job; else infinity."""
    if state.pauses and any(ticket.id == ticket_id for ticket in due(record)):
        return state.paused_until
    return inf


def _trusted(state: ClientState, record: JobRecord, ticket_id: str) -> frozenset[str]:
    """Whom a newcomer need not ask for at once: the one before it, if that has only just come.

    The store saw him live then. In a crowd these questions would be a third of all requests, and
    hold up the holder's end. The first few ask in any case: on them rests the next grant.
    """
    for before, ticket in pairwise(record.queue[LONG_QUEUE - 1 :]):
        if ticket.id == ticket_id and abs(state.clock.wall() - before.asked) < TRUST_PERIOD:
            return watched(record, ticket_id)
    return NO_SESSIONS


def _listen(state: ClientState, session: Session, waiter: Waiter, until: float) -> Op[None]:
    """Until something may have changed for this waiter, or ``until``.

    Of those who wait in this client, whoever finds nobody receiving receives, for all: so the
    usual waiter hears itself that it was let in, and no thread has to wake another.
    """
    if state.waiting.receiver is not None:
        if state.waiting.receiver is HOUSEKEEPING:
            yield from perform(Interrupt())  # it makes room for one who waits
        yield from perform(Wait(until - state.clock.monotonic(), waiter.signal))
        return
    state.waiting.receiver = waiter
    try:
        while not waiter.woken and (seconds := until - state.clock.monotonic()) > 0:
            events = yield from perform(Receive(session.id, seconds))
            for event in events:
                dispatch(state, event)
            if not events:
                return
    finally:
        state.waiting.receiver = (
            None  # before any call, out of which a signal's handler could raise
        )
        state.waiting.receive_stopped_at = state.clock.monotonic()


def probe(state: ClientState, sessions: frozenset[str]) -> Op[tuple[frozenset[str], float]]:
    """Which of them have ended, and the seconds until the first of the others could."""
    if not sessions:
        return NO_SESSIONS, state.ttl
    remaining = yield from perform(Remaining(sessions))
    ended = frozenset(session for session in sessions if remaining.get(session, 0.0) <= 0)
    return ended, min((remaining[session] for session in sessions - ended), default=0.0)


def find_expired(state: ClientState, record: JobRecord) -> Op[frozenset[str]]:
    """If one who holds has ended, all in the record that have; the holders are asked for first."""
    holders = frozenset(holder.ticket.session for holder in record.owners())
    ended, _ = yield from probe(state, holders)
    if ended:
        ended, _ = yield from probe(state, record.sessions())
    return ended


def _probe_watched(
    state: ClientState, waiter: Waiter, watch: frozenset[str]
) -> Op[tuple[frozenset[str], float]]:
    """`probe` those whom it watches; a doubt about them stays until it was answered."""
    if not waiter.needs_probe and (seconds := state.liveness.alive_for(watch)) > 0:
        return NO_SESSIONS, seconds
    waiter.needs_probe = False
    state.liveness.start_probe(watch)
    try:
        ended, soonest = yield from probe(state, watch)
        state.liveness.mark_alive(watch - ended, soonest)
        return ended, soonest
    except BaseException:
        waiter.needs_probe = True
        raise


def _look_again(
    state: ClientState, session: Session, vm: str, waiter: Waiter, until: float, *, silent: bool
) -> Op[Snapshot]:
    """Read the record, for all of this client that wait for ``vm``.

    ``silent``: nothing was heard for so long that whoever watches a holder may be stuck, or dead.
    """

    def steps() -> Op[Snapshot]:
        view = yield from read_record(state, vm)
        if silent and (ended := (yield from find_expired(state, view.record))):
            view = yield from _evict(state, session, vm, ended, until)
        elif silent and state.pauses and due(view.record):  # the due waiter may be stuck
            view = yield from _evict(state, session, vm, NO_SESSIONS, until)
        for one in state.waiting.by_vm.get(vm, {}).values() if silent else ():
            one.poll_at = state.clock.monotonic() + state.ttl / 2
        return view

    waiter.needs_read = False
    try:
        patience = state.clock.monotonic() + state.ttl / 2
        return (yield from coalesce(state, ("look", vm, silent), steps, patience))
    except BaseException:
        waiter.needs_read = True  # for another, if this one gives up
        raise


def _evict(
    state: ClientState, session: Session, vm: str, ended: frozenset[str], until: float
) -> Op[Snapshot]:
    """Remove the ``ended`` sessions, if any, and grant the jobs that can start."""
    changed = yield from update_record(
        state, session, vm, lambda record: (record, None), deadline=until, ended=ended
    )
    return changed.snapshot
