"""Every change of a record goes through `change`: one compare-and-set, repeated until it holds.

It starts from what this client saw last (nothing seen: an idle VM), so that the usual begin and
end are one round trip. A commit whose reply never came is settled first, by tries.py: then the
record is read, and the edit decides on what is certain. It knows no rule of jobs: the edit does.

A record that is too large for the store must not block its VM. So the commit is repeated without
the newest waiters, which then request their jobs again. Only a change that adds a waiter, or that
is too large even with an empty queue, raises `RecordError`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Generic, TypeAlias, TypeVar

import msgspec

from distjob.errors import BackendUnavailable, ClientClosed, OutcomeUnknown, RecordError
from distjob.hooks import Fate
from distjob.protocol.effects import Append, Commit, Interrupt, Op, Read, Settle, Wait, perform
from distjob.protocol.state import HOUSEKEEPING, IDLE, ClientState, Session, Snapshot
from distjob.protocol.state.cache import MAX_RECORD_AGE
from distjob.protocol.state.locks import LockTimeout, LockToken
from distjob.rules.async_job import clear, detach, same_job
from distjob.rules.codec import decode, encode, sessions_to_notify
from distjob.rules.pause import due, grants, needs_replicas, pause, resume
from distjob.rules.record import JobRecord
from distjob.rules.tail import line_of
from distjob.rules.ticket import AsyncHolder, Ticket
from distjob.rules.wakeups import woken
from distjob.store import Committed, Marked, Paused, Reply, Settled, Stale, Versioned

R = TypeVar("R")

LONG_QUEUE = 4
"""So many wait in a long line."""
MAX_DROPPED_WAKEUPS = 32
"""How many of the sessions that a commit drops for lack of room it wakes.

Wake-ups count towards the size of a commit. The other sessions poll within half a TTL.
"""
RETRY_PERIOD = 2.0
"""Seconds for which a question is asked anew: about what servers need to elect a leader."""


def with_retries(state: ClientState, question: Callable[[], Op[R]]) -> Op[R]:
    """What is answered to ``question``, which nobody minds being asked twice.

    It is asked anew while the store can't answer, for `ELECTION`. Raises BackendUnavailable.
    """
    until, failures = state.clock.monotonic() + RETRY_PERIOD, 0
    while True:
        try:
            return (yield from question())
        except BackendUnavailable:
            failures += 1
            if state.clock.monotonic() + _pause(failures) >= until:
                raise
        yield from perform(Wait(_pause(failures)))


def _pause(failures: int) -> float:
    return min(0.02 * 2 ** min(failures, 5), 0.5)


def settle(session: Session) -> Op[None]:
    """Bring all commits that are in doubt to an end. Raises BackendUnavailable."""
    doubted = session.in_doubt_count
    yield from perform(Settle(session.id))
    session.mark_settled(doubted)


class RetryState(Generic[R]):
    """How often a change has failed, and what follows: the next try, a pause, or an error."""

    __slots__ = (
        *(
            "appended",
            "doubted",
            "failures",
            "state",
            "refused",
            "session",
            "maybe_applied",
            "until",
            "vm",
        ),
        *("_dropped", "_excess", "_expected", "_found", "_queued", "_size", "unreplicated"),
    )
    _found: R

    def __init__(self, state: ClientState, session: Session, vm: str, until: float) -> None:
        self.state = state
        self.session = session
        self.vm = vm
        self.until = until
        self.failures = 0
        self.doubted = False
        """The last commit was not answered, and the record was not read since it was settled."""
        self.maybe_applied: tuple[R, ...] = ()
        """As `Changed.maybe_applied`."""
        self.unreplicated: AsyncHolder | None = None
        """The async job of the last commit that needs the replicas; see `rewrites`."""
        self.refused = 0
        """How often another was first."""
        self.appended = False
        """This change has sent an append, and no commit has found a later write."""
        self._excess = 0
        """How many waiters the next commit drops so that the record fits."""
        self._dropped: Sequence[Ticket] = ()
        self._size = self._queued = 0
        """The bytes and the waiters in the last commit. The size is 0 once it is answered."""

    def overtaken(self, record: JobRecord, sent: float) -> None:
        """Another was first, who has made this of the record. ``sent``: our try, by the wall clock.

        Once is usual, as the first try is for an idle VM. It counts twice if the next would fare no
        better: another came at the same moment, so more are under way; or the line is long and
        moves, so those who have just had the job know the record, and would always be first. Where
        clocks differ this is judged wrongly, which costs a round trip.
        """
        near = 2 * (self.state.clock.wall() - sent)
        lately = max(near, MAX_RECORD_AGE) if len(record.queue) >= LONG_QUEUE else near
        if not record.queue:  # who comes just after a grant may well be the only one
            lately = near / 8
        came = any(abs(ticket.asked - sent) < near for ticket in record.queue[-1:])
        moved = any(abs(holder.since - sent) < lately for holder in record.owners())
        self.refused += 2 if came or moved else 1

    def is_contended(self, old: JobRecord, new: JobRecord) -> bool:
        """Whether so many change the record that comparing takes long.

        Else a commit is better: it tells the holder of whoever comes, whose end is not refused
        then, and it packs the line. Where few may wait, comparing keeps to that.

        A client that leaves a long queue appends after one conflict, because it also has to send
        the commit that notifies the next waiter.
        """
        leaves_long_queue = LONG_QUEUE <= len(new.queue) < len(old.queue)
        return self.refused > (0 if leaves_long_queue else 1) and not self.state.max_queued

    def must_notify(self, view: Snapshot) -> bool:
        """Return whether this change must commit the tail to wake waiters; see rules/tail.py."""
        return self.appended and bool(sessions_to_notify(self.vm, view.value))

    def make_room(self, error: RecordError, *, current: bool) -> None:
        """Prepare a smaller commit if the last one was too large; otherwise raise ``error``.

        ``current``: the record came from the store during this change. If it came from a cache,
        no waiter is dropped yet: the caller reads the record first.
        """
        size, self._size = self._size, 0
        if not size or not (error.too_large or size > self.state.max_record_size):
            raise error
        if current:
            if not self._queued:
                raise error
            self._excess += 1 + self._excess // 4

    def fit(self, old: JobRecord, new: JobRecord) -> JobRecord:
        """Return ``new`` without the waiters for which the store has no room.

        Raises:
            RecordError: There is no room for the waiter that this change adds.
        """
        self._dropped = new.overflow(self._excess) if self._excess else ()
        if not self._dropped:
            return new
        ids = {ticket.id for ticket in self._dropped}
        if not ids.issubset(ticket.id for ticket in old.queue):
            msg = f"VM {self.vm!r}: its record has no room for another waiter; try again later"
            raise RecordError(msg, too_large=True)
        return new.part(ids)

    def request(self, view: Snapshot, new: JobRecord, ended: frozenset[str]) -> Append | Commit:
        """What makes the record that was seen into the ``new`` one; the ``ended`` hear nothing."""
        author = self.session.id
        # Waiters that a pause keeps waiting must know it: they claim their jobs when it ends.
        delayed = due(new) if self.state.pauses else ()
        if (
            not delayed
            and self._may_append(view, new)
            and (line := line_of(view.record, new, author))
        ):
            self.appended = True
            return Append(self.vm, line, author)
        wake = woken(view.record, new, author) | sessions_to_notify(self.vm, view.value)
        if delayed:
            wake |= {ticket.session for ticket in delayed}
        if self._dropped:
            gone = {ticket.session for ticket in self._dropped} - new.sessions()
            wake -= frozenset(sorted(gone)[MAX_DROPPED_WAKEUPS:])
        value = self._value(view.record, new)
        self._size, self._queued = len(value or b""), len(new.queue)
        return Commit(self.vm, view.version, value, author, wake - ended)

    def _may_append(self, view: Snapshot, new: JobRecord) -> bool:
        """Return whether to append. The store does not check the size of an append.

        So waiters join by append only up to half the size limit. The other half is for the appends
        that other clients send at the same time.
        """
        if self._dropped or not self.is_contended(view.record, new):
            return False
        joins = len(new.queue) > len(view.record.queue)
        return not joins or len(view.value or b"") < self.state.max_record_size / 2

    def _value(self, old: JobRecord, new: JobRecord) -> bytes | None:
        """Encode ``new``, with marks if the store can lose writes."""
        value = encode(new)
        if value is None or not self.state.pauses:
            return value
        marked = Marked(value)
        marked.exclusive = grants(new)
        if needs_replicas(old, new):
            self.unreplicated = new.async_
        marked.replicated = self.unreplicated is not None
        return marked

    def rewrites(self, record: JobRecord) -> bool:
        """Return whether ``record`` must be written again although the edit changes nothing.

        This is so if an unanswered commit needed the replicas: a read shows only that the primary
        has it. Raises OutcomeUnknown if its async job is gone, since a fail-over may have lost it.
        """
        if self.unreplicated is None or not self.maybe_applied:
            return False
        if same_job(record.async_, self.unreplicated):
            return True
        msg = "the store did not confirm a change of the async job, which has ended or was lost"
        raise OutcomeUnknown(f"VM {self.vm!r}: {msg}", vm=self.vm)

    def send(self, change: Append | Commit, expected: int, found: R) -> Op[Reply | Versioned]:
        """Send what the edit has made of the record of that version, in which it found that."""
        try:
            reply: Reply | Versioned = yield change
            self._size = 0
            if isinstance(reply, Stale):
                self.appended, self._excess = False, 0
            return reply
        except (ClientClosed, RecordError):
            raise
        except BackendUnavailable as error:
            self._size = 0
            if error.unanswered:
                self.doubted, self._expected, self._found = True, expected, found
                self.session.mark_in_doubt(self.vm)
            raise
        except BaseException:  # cancelled while it was under way
            self.session.mark_in_doubt(self.vm)
            raise

    def looked(self, version: int) -> None:
        """The record was read. If it has changed, a commit that was in doubt may have done it."""
        if self.doubted and version != self._expected:
            self.maybe_applied += (self._found,)
        self.doubted = False

    def failed(self, error: BackendUnavailable | ClientClosed) -> Op[None]:
        """The store did not answer. At least one more try, as a pooled connection may be dead.

        No more, if the store was closed with its client.
        """
        if isinstance(error, BackendUnavailable):
            self.failures += 1
            if self.failures == 1:
                return
            if self.state.clock.monotonic() < self.until:
                yield from perform(Wait(_pause(self.failures)))
                return
        if self.doubted or self.maybe_applied:
            raise OutcomeUnknown(f"VM {self.vm!r}: {error}", vm=self.vm) from error
        raise error


Edit: TypeAlias = Callable[[JobRecord], tuple[JobRecord, R]]
"""From a record to the next, and what was found in it; the same object means: nothing to change."""

NO_SESSIONS: frozenset[str] = frozenset()

GRACE = 1.0
"""Seconds that a store which does not answer is given by a call that does not wait for its job."""


class SessionEnded(Exception):
    """The store says that the author's own session has ended."""

    def __init__(self, maybe_applied: tuple[Any, ...] = ()) -> None:
        super().__init__()
        self.maybe_applied = maybe_applied
        """As `Changed.maybe_applied`."""


class UpdateResult(msgspec.Struct, Generic[R], frozen=True):
    """How a change came out."""

    snapshot: Snapshot
    result: R
    """What the edit found in the record that it was made of, or that needs no change."""
    committed: bool
    """A commit of this call made it. If not, the edit found nothing to change, on a record that
    the store gave in this call.
    """
    maybe_applied: tuple[R, ...]
    """What the edit found in earlier tries of this call whose reply was lost, and which may have
    been made: the record has changed since.
    """


def lose_session(state: ClientState, session: Session, why: str) -> Op[None]:
    """The session has ended: let the heart know, and who waits, whoever of them receives."""
    state.lose_session(session, why)
    yield from perform(Interrupt())


def live_session(state: ClientState, until: float) -> Op[Session]:
    """The session, waiting for the heart to open one; raises BackendUnavailable, ClientClosed."""
    while True:
        state.check_open()
        session = state.session
        if session is not None and session.is_valid(state.clock.monotonic()):
            return session
        if session is not None:  # woken from a sleep before the heart was
            yield from lose_session(state, session, session.timeout_reason)
        seconds = until - state.clock.monotonic()
        if seconds <= 0:
            raise BackendUnavailable(
                "this client's session has ended and the store has not opened another yet"
                f"{state.sessions.error_suffix}"
            )
        yield from perform(Wait(seconds, state.sessions.ready))


def update_record(
    state: ClientState,
    session: Session,
    vm: str,
    edit: Edit[R],
    *,
    deadline: float,
    ended: frozenset[str] = NO_SESSIONS,
    in_turn: bool = False,
) -> Op[UpdateResult[R]]:
    """Make ``edit`` of ``vm``'s record hold, and wake whom it concerns.

    ``ended``: sessions known to have ended, evicted in the same commit. While the store can't be
    reached it tries again until ``until``, at least once. ``in_turn``: raise NoTurn if others of
    this client have had the VM until then; else it goes on all the same.

    Raises SessionEnded; BackendUnavailable, ClientClosed (nothing was changed), OutcomeUnknown,
    RecordError. A commit of which nobody knows stays in doubt (`Session.doubts`).
    """
    until = deadline
    mine = LockToken()
    try:
        if turn := state.locks.acquire(vm, mine):
            yield from perform(Wait(max(0.0, until - state.clock.monotonic()), turn))
            if in_turn and not state.locks.is_owner(vm, mine):
                raise LockTimeout
        else:
            state.cache.early_wakeups.pop(vm, None)
        return (yield from _update_record(state, session, vm, edit, until=until, ended=ended))
    finally:
        try:
            state.locks.release(vm, mine)
        except BaseException:  # out of a signal's handler
            state.locks.release(vm, mine)
            raise


def _update_record(  # noqa: C901, PLR0912  one branch for each reply of the store
    state: ClientState,
    session: Session,
    vm: str,
    edit: Edit[R],
    *,
    until: float,
    ended: frozenset[str],
) -> Op[UpdateResult[R]]:
    view = state.cache.snapshots.get(vm) or state.cache.pop_recent(vm)
    certain = must_read = False
    tries: RetryState[R] = RetryState(state, session, vm, until)
    while True:
        try:
            if vm in session.in_doubt:
                yield from settle(session)
            if must_read or tries.doubted:
                view, certain, must_read = (yield from read_record(state, vm)), True, False
                tries.looked(view.version)
            wall = state.clock.wall()
            old = pause(view.record) if state.paused() else view.record
            record = old.evict(ended, wall=wall) if ended else old
            new, found = edit(record.promote(wall))  # requests of a tail may start
            if new is old and not tries.rewrites(old) and not tries.must_notify(view):
                if certain and vm not in session.in_doubt:  # no commit was given up since the look
                    return UpdateResult(
                        view, found, committed=False, maybe_applied=tries.maybe_applied
                    )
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
                _tell(
                    state, vm, view.record, ended - {session.id for session in state.sessions.lost}
                )
            view = IDLE if new.idle else Snapshot(reply.version, new.at(reply.version))
            state.observe(vm, view, reply.version)
            return UpdateResult(view, found, committed=True, maybe_applied=tries.maybe_applied)
        if isinstance(reply, Stale | Versioned):  # another was first; or it has our line now
            view, certain = _view(vm, reply), True
            yield from observe(state, vm, view)
            tries.overtaken(view.record, wall)
        elif isinstance(reply, Paused):  # the next try makes the same change without a grant
            state.paused_until, state.pause_reason = (
                state.clock.monotonic() + reply.seconds,
                reply.why,
            )
        elif isinstance(reply, Settled):
            continue  # by another task of this session; nothing was changed
        elif session.id in reply.sessions:
            raise SessionEnded(tries.maybe_applied)
        else:
            ended |= reply.sessions


def _tell(state: ClientState, vm: str, record: JobRecord, ended: frozenset[str]) -> None:
    """The hooks, of each that was taken out of ``record``; one that held two slots is one."""
    holders = {holder.ticket.id: holder for holder in record.owners()}
    for holder in holders.values():
        if holder.ticket.session in ended:
            outlives = isinstance(holder, AsyncHolder) and holder.outlives
            fate: Fate = "orphaned" if outlives else "ended"
            state.outbox.emit_evicted(vm, holder.ticket, holder.since, holder.token, fate)
    for ticket in record.queue:
        if ticket.session in ended:
            state.outbox.emit_evicted(vm, ticket, ticket.asked, 0, "ended")


def removal_edit(state: ClientState, ticket_id: str, *, detaches: bool) -> Edit[None]:
    """Take a ticket out that nobody has any more; what it has adopted stays, without an owner."""

    def drop(record: JobRecord) -> tuple[JobRecord, None]:
        wall = state.clock.wall()
        if detaches:
            return detach(record, ticket_id, wall=wall) or record, None
        return clear(record, ticket_id, wall=wall), None

    return drop


def abandon_later(
    state: ClientState, vm: str, ticket_id: str, *, detaches: bool, outlives: bool
) -> None:
    """Hold it no more, if it was held, and let the hands take it out: as `ClientState.leave`."""
    state.holdings.abandon(vm, ticket_id)
    state.schedule_cleanup(vm, ticket_id, detaches=detaches, may_orphan=outlives)


def read_record(state: ClientState, vm: str) -> Op[Snapshot]:
    """Read ``vm``'s record. Raises BackendUnavailable, RecordError."""
    view = _view(vm, (yield from perform(Read(vm))))
    yield from observe(state, vm, view)
    return view


def _view(vm: str, stored: Stale | Versioned) -> Snapshot:
    return Snapshot(stored.version, decode(vm, stored.version, stored.value), stored.value)


def observe(state: ClientState, vm: str, view: Snapshot) -> Op[None]:
    """Keep what the store has answered; if it leaves something to hands that listen, rouse them."""
    state.observe(vm, view)
    if state.cleanup.interrupt_needed and state.waiting.receiver is HOUSEKEEPING:
        state.cleanup.interrupt_needed = False
        yield from perform(Interrupt())
