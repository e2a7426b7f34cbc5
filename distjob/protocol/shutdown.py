"""The end of a client: its session ends, and with it, at once, all that it holds and waits for.

A few records are rid of it by its own commits, and then the session ends. Of many the session ends
first, so that all VMs are free at once; what it has left in their records is taken out afterwards,
some at a time, in the name of a session that is opened for that.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from math import inf

from distjob.errors import BackendUnavailable, RecordError
from distjob.hooks import How
from distjob.protocol.coalesce import SHARED_ERRORS
from distjob.protocol.effects import CloseSession, Op, Within, perform
from distjob.protocol.fanout import run_concurrently
from distjob.protocol.keepalive import create_session
from distjob.protocol.lease import expire_hold_limits
from distjob.protocol.state import ClientState, Session
from distjob.protocol.update import GRACE, Edit, SessionEnded, removal_edit, update_record
from distjob.rules.async_job import at_once
from distjob.rules.record import JobRecord

MAX_SERIAL_RECORDS = 16
"""Records that are left one by one."""


def close(state: ClientState, why: str = "this client was closed", how: How = "closed") -> Op[None]:
    """End the session and all that is in its name. Heart and hands have stopped.

    Raises BackendUnavailable, OutcomeUnknown: the session then ends with its TTL.
    """
    session = state.session
    if session is None:
        yield from perform(Within(state.clock.monotonic() + GRACE))
        yield from close_lost_sessions(state, inf)
        return
    expire_hold_limits(
        state
    )  # it may be closed before the background woke and told what is lost already
    seen = dict(state.cache.snapshots)
    nobodys = {key: leftover.detaches for key, leftover in state.cleanup.pending.items()}
    nobodys.update(state.cleanup.in_flight)
    for held in state.holdings.being_ended():  # its own commit may come too late
        nobodys[held.vm, held.ticket.id] = held.detaches
    state.lose_session(session, why, how)
    state.cache.snapshots.update(seen)
    until = state.clock.monotonic() + state.ttl / 2
    first = dict.fromkeys([*(vm for vm, _ in nobodys), *session.in_doubt])
    """Here the session's end alone might leave an orphan that nobody knows of."""
    others = [vm for vm in seen if vm not in first]
    others.sort(key=lambda vm: not seen[vm].record.queue)  # some wait for these
    many = len(others) > MAX_SERIAL_RECORDS
    try:
        for vm in first if many else (*first, *others):
            edit = _leaving(state, session, {t: nobodys[v, t] for v, t in nobodys if v == vm})
            try:
                yield from update_record(state, session, vm, edit, deadline=until)
            except RecordError:
                continue  # with the session it is void, too
    except SessionEnded:
        return
    yield from perform(CloseSession(session.id))
    if many:
        yield from _tidy_up(state, session, others, until)


def _tidy_up(state: ClientState, ended: Session, vms: Sequence[str], until: float) -> Op[None]:
    """Take this session, which has ended, out of these records, in this order.

    What is not done by ``until`` is left to whoever asks for the VM, or sweeps.
    """

    def tidy(vm: str) -> Op[None]:
        with suppress(*SHARED_ERRORS):
            gone = frozenset((ended.id,))
            yield from update_record(
                state, heir, vm, lambda record: (record, None), deadline=until, ended=gone
            )

    with suppress(BackendUnavailable):
        sent = state.clock.monotonic()
        heir = Session((yield from create_session(state)), state.ttl, sent)
        yield from run_concurrently(state, map(tidy, vms), until)
        yield from perform(CloseSession(heir.id))


def close_lost_sessions(state: ClientState, now: float) -> Op[None]:
    """End in the store, too, the sessions that are `over`; what fails stays to be done.

    A store may keep them for longer than a TTL: etcd's next leader renews all that there are.
    """
    for session in tuple(state.sessions.lost):
        if now < session.released_at:
            continue
        with suppress(BackendUnavailable):
            yield from perform(CloseSession(session.id))
            if session in state.sessions.lost:  # it may have been pushed out meanwhile
                state.sessions.lost.remove(session)


def _leaving(state: ClientState, session: Session, leftovers: dict[str, bool]) -> Edit[None]:
    """Void all of this session's; but an async job whose end was begun ends, and is no orphan."""

    def free(record: JobRecord) -> JobRecord:
        running = record.async_
        if running and running.ticket.id in leftovers:  # all else goes with the session
            ticket_id = running.ticket.id
            record, _ = removal_edit(state, ticket_id, detaches=leftovers[ticket_id])(record)
        return record.evict((session.id,), wall=state.clock.wall())

    def leave(record: JobRecord) -> tuple[JobRecord, None]:
        waiting = [ticket.id for ticket in record.queue if ticket.session == session.id]
        return at_once(record, free, waiting, wall=state.clock.wall()), None

    return leave
