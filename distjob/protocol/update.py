"""The compare-and-set loop through which every change of a record goes.

`update_record` applies an *edit*, a pure function, to the last known record and commits the result.
Without a known record it assumes that the VM is idle, so an uncontended begin or end takes one
round trip. After a conflict it applies the edit again to the record that the store has returned.
The loop knows no rules about jobs; the edit does.

**In-doubt commits.** A commit is in doubt if its reply was lost or its sender was cancelled. It may
be applied much later, when the VM is idle again and the expected version matches by chance. So the
loop first *settles* the session. After that, the commit either shows in the record or will never be
applied. Then the loop reads the record and runs the edit again. The end of a session also settles
its commits.

**Pauses.** A store that may have lost writes refuses grants for a time (`ClientState.pauses`). All
other changes continue; see rules/pause.py.

**Contention.** After repeated conflicts, a change that only joins or leaves the queue is appended
to the record as a log entry, which needs no version check; see rules/tail.py.

**Size limit.** A record that is too large for the store must not block its VM. So the commit is
repeated without the newest waiters, which then request their jobs again. Only a change that adds a
waiter, or that is too large even with an empty queue, raises `RecordError`.

A *ticket* is a request's entry in a record. A *wake-up* notifies a session of a changed record.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Generic, TypeAlias, TypeVar

import msgspec

from distjob.errors import BackendUnavailable, ClientClosed, OutcomeUnknown, RecordError
from distjob.hooks import Fate
from distjob.protocol.effects import (
    Append,
    Commit,
    Interrupt,
    Op,
    Read,
    Settle,
    Wait,
    perform,
)
from distjob.protocol.state import HOUSEKEEPING, IDLE, ClientState, Session, Snapshot
from distjob.protocol.state.locks import LockTimeout, LockToken
from distjob.rules.async_job import clear, detach, same_job
from distjob.rules.codec import decode, encode, sessions_to_notify
from distjob.rules.pause import due, grants, needs_replicas, pause, resume
from distjob.rules.record import JobRecord
from distjob.rules.reserved import subject
from distjob.rules.resource import place_to_replicate
from distjob.rules.tail import count_entries, log_entry_for
from distjob.rules.ticket import AsyncHolder, Ticket
from distjob.rules.wakeups import woken
from distjob.store import Committed, Marked, Paused, Reply, Settled, Stale, Versioned

R = TypeVar("R")

Edit: TypeAlias = Callable[[JobRecord], tuple[JobRecord, R]]
"""Maps a record to the next record and a result. Returning the same object means "no change"."""

NO_SESSIONS: frozenset[str] = frozenset()

ENDED_BY_STORE = "the store ended the session"
"""The loss reason of a session that the store no longer knows."""

GRACE = 1.0
"""Seconds for which a call retries while the store is unreachable, unless it waits for a job."""
RETRY_PERIOD = 2.0
"""Seconds for which `with_retries` retries: about the time that a cluster needs for an election."""
LONG_QUEUE = 4
"""The number of waiters from which the heuristics for contention treat a queue as long."""
PACK_INTERVAL = 16
"""Of this many waiters that join a long queue, one tries a commit, which packs the log entries."""
MAX_DROPPED_WAKEUPS = 32
"""A commit that drops waiters for lack of room wakes at most this many of their sessions.

Wake-ups count towards the size of a commit. The other sessions poll within half a TTL.
"""


class SessionEnded(Exception):
    """The operation's own session has ended."""

    def __init__(self, maybe_applied: tuple[Any, ...] = ()) -> None:
        super().__init__()
        self.maybe_applied = maybe_applied
        """See `UpdateResult.maybe_applied`."""


class UpdateResult(msgspec.Struct, Generic[R], frozen=True):
    """The outcome of `update_record`."""

    snapshot: Snapshot
    """The record after the update."""
    result: R
    """The result of the last run of the edit."""
    committed: bool
    """True if the last run was committed.

    False if the edit had nothing to change in a record that the store returned during this call.
    """
    maybe_applied: tuple[R, ...]
    """The results of earlier runs whose commit got no reply, and after which the record changed."""


def update_record(
    state: ClientState,
    session: Session,
    vm: str,
    edit: Edit[R],
    *,
    deadline: float,
    ended: frozenset[str] = NO_SESSIONS,
    require_lock: bool = False,
) -> Op[UpdateResult[R]]:
    """Apply ``edit`` to the record of ``vm`` atomically, and wake the affected sessions.

    Args:
        state: The client's state.
        session: The session in whose name the commit is sent.
        vm: The VM's name.
        edit: The change. It runs again after each conflict.
        deadline: Until when to retry while the store is unreachable, on the local clock. There is
            always at least one retry.
        ended: Sessions that are known to have ended. The same commit removes their tickets.
        require_lock: Fail if the VM's local lock is not free by the deadline. By default the update
            then goes on without the lock.

    Raises:
        SessionEnded: ``session`` has ended.
        BackendUnavailable: The store is unreachable. Nothing was changed.
        ClientClosed: The store was closed. Nothing was changed.
        OutcomeUnknown: A commit may have been applied. It stays in `Session.in_doubt` until the
            session is settled.
        RecordError: The record is unreadable or too large.
        LockTimeout: See ``require_lock``.
    """
    token = LockToken()
    try:
        # The local lock only saves conflicts. If it is taken, `acquire` returns an event to await.
        if lock_free := state.locks.acquire(vm, token):
            yield from perform(Wait(max(0.0, deadline - state.clock.monotonic()), lock_free))
            if require_lock and not state.locks.is_owner(vm, token):
                raise LockTimeout
        else:
            state.cache.pop_early_wakeup(vm)  # left over from an earlier update
        return (yield from _update_loop(state, session, vm, edit, deadline=deadline, ended=ended))
    finally:
        try:
            state.locks.release(vm, token)
        except BaseException:  # a signal handler interrupted the release
            state.locks.release(vm, token)
            raise


def _update_loop(  # noqa: C901, PLR0912, PLR0915  one branch for each reply of the store
    state: ClientState,
    session: Session,
    vm: str,
    edit: Edit[R],
    *,
    deadline: float,
    ended: frozenset[str],
) -> Op[UpdateResult[R]]:
    """Run the loop of `update_record`: edit, commit, and retry according to the store's reply."""
    snapshot = state.cache.snapshots.get(vm) or state.cache.pop_recent(vm)
    from_store = must_read = False  # from_store: the snapshot is not from the cache
    retry: RetryState[R] = RetryState(state, session, vm, deadline)
    while True:
        try:
            if vm in session.in_doubt:
                yield from settle(session)
            if must_read or retry.unanswered:
                snapshot, from_store, must_read = (yield from read_record(state, vm)), True, False
                retry.note_read(snapshot.version)
            wall, paused = state.clock.wall(), state.paused()
            old = pause(snapshot.record) if paused else snapshot.record
            record = old.evict(ended, wall=wall) if ended else old
            # First grant the waiters that can start.
            new, result = edit(record.promote(wall) if record.queue else record)
            # The edit changes nothing. Trust that only for a record from the store.
            if new is old and not retry.must_rewrite(old) and not retry.must_notify(snapshot):
                # Another operation's commit may have become in doubt since the read.
                if from_store and vm not in session.in_doubt:
                    return UpdateResult(
                        snapshot, result, committed=False, maybe_applied=retry.maybe_applied
                    )
                must_read = True
                continue
            new = resume(new) if paused else new
            new = retry.fit(snapshot.record, new) if retry.excess else new
            request = retry.build_request(snapshot, new, ended)
            try:
                reply: Reply | Versioned = yield request
            except BaseException as error:
                retry.note_no_reply(error, snapshot.version, result)
                if retry.unanswered and state.outbox.history:  # the commit may have been applied
                    state.outbox.history.add_expired(vm, snapshot.record, ended, wall)
                raise
        except (BackendUnavailable, ClientClosed) as error:
            yield from retry.back_off(error)
            continue
        except RecordError as error:
            retry.make_room(error, from_store=from_store)
            must_read = not from_store
            continue
        if isinstance(reply, Committed):
            if ended:  # the jobs of this client's own sessions were already reported as lost
                own = {lost.id for lost in state.sessions.lost}
                _emit_evictions(state, vm, snapshot.record, ended - own, wall)
            snapshot = IDLE if new.idle else Snapshot(reply.version, new.at(reply.version))
            state.observe(vm, snapshot, reply.version)
            return UpdateResult(snapshot, result, committed=True, maybe_applied=retry.maybe_applied)
        retry.note_reply(reply)
        if isinstance(reply, Stale | Versioned):  # a conflict, or the record after our append
            snapshot, from_store = _decode_reply(vm, reply), True
            state.observe(vm, snapshot)
            yield from interrupt_if_needed(state)
            retry.conflicts += 1
        elif isinstance(reply, Paused):  # the next attempt makes the same change without a grant
            state.note_pause(reply.seconds, reply.why)
        elif isinstance(reply, Settled):
            continue  # another operation settled the session; nothing was changed
        elif session.id in reply.sessions:  # the reply is `Gone`, which lists ended sessions
            raise SessionEnded(retry.maybe_applied)
        else:
            ended |= reply.sessions


class RetryState(Generic[R]):
    """The history of one `update_record` call, which decides the form of its next attempt."""

    __slots__ = (
        "_dropped",
        "_sent_size",
        "_sent_waiters",
        "_unanswered_result",
        "_unanswered_version",
        "appended",
        "conflicts",
        "deadline",
        "excess",
        "failures",
        "maybe_applied",
        "session",
        "state",
        "unanswered",
        "unreplicated",
        "vm",
    )
    _unanswered_result: R
    _unanswered_version: int

    def __init__(self, state: ClientState, session: Session, vm: str, deadline: float) -> None:
        self.state = state
        self.session = session
        self.vm = vm
        self.deadline = deadline
        self.failures = 0
        """How often the store was unreachable."""
        self.unanswered = False
        """The last commit got no reply, and the record has not been read since the settle."""
        self.maybe_applied: tuple[R, ...] = ()
        """See `UpdateResult.maybe_applied`."""
        self.unreplicated: AsyncHolder | None = None
        """The async job of the last commit that must reach the replicas; see `must_rewrite`."""
        self.conflicts = 0
        self.appended = False
        """This update has sent an append, and no commit has found a later write."""
        self.excess = 0
        """How many waiters the next commit drops so that the record fits."""
        self._dropped: Sequence[Ticket] = ()
        self._sent_size = self._sent_waiters = 0
        """The bytes and the waiters in the last commit. The size is 0 once it is answered."""

    def is_contended(self, snapshot: Snapshot) -> bool:
        """Return whether contention is so high that an append is better than compare-and-set.

        A commit is otherwise preferable. It notifies the holder of the new waiter, so that the
        holder's end does not conflict, and it packs the log entries into the queue.

        One conflict is normal, because the first attempt assumes an idle VM. At a long queue, the
        second attempt would probably fail too, so it is made only if it is time to pack.
        """
        if self.conflicts == 1 and len(snapshot.record.queue) >= LONG_QUEUE:
            return (count_entries(snapshot.value) + 1) % PACK_INTERVAL != 0
        return self.conflicts > 1

    def must_notify(self, snapshot: Snapshot) -> bool:
        """Return whether this update must commit the appended log entries to wake waiters."""
        return self.appended and bool(sessions_to_notify(self.vm, snapshot.value))

    def must_rewrite(self, record: JobRecord) -> bool:
        """Return whether ``record`` must be written again although the edit changes nothing.

        This is so if an unanswered commit needed the replicas: a read shows only that the primary
        has it. Raises OutcomeUnknown if its async job is gone, since a fail-over may have lost it.
        """
        if self.unreplicated is None or not self.maybe_applied:
            return False
        if same_job(record.async_, self.unreplicated) or (
            record.is_resource and record.lasting(self.unreplicated.ticket.id)
        ):
            return True
        msg = "the store did not confirm a change of the async job, which has ended or was lost"
        raise OutcomeUnknown(f"{subject(self.vm)}: {msg}", vm=self.vm)

    def make_room(self, error: RecordError, *, from_store: bool) -> None:
        """Prepare a smaller commit if the last one was too large; otherwise raise ``error``.

        ``from_store`` means that the record came from the store during this update. If it came from
        the cache, no waiter is dropped yet: the caller reads the record first.
        """
        size, self._sent_size = self._sent_size, 0
        if not size or not (error.too_large or size > self.state.max_record_size):
            raise error
        if from_store:
            if not self._sent_waiters:
                raise error
            self.excess += 1 + self.excess // 4

    def fit(self, old: JobRecord, new: JobRecord) -> JobRecord:
        """Return ``new`` without the waiters for which the store has no room.

        Raises:
            RecordError: There is no room for the waiter that this update adds.
        """
        self._dropped = new.overflow(self.excess)
        if not self._dropped:
            return new
        ids = {ticket.id for ticket in self._dropped}
        if not ids.issubset(ticket.id for ticket in old.queue):
            msg = f"{subject(self.vm)}: its record has no room for another waiter; try again later"
            raise RecordError(msg, too_large=True)
        return new.dequeue(ids)

    def build_request(
        self, snapshot: Snapshot, new: JobRecord, ended: frozenset[str]
    ) -> Append | Commit:
        """Return the request that turns ``snapshot`` into ``new``. It wakes none of ``ended``."""
        author = self.session.id
        # Wake the waiters that only a pause blocks: they must grant themselves their jobs after it.
        # So must the next waiter of a resource, because a commit grants only one place.
        delayed = due(new) if new.queue and (self.state.pauses or new.is_resource) else ()
        if (
            not delayed
            and self.is_contended(snapshot)
            and self._may_append(snapshot, new)
            and (log_entry := log_entry_for(snapshot.record, new, author))
        ):
            self.appended = True
            return Append(self.vm, log_entry, author)
        wake = woken(snapshot.record, new, author)
        if snapshot.value:
            wake |= sessions_to_notify(self.vm, snapshot.value)
        if delayed:
            wake |= {ticket.session for ticket in delayed}
        if self._dropped:
            dropped_sessions = {ticket.session for ticket in self._dropped} - new.sessions()
            wake -= frozenset(sorted(dropped_sessions)[MAX_DROPPED_WAKEUPS:])
        value = self._encode(snapshot.record, new)
        self._sent_size, self._sent_waiters = len(value or b""), len(new.queue)
        return Commit(self.vm, snapshot.version, value, author, wake - ended if ended else wake)

    def _may_append(self, snapshot: Snapshot, new: JobRecord) -> bool:
        """Return whether to append. The store does not check the size of an append.

        So waiters join by append only up to half the size limit. The other half is for the appends
        that other clients send at the same time.
        """
        state, old = self.state, snapshot.record
        if self._dropped or state.max_queued:  # only a commit can enforce ``max_queued``
            return False
        joins = len(new.queue) > len(old.queue)
        return not joins or len(snapshot.value or b"") < state.max_record_size / 2

    def _encode(self, old: JobRecord, new: JobRecord) -> bytes | None:
        """Encode ``new``. If the store can lose writes, flag grants and changes to replicate."""
        value = encode(new)
        if value is None or not self.state.pauses:
            return value
        marked = Marked(value)
        marked.exclusive = grants(new)
        if old.async_ and needs_replicas(old, new):
            self.unreplicated = new.async_
        elif old.is_resource:
            self.unreplicated = place_to_replicate(old, new) or self.unreplicated
        marked.replicated = self.unreplicated is not None
        return marked

    def note_reply(self, reply: Reply | Versioned) -> None:
        """Process the reply to a request that was not a successful commit."""
        self._sent_size = 0
        if isinstance(reply, Stale):
            self.appended, self.excess, self._dropped = False, 0, ()

    def note_no_reply(self, error: BaseException, version: int, result: R) -> None:
        """Mark a request that ended with ``error`` as in doubt, unless it was certainly refused.

        The edit ran on the record at ``version`` and returned ``result``.
        """
        if isinstance(error, BackendUnavailable):
            self._sent_size = 0
            if error.unanswered:
                self.session.mark_in_doubt(self.vm)
                self.unanswered = True
                self._unanswered_version, self._unanswered_result = version, result
        elif not isinstance(error, ClientClosed | RecordError):  # cancelled while in flight
            self.session.mark_in_doubt(self.vm)

    def note_read(self, version: int) -> None:
        """Process a read: if the version has changed, the unanswered commit may be the cause."""
        if self.unanswered and version != self._unanswered_version:
            self.maybe_applied += (self._unanswered_result,)
        self.unanswered = False

    def back_off(self, error: BackendUnavailable | ClientClosed) -> Op[None]:
        """Sleep before the next attempt, or raise after the deadline or if the store is closed.

        The first failure is always retried at once, because a pooled connection may be dead.
        """
        if isinstance(error, BackendUnavailable):
            self.failures += 1
            if self.failures == 1:
                return
            if self.state.clock.monotonic() < self.deadline:
                yield from perform(Wait(_backoff(self.failures)))
                return
        if self.unanswered or self.maybe_applied:
            raise OutcomeUnknown(f"{subject(self.vm)}: {error}", vm=self.vm) from error
        raise error


def _emit_evictions(
    state: ClientState, vm: str, record: JobRecord, ended: frozenset[str], wall: float
) -> None:
    """Queue one hook event for each ticket of the ``ended`` sessions, even if it has two slots."""
    if state.outbox.history:
        state.outbox.history.add_expired(vm, record, ended, wall)
    holders = {holder.ticket.id: holder for holder in record.owners()}
    for holder in holders.values():
        if holder.ticket.session in ended:
            orphaned = isinstance(holder, AsyncHolder) and holder.outlives
            fate: Fate = "orphaned" if orphaned else "ended"
            state.outbox.emit_evicted(vm, holder.ticket, holder.since, holder.token, fate)
    for ticket in record.queue:
        if ticket.session in ended:
            # A waiter has no grant, so it is reported with its request time and token 0.
            state.outbox.emit_evicted(vm, ticket, ticket.asked, 0, "ended")


def update_with_any_session(
    state: ClientState, vm: str, edit: Edit[R], ended: frozenset[str] = NO_SESSIONS
) -> Op[UpdateResult[R]]:
    """Run `update_record` with the current session; if that ends, repeat with the next one."""
    deadline = state.clock.monotonic() + GRACE
    state.set_deadline(deadline + GRACE)
    maybe_applied: tuple[R, ...] = ()
    while True:
        try:
            session = yield from live_session(state, deadline)
            update = yield from update_record(
                state, session, vm, edit, deadline=deadline, ended=ended
            )
        except SessionEnded as error:
            maybe_applied += error.maybe_applied
            yield from lose_session(state, session, ENDED_BY_STORE)
        except (BackendUnavailable, ClientClosed) as error:
            if maybe_applied:  # a commit of the previous session may have been applied
                raise OutcomeUnknown(f"{subject(vm)}: {error}", vm=vm) from error
            raise
        else:
            maybe_applied += update.maybe_applied
            return msgspec.structs.replace(update, maybe_applied=maybe_applied)


# -- common edits ------------------------------------------------------------------------------


def no_edit(record: JobRecord) -> tuple[JobRecord, None]:
    """Change nothing. The update still removes ended sessions and grants jobs that can start."""
    return record, None


def removal_edit(state: ClientState, ticket_id: str, *, detaches: bool) -> Edit[None]:
    """Return an edit that removes a ticket. With ``detaches``, its async job stays, unowned."""

    def edit(record: JobRecord) -> tuple[JobRecord, None]:
        wall = state.clock.wall()
        if detaches:
            return detach(record, ticket_id, wall=wall) or record, None
        return clear(record, ticket_id, wall=wall), None

    return edit


# -- reads and retries -------------------------------------------------------------------------


def read_record(state: ClientState, vm: str) -> Op[Snapshot]:
    """Read the record of ``vm`` and update the client's state with it.

    Raises:
        BackendUnavailable: The store is unreachable.
        RecordError: The record is unreadable.
    """
    snapshot = _decode_reply(vm, (yield from perform(Read(vm))))
    state.observe(vm, snapshot)
    yield from interrupt_if_needed(state)
    return snapshot


def _decode_reply(vm: str, reply: Stale | Versioned) -> Snapshot:
    return Snapshot(reply.version, decode(vm, reply.version, reply.value), reply.value)


def interrupt_if_needed(state: ClientState) -> Op[None]:
    """Interrupt the housekeeping loop if it has new work and is blocked in a receive."""
    if state.cleanup.interrupt_needed and state.waiting.receiver is HOUSEKEEPING:
        state.cleanup.clear_interrupt()
        yield from perform(Interrupt())


def with_retries(state: ClientState, operation: Callable[[], Op[R]]) -> Op[R]:
    """Run an operation that is safe to repeat, and return its result.

    Retry on `BackendUnavailable` with exponential backoff for up to `RETRY_PERIOD` seconds.
    """
    deadline, failures = state.clock.monotonic() + RETRY_PERIOD, 0
    while True:
        try:
            return (yield from operation())
        except BackendUnavailable:
            failures += 1
            if state.clock.monotonic() + _backoff(failures) >= deadline:
                raise
        yield from perform(Wait(_backoff(failures)))


def _backoff(failures: int) -> float:
    """Return the seconds to sleep after this many consecutive failures."""
    return min(0.02 * 2 ** min(failures, 5), 0.5)


# -- sessions ----------------------------------------------------------------------------------


def settle(session: Session) -> Op[None]:
    """Make the store reject all in-doubt commits of ``session`` that it has not applied yet.

    Raises:
        BackendUnavailable: The store is unreachable. The commits stay in doubt.
    """
    up_to = session.in_doubt_count  # commits that become in doubt during the request stay so
    yield from perform(Settle(session.id))
    session.mark_settled(up_to)


def lose_session(state: ClientState, session: Session, reason: str) -> Op[None]:
    """Give up ``session``, and interrupt the current receive so that the receiver notices."""
    state.lose_session(session, reason)
    yield from perform(Interrupt())


def live_session(state: ClientState, deadline: float) -> Op[Session]:
    """Return a valid session, waiting for the keep-alive loop to open one if necessary.

    Raises:
        BackendUnavailable: There is no session by ``deadline``.
        ClientClosed: The client is closing.
    """
    while True:
        state.check_open()
        session = state.session
        if session is not None and session.is_valid(state.clock.monotonic()):
            return session
        if session is not None:  # after a freeze, this call can run before the keep-alive loop
            yield from lose_session(state, session, session.timeout_reason)
        timeout = deadline - state.clock.monotonic()
        if timeout <= 0:
            raise BackendUnavailable(
                "this client's session has ended and the store has not opened another yet"
                f"{state.sessions.error_suffix}"
            )
        yield from perform(Wait(timeout, state.sessions.ready))
