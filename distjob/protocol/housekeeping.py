"""The hands of a client: what is done in the background beside renewing the session.

They take out tickets that nobody has any more, write what progress is due, read what became of
jobs that may have been taken away, and listen while nobody waits. They outlive any error; one that
hangs holds up the others, and never the heart. The users' callbacks are an operation of their own.
"""

from __future__ import annotations

from math import inf

from distjob.errors import BackendUnavailable, ClientClosed, OutcomeUnknown, RecordError
from distjob.protocol.async_job import flush_progress
from distjob.protocol.coalesce import CoalesceTimeout
from distjob.protocol.effects import Call, Interrupt, Op, Receive, Report, Spawn, Wait, perform
from distjob.protocol.lease import end_later, expire_hold_limits
from distjob.protocol.shutdown import close_lost_sessions
from distjob.protocol.state import HOUSEKEEPING, ClientState, Session
from distjob.protocol.sweep import next_sweep, periodic_sweep
from distjob.protocol.update import GRACE, SessionEnded, lose_session, read_record, settle
from distjob.protocol.wait import dispatch
from distjob.protocol.withdraw import withdraw_tickets
from distjob.store import Missed

DEAF = 20
"""The part of a TTL for which nobody may listen while somebody waits."""
EXPECTED = (BackendUnavailable, OutcomeUnknown, RecordError, ClientClosed)
"""Errors of a chore that are no fault of ours: it is done later."""


def housekeeping_loop(state: ClientState) -> Op[None]:
    """Until the client closes."""
    state.cleanup.sweep_at = next_sweep(state)
    while not state.closing:
        state.cleanup.housekeeping_wakeup.clear()
        state.cleanup.interrupt_needed = False
        try:
            if state.session is None:
                yield from perform(Wait(state.ttl, state.cleanup.housekeeping_wakeup))
            else:
                yield from _chores(state, state.session)
        except Exception as error:  # noqa: BLE001  whatever it is, the other chores are to be done
            if not isinstance(error, EXPECTED):
                yield from perform(Report("a chore in the background", error))
                dispatch(state, Missed())  # a message that was being heard is lost
            yield from perform(Wait(state.ttl / 20, state.cleanup.housekeeping_wakeup))


def _chores(state: ClientState, session: Session) -> Op[None]:
    """One round."""
    expire_hold_limits(state)
    yield from _remove_abandoned(state, session)
    yield from flush_progress(state)
    yield from _look_after(state)
    yield from close_lost_sessions(state, state.clock.monotonic())
    now = state.clock.monotonic()
    if now >= state.cleanup.sweep_at:
        state.cleanup.sweep_at = inf  # until that has come to its end
        yield from perform(Spawn(periodic_sweep(state)))
    due = [
        state.cleanup.sweep_at,
        now + state.ttl / (DEAF if state.waiting.by_vm else 3),
        now + expire_hold_limits(state),
    ]
    due += (lost.released_at for lost in state.sessions.lost if lost.released_at > now)
    due += (leftover.due for leftover in state.cleanup.pending.values())
    due += (held.progress_due for held in state.holdings.with_pending_progress)
    if state.holdings.needs_read or state.session is not session:
        return
    if state.waiting.receiver is None and _must_listen(state):
        yield from _listen(state, session, max(0.0, min(due) - now))
    else:
        yield from perform(Wait(max(0.0, min(due) - now), state.cleanup.housekeeping_wakeup))


def _must_listen(state: ClientState) -> bool:
    """Whoever waits listens for all, unless the store does not answer him."""
    if state.waiting.by_vm:
        return state.clock.monotonic() >= state.waiting.receive_stopped_at + state.ttl / DEAF
    return state.pushed or bool(state.holdings.by_vm)


def _listen(state: ClientState, session: Session, seconds: float) -> Op[None]:
    """Nobody waits: hear who takes one's jobs away, or asks for their end.

    A store that has to be polled is polled only while this client holds a job.
    """
    state.waiting.receiver = HOUSEKEEPING
    try:
        for event in (yield from perform(Receive(session.id, seconds))):
            dispatch(state, event)
    finally:
        state.waiting.receiver = (
            None  # before any call, out of which a signal's handler could raise
        )
        state.waiting.receive_stopped_at = state.clock.monotonic()
        if state.waiting.by_vm:
            state.waiting.ensure_receiver()


def _remove_abandoned(state: ClientState, session: Session) -> Op[None]:
    """Take out tickets that nobody has any more, and settle what is in doubt besides.

    Those of an older session are void already, but for orphans. Raises BackendUnavailable,
    OutcomeUnknown.
    """
    now = state.clock.monotonic()
    for vm in dict.fromkeys(
        vm for (vm, _), left in state.cleanup.pending.items() if left.due <= now
    ):
        for key, leftover in state.cleanup.pending.items():
            if key[0] == vm:
                state.cleanup.pending[key] = leftover._replace(
                    due=now + state.ttl / 20
                )  # if it fails
        try:
            yield from withdraw_tickets(state, session, vm, now, GRACE)
        except SessionEnded:
            yield from lose_session(state, session, "the store ended it")
            return
        except (RecordError, CoalesceTimeout):
            continue
    if session.in_doubt:
        yield from settle(session)


def _look_after(state: ClientState) -> Op[None]:
    """Read what became of jobs held here of which something was said."""
    for vm in list(state.holdings.needs_read):
        mine = state.holdings.by_vm.get(vm, ())
        state.holdings.needs_read.discard(vm)
        try:
            view = yield from read_record(state, vm)
        except BackendUnavailable:
            state.holdings.request_read(vm)
            raise
        except RecordError:
            continue  # whoever changes it next is told
        state.holdings.apply_record(vm, view.record, view.version)
        for held in mine:
            if not held.ended and view.record.holder_of(held.ticket.id) is None:
                state.holdings.mark_missing(held)


def callback_loop(state: ClientState) -> Op[None]:
    """Call the users' callbacks as they fall due, and end what nobody has, until it closes."""
    while not (state.closing or state.dropped):
        state.outbox.callback_wakeup.clear()
        expire_hold_limits(state)
        _leave_dropped(state)
        if (
            state.cleanup.pending or state.outbox.callbacks
        ) and state.waiting.receiver is HOUSEKEEPING:
            yield from perform(Interrupt())  # a callback may hang while jobs are to be ended
        yield from run_callbacks(state)
        yield from perform(
            Wait(min(state.ttl, expire_hold_limits(state)), state.outbox.callback_wakeup)
        )


def _leave_dropped(state: ClientState) -> None:
    """Leave to the hands the jobs whose leases are garbage."""
    while state.holdings.dropped:
        end_later(state, state.holdings.dropped.popleft())


def run_callbacks(state: ClientState) -> Op[None]:
    """The users' callbacks that are due."""
    while state.outbox.callbacks:
        callbacks, state.outbox.callbacks = tuple(state.outbox.callbacks), []
        yield from perform(Call(callbacks))
