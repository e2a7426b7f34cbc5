"""The compare-and-set loop through which every change of a record goes.

`update_record` applies an *edit*, a function that is safe to repeat, to the last known record and
commits the result. Without a known record it assumes that the VM is idle, so an uncontended begin
or end takes one round trip. After a conflict it applies the edit again to the record that the store
has returned. The loop knows no rules about jobs; the edit does.

**In-doubt commits.** A commit is in doubt if its reply was lost or its sender was cancelled. It may
be applied much later, when the VM is idle again and the expected version matches by chance. So the
loop first *settles* the session. After that, the commit either shows in the record or will never be
applied. Then the loop reads the record and runs the edit again. The end of a session also settles
its commits.

commit.py builds the request for each attempt. It adds one case: an in-doubt commit that must reach
the replicas is repeated even if the read shows it.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from math import inf
from typing import Any, Generic, TypeAlias, TypeVar

import msgspec

from distjob.errors import BackendUnavailable, ClientClosed, OutcomeUnknown, RecordError
from distjob.hooks import Fate
from distjob.protocol.commit import CommitBuilder
from distjob.protocol.effects import Interrupt, Op, Read, Signal, Wait, perform
from distjob.protocol.retry import (
    ENDED_BY_STORE,
    GRACE,
    SessionEnded,
    backoff,
    live_session,
    lose_session,
    settle,
)
from distjob.protocol.state import HOUSEKEEPING, ClientState, Session, Snapshot
from distjob.protocol.state.locks import LockTimeout, LockToken
from distjob.rules.async_job import note_cause
from distjob.rules.eviction import clear
from distjob.rules.keys import Key
from distjob.rules.queue import Record
from distjob.rules.ticket import Holder, becomes_orphan
from distjob.store import ABSENT, Committed, Gone, Paused, Reply, Stale, Versioned

R = TypeVar("R")

Edit: TypeAlias = Callable[[Any], tuple[Record, R]]
"""Maps a record to the next record and a result. Returning the same object means "no change"."""

NO_SESSIONS: frozenset[str] = frozenset()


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
    key: Key,
    edit: Edit[R],
    *,
    deadline: float,
    ended: frozenset[str] = NO_SESSIONS,
    require_lock: bool = False,
    replicated: bool = False,
    while_valid: bool = False,
) -> Op[UpdateResult[R]]:
    """Apply ``edit`` to the record of ``key`` atomically, and wake the affected sessions.

    Args:
        state: The client's state.
        session: The session in whose name the commit is sent.
        key: The record to change.
        edit: The change. It runs again after each conflict.
        deadline: Until when to retry while the store is unreachable, on the local clock. There is
            always at least one retry. See `_Retry.wait_for_turn` for an extension of this time.
        ended: Sessions that are known to have ended. The same commit removes their tickets.
        require_lock: The update requests a job, and ``deadline`` is its caller's own time limit.
            Fail if the VM's local lock is not free by then.
        replicated: Every commit waits for the replicas; see replication.py.
        while_valid: The update is an owner's call. Its retries and requests also end at the
            session's deadline, which each renewal moves.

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
    retry: _Retry[R] = _Retry(state, session, key, token, deadline)
    if while_valid:
        retry.last_deadline = deadline
        retry.follow_renewals()
    try:
        # The local lock only saves conflicts. If it is taken, `acquire` returns an event to await.
        lock_free = state.locks.acquire(key, token, is_request=require_lock)
        if lock_free is None:
            state.cache.pop_early_wakeup(key)  # left over from an earlier update
        elif require_lock:
            yield from perform(Wait(max(0.0, deadline - state.clock.monotonic()), lock_free))
            if not state.locks.is_owner(key, token):
                silence = state.clock.monotonic() - state.locks.progress_at(key)
                raise LockTimeout(is_busy=silence < GRACE)
        else:
            yield from retry.wait_for_turn(lock_free)
        return (yield from _update_loop(retry, edit, ended=ended, replicated=replicated))
    finally:
        try:
            state.locks.release(key, token)
        except BaseException:  # a signal handler interrupted the release
            state.locks.release(key, token)
            raise


def _update_loop(  # noqa: C901, PLR0912  one branch for each reply of the store
    retry: _Retry[R], edit: Edit[R], *, ended: frozenset[str], replicated: bool
) -> Op[UpdateResult[R]]:
    """Run the loop of `update_record`: edit, commit, and retry according to the store's reply."""
    state, session, key = retry.state, retry.session, retry.key
    snapshot = state.cache.best_guess(key)
    from_store = must_read = False  # from_store: the snapshot is not from the cache
    builder = CommitBuilder(state, key, session.id, snapshot.record, replicated)
    while True:
        try:
            if key in session.in_doubt:
                yield from settle(session)
            if must_read or retry.unanswered:
                snapshot, from_store, must_read = (yield from read_record(state, key)), True, False
                retry.note_read(snapshot.version)
            request, result = builder.build(snapshot, edit, ended, retry.maybe_applied)
            if request is None:
                # Trust "no change" only for a record from the store. Another operation's commit may
                # also have become in doubt since the read.
                if from_store and key not in session.in_doubt:
                    return UpdateResult(snapshot, result, False, retry.maybe_applied)  # noqa: FBT003
                must_read = True
                continue
            try:
                reply: Reply | Versioned = yield request
            except BaseException as error:
                if retry.note_no_reply(error, snapshot.version, result):  # it may have been applied
                    _note_removed(builder, snapshot.record, ended)
                raise
        except (BackendUnavailable, ClientClosed) as error:
            builder.note_reply(None)
            if replicated or builder.unreplicated:  # other updates need not wait for the replicas
                state.locks.release(key, retry.token)
            yield from retry.back_off(error, builder.conflicts)
            continue
        except RecordError as error:  # raised again unless a smaller commit can succeed
            builder.make_room(error, from_store=from_store)
            must_read = not from_store
            continue
        if state.locks.queues:  # other updates are waiting
            state.locks.note_progress(key, state.clock)
        if isinstance(reply, Committed):
            snapshot = _note_committed(builder, snapshot.record, reply, ended)
            return UpdateResult(snapshot, result, True, retry.maybe_applied)  # noqa: FBT003
        builder.note_reply(reply)
        if isinstance(reply, Stale | Versioned):  # a conflict, or the record after our append
            snapshot, from_store = _decode(key, reply), True
            retry.answered_at = state.clock.monotonic()
            state.observe(key, snapshot)
            yield from interrupt_if_needed(state)
        elif isinstance(reply, Paused):  # the next attempt makes the same change without a grant
            state.note_pause(reply.seconds, reply.why)
        elif isinstance(reply, Gone):
            if session.id in reply.sessions:
                raise SessionEnded(retry.maybe_applied)
            ended |= reply.sessions
        # Otherwise the reply is `Settled`: another operation's settle has rejected the commit.


class _Retry(msgspec.Struct, Generic[R], eq=False):
    """The time limit of one `update_record` call, and its requests that have failed."""

    state: ClientState
    session: Session
    key: Key
    token: LockToken
    deadline: float
    last_deadline: float | None = None
    """With ``while_valid``, the time up to which renewals of the session move `deadline`."""
    failures: int = 0
    """How often the store was unreachable."""
    late_error: BackendUnavailable | None = None
    """The first failure, if it came after the deadline and so left its retry almost no time."""
    answered_at: float = -inf
    """When the store last reported a conflict."""
    unanswered: tuple[int, R] | None = None
    """The expected version and the edit's result of a commit without a reply, until a read."""
    maybe_applied: tuple[R, ...] = ()
    """See `UpdateResult.maybe_applied`."""

    def follow_renewals(self) -> None:
        """With ``while_valid``, move the deadline of the retries and requests to the session's."""
        # The deadline of a lost session stays, so that the store can still report the loss.
        if self.last_deadline is not None and self.session.alive:
            self.deadline = min(self.last_deadline, self.session.deadline)
            self.state.set_deadline(min(self.last_deadline + GRACE, self.session.deadline))

    def wait_for_turn(self, turn: Signal) -> Op[None]:
        """Wait for the record's local lock, but not beyond the deadline.

        The deadline is meant for a store that hangs. So its time starts again whenever the store
        answers a write of the updates ahead, unless the client is closing. If it passes, the caller
        goes on without the lock, and learns from its own request what is wrong with the store.
        """
        state, started_at = self.state, self.state.clock.monotonic()
        timeout, request_timeout = self.deadline - started_at, state.time_left()
        while True:
            yield from perform(Wait(max(0.0, self.deadline - state.clock.monotonic()), turn))
            restarted = min(state.locks.progress_at(self.key) + timeout, self.session.deadline)
            if restarted <= self.deadline or state.closing:
                return
            self.deadline = restarted
            state.set_deadline(restarted - timeout + request_timeout)
            if state.locks.is_owner(self.key, self.token):
                return

    def note_no_reply(self, error: BaseException, version: int, result: R) -> bool:
        """Mark a request that ended with ``error`` as in doubt, unless it was certainly refused.

        The edit ran on the record at ``version`` and returned ``result``. Return whether the loop
        must find out what became of the request.
        """
        if isinstance(error, BackendUnavailable):
            if error.unanswered:
                self.session.mark_in_doubt(self.key)
                self.unanswered = version, result
        elif not isinstance(error, ClientClosed | RecordError):  # cancelled while in flight
            self.session.mark_in_doubt(self.key)
        return self.unanswered is not None

    def note_read(self, version: int) -> None:
        """Process a read: if the version has changed, the unanswered commit may be the cause."""
        if self.unanswered and self.unanswered[0] != version:
            self.maybe_applied += (self.unanswered[1],)
        self.unanswered = None

    def back_off(self, error: BackendUnavailable | ClientClosed, conflicts: int) -> Op[None]:
        """Sleep before the next attempt, or raise after the deadline or on a closed or full store.

        The first failure is always retried at once, because a pooled connection may be dead.
        """
        if isinstance(error, BackendUnavailable):
            self.failures += 1
            self.follow_renewals()
            now = self.state.clock.monotonic()
            if self.failures == 1:
                self.late_error = copy(error) if now >= self.deadline else None
                return
            if now < self.deadline and not error.full:
                yield from perform(Wait(backoff(self.failures)))
                return
            if conflicts > 2 and now < self.answered_at + GRACE and not error.full:
                # The caller's deadline has cut off the last request to a store that answers.
                error = BackendUnavailable(
                    f"time ran out after {conflicts} attempts, because other clients kept changing"
                    " the record first"
                )
            elif self.late_error and (self.unanswered or self.maybe_applied) and not error.full:
                error = self.late_error
        if self.unanswered or self.maybe_applied:
            raise OutcomeUnknown(f"{self.key}: {error}", **self.key.fields) from error
        try:
            raise error
        finally:
            del error  # a reference cycle would keep the caller's objects until a collection


def _note_committed(
    commit: CommitBuilder, old: Record, reply: Committed, ended: frozenset[str]
) -> Snapshot:
    """Update the client's state after ``commit`` has replaced ``old``. Return the new snapshot."""
    state, key, new = commit.state, commit.key, commit.new
    if ended:  # the jobs of this client's own sessions were already reported as lost
        ended -= {lost.id for lost in state.sessions.lost}
        _note_removed(commit, old, ended)
        for holder in {holder.ticket.id: holder for holder in old.owners()}.values():
            if holder.ticket.session in ended:
                fate: Fate = "orphaned" if becomes_orphan(holder) else "ended"
                state.outbox.emit_evicted(key, holder, fate)
        for ticket in old.queue:
            if ticket.session in ended:
                state.outbox.emit_evicted(key, Holder(ticket, ticket.asked), "ended")
    if new.idle:
        snapshot = Snapshot(ABSENT, key.kind.empty)
    else:
        snapshot = Snapshot(reply.version, new.at(reply.version))
    state.observe(key, snapshot, reply.version)
    return snapshot


def _note_removed(commit: CommitBuilder, old: Record, ended: frozenset[str]) -> None:
    for extension in commit.state.extensions if ended else ():
        extension.sessions_removed(commit.key, old, ended, commit.wall)


def update_with_any_session(
    state: ClientState,
    key: Key,
    edit: Edit[R],
    ended: frozenset[str] = NO_SESSIONS,
    timeout: float = GRACE,
    *,
    replicated: bool = False,
) -> Op[UpdateResult[R]]:
    """Run `update_record` with the current session; if that ends, repeat with the next one."""
    deadline = state.clock.monotonic() + timeout
    state.set_deadline(deadline + GRACE)
    maybe_applied: tuple[R, ...] = ()
    while True:
        try:
            session = yield from live_session(state, deadline)
            update = yield from update_record(
                state, session, key, edit, deadline=deadline, ended=ended, replicated=replicated
            )
        except SessionEnded as error:
            maybe_applied += error.maybe_applied
            yield from lose_session(state, session, ENDED_BY_STORE)
        except (BackendUnavailable, ClientClosed) as error:
            if maybe_applied:  # a commit of the previous session may have been applied
                raise OutcomeUnknown(f"{key}: {error}", **key.fields) from error
            raise
        else:
            maybe_applied += update.maybe_applied
            return msgspec.structs.replace(update, maybe_applied=maybe_applied)


# -- common edits ------------------------------------------------------------------------------


def no_edit(record: Record) -> tuple[Record, None]:
    """Change nothing. The update still removes ended sessions and grants jobs that can start."""
    return record, None


def removal_edit(
    state: ClientState, ticket_id: str, *, detaches: bool, cause: str | None
) -> Edit[None]:
    """Return an edit that removes a ticket. With ``detaches``, its async job stays, unowned."""

    def edit(record: Record) -> tuple[Record, None]:
        wall = state.clock.wall()
        if detaches:
            noted = note_cause(record, ticket_id, cause, wall=wall)
            return noted.abandon(ticket_id, wall=wall) or record, None
        return clear(record, ticket_id, wall=wall), None

    return edit


# -- reads -------------------------------------------------------------------------------------


def read_record(state: ClientState, key: Key) -> Op[Snapshot]:
    """Read the record of ``key`` and update the client's state with it.

    Raises:
        BackendUnavailable: The store is unreachable.
        RecordError: The record is unreadable.
    """
    snapshot = _decode(key, (yield from perform(Read(key))))
    state.observe(key, snapshot)
    yield from interrupt_if_needed(state)
    return snapshot


def _decode(key: Key, reply: Stale | Versioned) -> Snapshot:
    return Snapshot(
        reply.version, key.kind.decode(key.name, reply.version, reply.value), reply.value
    )


def interrupt_if_needed(state: ClientState) -> Op[None]:
    """Interrupt the housekeeping loop if it has new work and is blocked in a receive."""
    if state.cleanup.interrupt_needed and state.waiting.receiver is HOUSEKEEPING:
        state.cleanup.clear_interrupt()
        yield from perform(Interrupt())
