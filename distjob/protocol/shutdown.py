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
from distjob.protocol.beside import all_of
from distjob.protocol.coalesce import FAILURES
from distjob.protocol.effects import CloseSession, Op, Within, ask
from distjob.protocol.keepalive import new_session
from distjob.protocol.limits import expire
from distjob.protocol.parts import Session
from distjob.protocol.state import ClientState
from distjob.protocol.update import GRACE, Edit, SessionEnded, change, dropping
from distjob.rules.async_job import at_once
from distjob.rules.record import JobRecord

FEW = 16
"""Records that are left one by one."""


def close(me: ClientState, why: str = "this client was closed", how: How = "closed") -> Op[None]:
    """End the session and all that is in its name. Heart and hands have stopped.

    Raises BackendUnavailable, OutcomeUnknown: the session then ends with its TTL.
    """
    session = me.session
    if session is None:
        yield from ask(Within(me.clock.monotonic() + GRACE))
        yield from end_lost(me, inf)
        return
    expire(me)  # it may be closed before the background woke and told what is lost already
    seen = dict(me.views)
    nobodys = {key: leftover.gives_back for key, leftover in me.leftovers.items()}
    nobodys.update(me.asking)
    for held in me.holdings.being_ended():  # its own commit may come too late
        nobodys[held.vm, held.ticket.id] = held.gives_back
    me.lose(session, why, how)
    me.views.update(seen)
    until = me.clock.monotonic() + me.ttl / 2
    first = dict.fromkeys([*(vm for vm, _ in nobodys), *session.doubts])
    """Here the session's end alone might leave an orphan that nobody knows of."""
    others = [vm for vm in seen if vm not in first]
    others.sort(key=lambda vm: not seen[vm].record.queue)  # some wait for these
    many = len(others) > FEW
    try:
        for vm in first if many else (*first, *others):
            edit = _leaving(me, session, {t: nobodys[v, t] for v, t in nobodys if v == vm})
            try:
                yield from change(me, session, vm, edit, until=until)
            except RecordError:
                continue  # with the session it is void, too
    except SessionEnded:
        return
    yield from ask(CloseSession(session.id))
    if many:
        yield from _tidy_up(me, session, others, until)


def _tidy_up(me: ClientState, ended: Session, vms: Sequence[str], until: float) -> Op[None]:
    """Take this session, which has ended, out of these records, in this order.

    What is not done by ``until`` is left to whoever asks for the VM, or sweeps.
    """

    def tidy(vm: str) -> Op[None]:
        with suppress(*FAILURES):
            gone = frozenset((ended.id,))
            yield from change(me, heir, vm, lambda record: (record, None), until=until, ended=gone)

    with suppress(BackendUnavailable):
        sent = me.clock.monotonic()
        heir = Session((yield from new_session(me)), me.ttl, sent)
        yield from all_of(me, map(tidy, vms), until)
        yield from ask(CloseSession(heir.id))


def end_lost(me: ClientState, now: float) -> Op[None]:
    """End in the store, too, the sessions that are `over`; what fails stays to be done.

    A store may keep them for longer than a TTL: etcd's next leader renews all that there are.
    """
    for session in tuple(me.lost):
        if now < session.over:
            continue
        with suppress(BackendUnavailable):
            yield from ask(CloseSession(session.id))
            if session in me.lost:  # it may have been pushed out meanwhile
                me.lost.remove(session)


def _leaving(me: ClientState, session: Session, leftovers: dict[str, bool]) -> Edit[None]:
    """Void all of this session's; but an async job whose end was begun ends, and is no orphan."""

    def free(record: JobRecord) -> JobRecord:
        running = record.async_
        if running and running.ticket.id in leftovers:  # all else goes with the session
            ticket_id = running.ticket.id
            record, _ = dropping(me, ticket_id, gives_back=leftovers[ticket_id])(record)
        return record.evict((session.id,), wall=me.clock.wall())

    def leave(record: JobRecord) -> tuple[JobRecord, None]:
        waiting = [ticket.id for ticket in record.queue if ticket.session == session.id]
        return at_once(record, free, waiting, wall=me.clock.wall()), None

    return leave
