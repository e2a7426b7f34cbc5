"""Wait in a VM's queue, and dispatch the store's messages.

The commit that grants a waiter its job also sends it a wake-up, so a waiter normally sends no
requests. But a client that dies commits nothing. Each waiter therefore *watches* the sessions ahead
of it (see rules/wakeups.py): it probes them when they could have expired, and removes those that
have. As a last resort, it reads the record after half a TTL without any message.

Messages are only hints. The next commit checks their content, and a lost message only costs time.

To *probe* a session is to ask the store whether it is alive. The *receiver* is the one operation of
the client that reads the store's messages.
"""

from __future__ import annotations

from math import inf

from distjob._util.unwatched import Unwatched
from distjob.errors import BackendUnavailable, ClientClosed, RecordError
from distjob.protocol.coalesce import CoalesceTimeout, coalesce
from distjob.protocol.commit import LONG_QUEUE
from distjob.protocol.effects import Interrupt, Op, Receive, Remaining, Wait, perform
from distjob.protocol.retry import GRACE, SessionEnded
from distjob.protocol.state import HOUSEKEEPING, ClientState, Session, Snapshot, Waiter
from distjob.protocol.state.waiters import QueueView
from distjob.protocol.update import NO_SESSIONS, no_edit, read_record, update_record
from distjob.rules.keys import Key
from distjob.rules.queue import Record
from distjob.rules.wakeups import watched
from distjob.store import ABSENT, Ended, Event, Missed, Woken

RETRY_DELAY = 0.25
"""Seconds after which a waiter repeats a request that the store did not answer."""
PROBE_DELAY = 0.005
"""Seconds after a session's expected expiry at which it is probed, so that it has expired."""
FIRST_PROBE_DELAY = 0.5
"""Seconds for which a waiter far back in a long queue postpones its first probe.

Under contention these probes would be a third of all requests, and would delay the holder's end.
A dead client's jobs may outlast its session by one second; this delay uses half of that time.
"""


class BlockerCheck:
    """Removes holders that only another record shows to be obsolete. A VM has no such holders."""

    __slots__ = ()

    def due_at(self, record: Record, ticket_id: str) -> float:  # noqa: ARG002
        """Return when this waiter must call `run`, on the local clock."""
        return inf

    def poll_interval(self, state: ClientState, _session: Session, _record: Record, /) -> float:
        """Return the seconds without a message after which a waiter reads and checks the record."""
        return state.ttl / 2

    def run(
        self, _state: ClientState, _session: Session, _key: Key, _record: Record, _until: float, /
    ) -> Op[Snapshot | None]:
        """Remove the record's obsolete holders. Return the new record, if there were any."""
        yield from ()
        return None


class Supervisor:
    """Does other work of a call while one of its requests waits. This one has none."""

    __slots__ = ()

    prepares = False
    """The request joins a queue only after `prepare`."""

    def prepare(self, _state: ClientState, _ticket_id: str, /) -> Op[None]:
        """Do the work that must precede the wait. Any exception ends the request."""
        yield from ()

    def due_at(self, state: ClientState, waiter: Waiter) -> float:  # noqa: ARG002
        """Return when to call `run`, on the local clock. It is asked again at every wake-up."""
        return inf

    def run(self, _state: ClientState, _record: Record, _ticket_id: str, /) -> Op[None]:
        """Do the work. Any exception but `BackendUnavailable` withdraws the request."""
        yield from ()


NO_SUPERVISOR = Supervisor()


def wait_in_queue(  # noqa: C901, PLR0912, PLR0915  one branch for each reason to wake up
    state: ClientState,
    session: Session,
    key: Key,
    ticket_id: str,
    snapshot: Snapshot,
    *,
    deadline: float,
    check: BlockerCheck,
    supervisor: Supervisor = NO_SUPERVISOR,
) -> Op[QueueView]:
    """Wait until the ticket has left the queue or ``deadline`` passes. Return the last record.

    Raises:
        SessionEnded: ``session`` has ended.
        ClientClosed: The client is closing.
        RecordError: The record is unreadable.
        OutcomeUnknown: A commit that removes an expired session got no reply.
    """
    waiter = state.waiting.register(key, ticket_id)
    waiter.see(snapshot)
    position = waiter.view.positions.get(ticket_id, 0)
    probed = watched(snapshot.record, position) if position >= LONG_QUEUE else NO_SESSIONS
    probe_at = state.clock.monotonic() + FIRST_PROBE_DELAY if probed else 0.0
    waiter.poll_at = state.clock.monotonic() + check.poll_interval(state, session, snapshot.record)
    del snapshot  # only `waiter.view` may keep a record, because a sleeping waiter's is replaced
    while ticket_id in waiter.view.positions:
        now = state.clock.monotonic()
        if state.closing:
            raise ClientClosed(f"{key}: this client was closed while it waited for the job")
        if not session.is_valid(now):
            raise SessionEnded
        if now >= deadline:
            break
        if _see_newer_record(state, key, waiter):
            waiter.poll_at = now + check.poll_interval(state, session, waiter.view.record)
            continue
        position = waiter.view.positions[ticket_id]
        waiter.delays.note(waiter.view.record, position, state.clock.wall())
        sessions = watched(waiter.view.record, position)
        try:
            if sessions != probed or now >= probe_at or waiter.needs_probe:
                ended, alive_for = yield from _probe_watched(state, waiter, sessions)
                probed, probe_at = sessions, state.clock.monotonic() + alive_for + PROBE_DELAY
                if ended:
                    waiter.see((yield from _advance_queue(state, session, key, ended, deadline)))
                continue
            if waiter.needs_read or now >= waiter.poll_at:
                poll = check if now >= waiter.poll_at else None
                yield from _reread(state, session, key, waiter, deadline=deadline, poll=poll)
                interval = check.poll_interval(state, session, waiter.view.record)
                waiter.poll_at = min(waiter.poll_at, state.clock.monotonic() + interval)
                continue
            if now >= (check_at := check.due_at(waiter.view.record, ticket_id)):
                checking = check.run(state, session, key, waiter.view.record, deadline)
                waiter.see((yield from checking) or waiter.view.snapshot)
                continue
            claim_at = state.paused_until if ticket_id in waiter.view.due else inf
            if now >= claim_at:  # no other client will commit this grant
                waiter.see((yield from _advance_queue(state, session, key, NO_SESSIONS, deadline)))
                continue
            if now >= (work_at := supervisor.due_at(state, waiter)):
                try:
                    yield from supervisor.run(state, waiter.view.record, ticket_id)
                finally:
                    state.set_deadline(deadline + 2 * GRACE)  # the work may have set its own
                continue
            wake_at = min(deadline, probe_at, waiter.poll_at, session.deadline, claim_at, check_at)
            yield from _wait_for_wakeup(state, session, waiter, min(wake_at, work_at))
        except (BackendUnavailable, CoalesceTimeout):
            waiter.needs_read = True
            yield from perform(Wait(min(RETRY_DELAY, deadline - now)))
            continue
        waiter.clear_wakeup()
        if key not in state.cache.snapshots:  # the latest record does not contain this session
            waiter.needs_read = True
    return waiter.view


def _see_newer_record(state: ClientState, key: Key, waiter: Waiter) -> bool:
    """Have ``waiter`` look at the client's latest record. Return False if it has seen that one."""
    latest = state.cache.snapshots.get(key)
    if latest is None or latest.version <= waiter.seen_version:
        return False
    waiter.see(latest)
    return True


def _wait_for_wakeup(
    state: ClientState, session: Session, waiter: Waiter, deadline: float
) -> Op[None]:
    """Sleep until something may have changed for ``waiter``, or until ``deadline``.

    If the client has no receiver, this waiter receives for all. So a waiter usually gets its own
    wake-up, and no thread has to wake another.
    """
    waiting = state.waiting
    if waiting.receiver is not None:
        if waiting.receiver is HOUSEKEEPING:
            yield from perform(Interrupt())  # housekeeping then hands the role to a waiter
        yield from perform(Wait(deadline - state.clock.monotonic(), waiter.signal))
        return
    waiting.receive_until = deadline
    waiting.receiver = waiter
    try:
        while not waiter.woken and (timeout := deadline - state.clock.monotonic()) > 0:
            events = yield from perform(Receive(session.id, timeout))
            for event in events:
                dispatch(state, event)
            if not events:
                return
    finally:
        waiting.receiver = None  # before any call, in which a signal handler could raise
        waiting.note_receive_stopped()


def _reread(
    state: ClientState,
    session: Session,
    key: Key,
    waiter: Waiter,
    *,
    deadline: float,
    poll: BlockerCheck | None,
) -> Op[None]:
    """Read the record once for all local waiters of ``key``, and make it the view of ``waiter``.

    ``poll`` is given if no message has arrived for a long time. The waiter that watches the
    holder may then be stuck or dead, so this waiter also removes expired sessions.
    """

    def read() -> Op[QueueView]:
        snapshot = yield from read_record(state, key)
        if poll is None:
            return QueueView(snapshot)
        if ended := (yield from find_expired(state, snapshot.record)):
            snapshot = yield from _advance_queue(state, session, key, ended, deadline)
        for _ in snapshot.record.fitting():  # the waiters that are due may be stuck, too
            if state.paused() or not snapshot.record.due() or state.clock.monotonic() >= deadline:
                break
            snapshot = yield from _advance_queue(state, session, key, NO_SESSIONS, deadline)
        snapshot = (yield from poll.run(state, session, key, snapshot.record, deadline)) or snapshot
        interval = poll.poll_interval(state, session, snapshot.record)
        for local_waiter in state.waiting.by_key.get(key, {}).values():
            local_waiter.poll_at = state.clock.monotonic() + interval
        return QueueView(snapshot)

    waiter.needs_read = False
    try:
        read_deadline = state.clock.monotonic() + state.ttl / 2
        waiter.view = yield from coalesce(state, ("read", key, poll is None), read, read_deadline)
        waiter.see(waiter.view.snapshot)
    except BaseException:
        waiter.needs_read = True  # if this waiter gives up, another one inherits the read
        raise


def _advance_queue(
    state: ClientState, session: Session, key: Key, ended: frozenset[str], deadline: float
) -> Op[Snapshot]:
    """Remove the ``ended`` sessions, if any, and grant the jobs that can start."""
    update = yield from update_record(state, session, key, no_edit, deadline=deadline, ended=ended)
    return update.snapshot


# -- liveness of other sessions ----------------------------------------------------------------


def probe(
    state: ClientState, sessions: frozenset[str], *, watch: bool = False
) -> Op[tuple[frozenset[str], float]]:
    """Return which ``sessions`` have ended, and the seconds until one of the rest could expire.

    With ``watch``, a store that reports ends also reports those that occur within that time.
    """
    if not sessions:
        return NO_SESSIONS, state.ttl
    remaining = yield from perform(Remaining(sessions if watch else Unwatched(sessions)))
    ended = frozenset(session for session in sessions if remaining.get(session, 0.0) <= 0)
    return ended, min((remaining[session] for session in sessions - ended), default=0.0)


def find_expired(state: ClientState, record: Record) -> Op[frozenset[str]]:
    """Return all ended sessions in ``record`` if a holder's session is among them, else none."""
    holders = frozenset(holder.ticket.session for holder in record.owners())
    ended, _ = yield from probe(state, holders)
    if ended:
        ended, _ = yield from probe(state, record.sessions())
    return ended


def _probe_watched(
    state: ClientState, waiter: Waiter, sessions: frozenset[str]
) -> Op[tuple[frozenset[str], float]]:
    """Like `probe`, but use cached results unless ``waiter.needs_probe`` demands a fresh one.

    Waiters that watch the same sessions share a request, because after a missed message they all
    probe at once.
    """
    if not waiter.needs_probe and (alive_for := state.liveness.alive_for(sessions)) > 0:
        return NO_SESSIONS, alive_for

    def fresh_probe() -> Op[tuple[frozenset[str], float]]:
        state.liveness.start_probe(sessions)
        ended, alive_for = yield from probe(state, sessions, watch=True)
        state.liveness.mark_alive(sessions - ended, alive_for)
        return ended, alive_for

    waiter.needs_probe = False
    try:
        until = state.clock.monotonic() + GRACE
        return (yield from coalesce(state, ("probe", sessions), fresh_probe, until))
    except BaseException:
        waiter.needs_probe = True
        raise


# -- messages from the store -------------------------------------------------------------------


def dispatch(state: ClientState, event: Event) -> None:
    """Process a message from the store, and wake the operations that it may affect."""
    match event:
        case Woken(stored, version, value) if key := state.record_key(stored):
            _on_wakeup(state, key, version, value)
        case Ended(session_id):
            _on_session_ended(state, session_id)
        case Missed():
            _on_messages_missed(state)


def _on_wakeup(state: ClientState, key: Key, version: int, value: bytes | None) -> None:
    """Process a change of a record. ``value`` is None if the message does not carry the record."""
    cache = state.cache
    if key in state.locks:  # an update is in progress, and its reply may be older than this message
        cache.note_early_wakeup(key, version)
    is_tracked = key in state.waiting.by_key or key in cache.snapshots
    is_new = version > cache.stale_up_to.get(key, ABSENT)
    try:
        if value is not None and (is_tracked or is_new):
            state.observe(key, Snapshot(version, key.kind.decode(key.name, version, value), value))
            return
    except RecordError:
        pass  # a waiter reads the record itself and raises the error
    if key not in cache.snapshots or cache.snapshots[key].version < version:
        state.waiting.request_read(key)
        # A wake-up for an untracked VM suggests that the record has a ticket that no caller owns.
        state.holdings.request_read(key, always=is_new and not is_tracked)


def _on_session_ended(state: ClientState, session_id: str) -> None:
    """Make the waiters that watch this session probe it."""
    state.liveness.discard(session_id)
    if state.session is not None and state.session.id == session_id:
        state.sessions.suspect_current(state.clock.monotonic())
    for key, waiters in state.waiting.by_key.items():
        record = state.cache.last(key).record
        for position, ticket in enumerate(record.queue):
            if (waiter := waiters.get(ticket.id)) and session_id in watched(record, position):
                waiter.request_probe()


def _on_messages_missed(state: ClientState) -> None:
    """Check again everything that a lost message could have reported."""
    state.liveness.clear()
    for key, waiters in state.waiting.by_key.items():
        state.waiting.request_read(key)
        for waiter in waiters.values():
            waiter.request_probe()
    state.holdings.request_read_all()
    # The end of this client's own session may have been missed, too. Limit the rate of that check.
    if state.session is not None and not state.session.recently_renewed(state.clock.monotonic()):
        state.sessions.suspect_current(state.clock.monotonic())
