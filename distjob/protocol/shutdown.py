"""Close a client: end its session, and with it all of its jobs and requests.

With few records, the client first removes its tickets from each one and then closes the session.
With many, it closes the session first, which frees all VMs at once. It then opens a temporary
session to remove the leftover tickets concurrently.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from math import inf

from distjob.errors import BackendUnavailable, RecordError
from distjob.hooks import How
from distjob.protocol.coalesce import SHARED_ERRORS
from distjob.protocol.effects import CloseSession, Op, perform
from distjob.protocol.fanout import run_concurrently
from distjob.protocol.keepalive import create_session
from distjob.protocol.lease import expire_hold_limits
from distjob.protocol.retry import GRACE, SessionEnded
from distjob.protocol.state import ClientState, Session
from distjob.protocol.update import Edit, no_edit, removal_edit, update_record
from distjob.rules.eviction import release_atomically
from distjob.rules.keys import Key
from distjob.rules.queue import Record

MAX_SERIAL_RECORDS = 16
"""Up to this many records are updated one by one, before the session is closed."""


def close(
    state: ClientState, reason: str = "this client was closed", cause: How = "closed"
) -> Op[None]:
    """End the session and remove its tickets. The background loops must have stopped.

    The client's jobs are reported as lost, with ``reason`` as the text and ``cause`` as the code.

    Raises `BackendUnavailable` or `OutcomeUnknown` if the store fails. The session then expires
    after its TTL.
    """
    try:
        yield from _end_session(state, reason, cause)
        for extension in state.extensions:  # last, so that no waiter waits for it
            yield from extension.flush()
    finally:
        for extension in state.extensions:
            extension.closed()


def _end_session(state: ClientState, reason: str, cause: How) -> Op[None]:
    session = state.session
    if session is None:
        state.set_deadline(state.clock.monotonic() + GRACE)  # deadline for the requests
        yield from close_lost_sessions(state, inf)  # all of them, without waiting
        return
    # A job may have exceeded its maximum duration since the background loops last checked.
    expire_hold_limits(state)
    snapshots = dict(state.cache.snapshots)
    unfinished = _unfinished_tickets(state)
    state.lose_session(session, reason, cause)
    # Losing the session has cleared the cache, but the commits below start from these records.
    state.cache.restore(snapshots)
    deadline = state.clock.monotonic() + state.ttl / 2
    # On these VMs, closing the session alone could leave an orphan that no caller knows about.
    # `in_doubt` has the VMs with a commit whose outcome is unknown.
    in_doubt = (state.record_key(key.stored) for key in session.in_doubt if isinstance(key, Key))
    urgent = dict.fromkeys([*unfinished, *filter(None, in_doubt)])
    others = [key for key in snapshots if key not in urgent]
    others.sort(key=lambda key: not snapshots[key].record.queue)  # VMs with waiters first
    close_first = len(others) > MAX_SERIAL_RECORDS
    try:
        for key in urgent if close_first else (*urgent, *others):
            edit = _closing_edit(state, session, unfinished.get(key, {}))
            try:
                yield from update_record(state, session, key, edit, deadline=deadline)
            except RecordError:
                continue  # the tickets end with the session anyway
            except BackendUnavailable as error:
                if not error.full:  # a full store still lets the session end
                    raise
    except SessionEnded:
        return
    yield from perform(CloseSession(session.id))
    if close_first:
        yield from _remove_closed_session(state, session, others, deadline)


def _unfinished_tickets(state: ClientState) -> dict[Key, dict[str, bool]]:
    """Return the tickets that are being begun, ended or cleaned up, by VM and ticket id.

    The value says whether the ticket's async job must be detached instead of ended.
    """
    detaches = {ids: entry.detaches for ids, entry in state.cleanup.pending.items()}
    detaches.update(state.cleanup.in_flight)  # the tickets of begin calls in progress
    for held in state.holdings.being_ended():  # the session may close before the end is committed
        detaches[held.key, held.ticket.id] = held.detaches
    for held in state.holdings.jobs():
        if held.must_detach and not held.ended:  # a block of another task or thread is still open
            detaches[held.key, held.ticket.id] = True
        if (dependency := held.dependency or held.part_of) and dependency.ends_at_close(held):
            detaches[held.key, held.ticket.id] = False
    by_key: dict[Key, dict[str, bool]] = {}
    for (key, ticket_id), detach in detaches.items():
        by_key.setdefault(key, {})[ticket_id] = detach
    return by_key


def _closing_edit(state: ClientState, session: Session, unfinished: dict[str, bool]) -> Edit[None]:
    """Return an edit that removes all tickets of ``session``.

    An async job in ``unfinished`` is ended or detached, so that it does not become an orphan.
    Waiters are granted only after all removals, so that none overtakes an older one.
    """

    def free_slots(record: Record) -> Record:
        for ticket_id, detaches in unfinished.items():
            if record.async_holder(ticket_id):
                record, _ = removal_edit(state, ticket_id, detaches=detaches)(record)
        return record.evict((session.id,), wall=state.clock.wall())

    def edit(record: Record) -> tuple[Record, None]:
        waiting = [ticket.id for ticket in record.queue if ticket.session == session.id]
        return release_atomically(record, free_slots, waiting, wall=state.clock.wall()), None

    return edit


def _remove_closed_session(
    state: ClientState, closed: Session, keys: Sequence[Key], deadline: float
) -> Op[None]:
    """Remove the tickets of the ``closed`` session from the records of ``keys``, in this order.

    Tickets that remain at ``deadline`` are removed by the next request for their VM, or by another
    client's periodic scan of all VMs.
    """
    ended = frozenset((closed.id,))

    def remove(key: Key) -> Op[None]:
        # The update itself removes the tickets of the `ended` sessions, so it needs no edit.
        with suppress(*SHARED_ERRORS):  # errors of the store, the record or the session
            yield from update_record(state, temporary, key, no_edit, deadline=deadline, ended=ended)

    with suppress(BackendUnavailable):
        sent_at = state.clock.monotonic()
        temporary = Session((yield from create_session(state)), state.ttl, sent_at)
        yield from run_concurrently(state, map(remove, keys), deadline)
        yield from perform(CloseSession(temporary.id))


def close_lost_sessions(state: ClientState, now: float) -> Op[None]:
    """Close in the store the lost sessions whose jobs may go to other clients at ``now``.

    That is the case a little after a session's local deadline, so that holders have time to stop.

    A store may keep a session for longer than its TTL: a new etcd leader renews all of them. If the
    store is unreachable, the session is left for the next call.
    """
    for session in tuple(state.sessions.lost):
        if now < session.released_at:
            continue
        with suppress(BackendUnavailable):
            yield from perform(CloseSession(session.id))
            state.sessions.forget(session)
