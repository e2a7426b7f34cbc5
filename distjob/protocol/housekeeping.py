"""The background loops for cleanup and for user callbacks.

The housekeeping loop removes abandoned tickets, writes pending progress, checks jobs that may have
been evicted, starts sweeps, and receives messages while no waiter does. It survives any error.
Work on many records runs beside the loop as a concurrent *batch*, so that an abort request does not
wait for it. No such work delays the keep-alive loop.

User callbacks run in a loop of their own, because they may block. That loop never waits for the
store, so it also reports that the session's deadline has passed, however long a renewal hangs.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from math import ceil, inf
from typing import TypeVar

from distjob.errors import BackendUnavailable, RecordError
from distjob.protocol.async_job import flush_progress
from distjob.protocol.coalesce import CoalesceTimeout
from distjob.protocol.effects import Call, Interrupt, Op, Receive, Report, Spawn, Wait, perform
from distjob.protocol.fanout import run_concurrently
from distjob.protocol.flow import admit, admit_at_once
from distjob.protocol.lease import end_later, expire_hold_limits
from distjob.protocol.retry import (
    ENDED_BY_STORE,
    GRACE,
    STORE_ERRORS,
    SessionEnded,
    lose_session,
    settle,
)
from distjob.protocol.shutdown import close_lost_sessions
from distjob.protocol.state import HOUSEKEEPING, ClientState, Session
from distjob.protocol.state.cleanup import Batch
from distjob.protocol.state.window import Priority
from distjob.protocol.sweep import next_sweep, periodic_sweep
from distjob.protocol.update import interrupt_if_needed, read_record
from distjob.protocol.wait import dispatch
from distjob.protocol.withdraw import withdraw_tickets
from distjob.rules.keys import Key
from distjob.store import Missed

T = TypeVar("T")

SERIAL_ITEMS = 2
"""The records of each kind of work that the loop handles itself, which needs no further thread."""
ITEMS_PER_WORKER = 8
MAX_WORKERS = 64
"""The most threads or tasks of a batch. With a store 70 ms away, they free 900 VMs a second."""
RECEIVER_CHECKS_PER_TTL = 20
"""While there are waiters, the client is without a receiver for at most TTL divided by this."""


def housekeeping_loop(state: ClientState) -> Op[None]:
    """Run housekeeping until the client closes. After an error, pause for up to TTL/20."""
    wakeup = state.cleanup.housekeeping_wakeup
    state.cleanup.schedule_sweep(next_sweep(state))
    while not state.closing:
        wakeup.clear()
        state.cleanup.clear_interrupt()
        session = state.session
        try:
            if session is None:
                yield from perform(Wait(state.ttl, wakeup))
            else:
                yield from _run_round(state, session)
        except Exception as error:  # noqa: BLE001  the other tasks must go on after any error
            yield from _note_error(state, error)
            yield from perform(Wait(state.ttl / 20, wakeup))


def _run_round(state: ClientState, session: Session) -> Op[None]:
    """Do all work that is due, then sleep or receive until there is more."""
    expire_hold_limits(state)
    yield from _start_due_work(state, session)
    yield from close_lost_sessions(state, state.clock.monotonic())
    now = state.clock.monotonic()
    state.holdings.report_stalls(now)
    if now >= state.cleanup.sweep_at:
        state.cleanup.schedule_sweep(inf)  # the sweep schedules its successor when it finishes
        yield from perform(Spawn(periodic_sweep(state)))
    check_at = now + state.ttl / 3
    if state.waiting.by_key:
        check_at = state.waiting.next_check(state.ttl / RECEIVER_CHECKS_PER_TTL)
    due_times = [state.cleanup.sweep_at, check_at, now + expire_hold_limits(state)]
    # `released_at`: when a lost session may be closed in the store.
    due_times += (lost.released_at for lost in state.sessions.lost if lost.released_at > now)
    running = state.cleanup.batches  # each of them wakes this loop when it finishes
    if "removals" not in running:
        due_times += (entry.due for entry in state.cleanup.pending.values())
    if "progress" not in running:
        due_times += (held.progress_due for held in state.holdings.with_pending_progress)
    if (state.holdings.needs_read and "reads" not in running) or state.session is not session:
        # There is new work, or a new session: start the next round at once.
        return
    timeout = max(0.0, min(due_times) - now)
    if state.waiting.receiver is None and _must_receive(state):
        yield from _receive(state, session, timeout)
    else:
        yield from perform(Wait(timeout, state.cleanup.housekeeping_wakeup))


def _must_receive(state: ClientState) -> bool:
    """Return whether housekeeping should become the receiver.

    Waiters receive for the whole client, unless they are stuck in requests that the store does not
    answer. A store that does not push its messages is polled only while this client holds a job.
    """
    if state.waiting.by_key:
        take_over_at = state.waiting.receive_stopped_at + state.ttl / RECEIVER_CHECKS_PER_TTL
        return state.clock.monotonic() >= take_over_at
    return state.pushed or bool(state.holdings.by_key)


def _receive(state: ClientState, session: Session, timeout: float) -> Op[None]:
    """Receive and dispatch one batch of messages, such as evictions and abort requests."""
    state.waiting.receiver = HOUSEKEEPING
    try:
        for event in (yield from perform(Receive(session.id, timeout))):
            dispatch(state, event)
    finally:
        state.waiting.receiver = None  # before any call, in which a signal handler could raise
        state.waiting.note_receive_stopped()
        if state.waiting.by_key:
            state.waiting.ensure_receiver()


def _start_due_work(state: ClientState, session: Session) -> Op[None]:
    """Start the work on records that is due, except for kinds whose last batch is still running.

    Sets are sorted, so that a simulation with the same seed takes the same steps in each process.
    """
    running = state.cleanup.batches
    if "removals" not in running:
        keys = state.cleanup.due_keys(state.clock.monotonic())
        yield from _for_each(state, "removals", partial(_remove_abandoned, state, session), keys)
    if session.alive and session.in_doubt:  # there are commits whose reply was lost
        yield from admit_at_once(state)
        yield from settle(session)
    if "progress" not in running:
        now = state.clock.monotonic()
        jobs = [held for held in state.holdings.with_pending_progress if held.progress_due <= now]
        jobs.sort(key=lambda held: held.ticket.id)
        yield from _for_each(state, "progress", partial(flush_progress, state), jobs)
    if "reads" not in running:
        keys = sorted(state.holdings.needs_read, key=lambda key: key.stored)
        yield from _for_each(state, "reads", partial(_check_held_jobs, state), keys)


def _for_each(
    state: ClientState, batch: Batch, work: Callable[[T], Op[None]], items: Sequence[T]
) -> Op[None]:
    """Do ``work`` for the first items, and start a batch for the others.

    If the store is down, the first item raises, and no thread or task is started.
    """
    window = state.window
    for done, item in enumerate(items):
        # The loop receives abort requests, so it must not wait for a place or for a slow reply.
        if done == SERIAL_ITEMS or window.waiters or window.is_full() or window.slow_delay:
            state.cleanup.batches.add(batch)
            yield from perform(Spawn(_run_batch(state, batch, work, items[done:])))
            return
        yield from work(item)


def _run_batch(
    state: ClientState, batch: Batch, work: Callable[[T], Op[None]], items: Sequence[T]
) -> Op[None]:
    """Do ``work`` for the items concurrently. After an error, the rest is left for a new round."""
    failed = False

    def run(item: T) -> Op[None]:
        nonlocal failed
        if failed or state.closing:
            return
        try:
            yield from work(item)
        except Exception as error:  # noqa: BLE001  as in `housekeeping_loop`
            failed = True
            yield from _note_error(state, error)

    try:
        workers = min(MAX_WORKERS, ceil(len(items) / ITEMS_PER_WORKER))
        deadline = state.clock.monotonic() + state.ttl
        yield from run_concurrently(state, map(run, items), deadline, workers)
        if failed and not state.closing:
            yield from perform(Wait(min(GRACE, state.ttl / 20)))
    finally:
        state.cleanup.finish_batch(batch)
    yield from interrupt_if_needed(state)


def _note_error(state: ClientState, error: Exception) -> Op[None]:
    """Log an error of background work, unless it is a failure of the store."""
    if not isinstance(error, STORE_ERRORS):
        yield from perform(Report("background cleanup", error))
        dispatch(state, Missed())  # a message may have been dropped: check all jobs again


def _remove_abandoned(state: ClientState, session: Session, key: Key) -> Op[None]:
    """Remove the abandoned tickets from the record of ``key``.

    The tickets of an earlier session have ended with it, except for async jobs that outlive their
    session. Raises `BackendUnavailable` or `OutcomeUnknown` if the store fails.
    """
    if not (session.alive and state.cleanup.pending_on(key)):
        return
    now = state.clock.monotonic()
    state.cleanup.postpone(key, now + state.ttl / 20)  # the retry time, in case this one fails
    try:
        yield from withdraw_tickets(state, session, key, now, GRACE)
    except SessionEnded:
        yield from lose_session(state, session, ENDED_BY_STORE)
    except (RecordError, CoalesceTimeout):
        pass


def _check_held_jobs(state: ClientState, key: Key) -> Op[None]:
    """Read a record in `Holdings.needs_read`, and report evictions and abort requests."""
    yield from admit(state, Priority.HELD)
    jobs = state.holdings.by_key.get(key, ())
    state.holdings.start_read(key)
    try:
        snapshot = yield from read_record(state, key)
    except BackendUnavailable:
        state.holdings.request_read(key, always=True)  # a lost end leaves no held job here
        raise
    except RecordError:
        return  # the next operation on this VM raises the error
    state.holdings.apply_record(key, snapshot.record, snapshot.version)
    # These jobs were granted before the read, so they must be in the record at any version.
    for held in jobs:
        if not held.ended and snapshot.record.holder_of(held.ticket.id) is None:
            state.holdings.mark_missing(held)


def callback_loop(state: ClientState) -> Op[None]:
    """Run user callbacks until the client is closed or garbage-collected.

    The loop also enforces the session's deadline and hold limits, and schedules the end of
    garbage-collected leases.
    """
    outbox = state.outbox
    while not (state.closing or state.dropped):
        outbox.callback_wakeup.clear()
        if (session := state.session) is not None and state.clock.monotonic() >= session.deadline:
            yield from lose_session(state, session, session.timeout_reason)
        expire_hold_limits(state)
        while state.holdings.dropped:
            end_later(state, state.holdings.dropped.popleft())
        while state.cleanup.dropped:
            key, ticket_id = state.cleanup.dropped.popleft()
            state.cleanup.finish_begin(key, ticket_id)
            state.schedule_cleanup(key, ticket_id)
        while state.cleanup.to_start:
            yield from perform(Spawn(state.cleanup.to_start.popleft()()))
        to_review = state.holdings.to_review
        for held in dict.fromkeys([to_review.popleft() for _ in range(len(to_review))]):
            if held.dependency is not None:
                yield from held.dependency.review(held)
        if (state.cleanup.pending or outbox.callbacks) and state.waiting.receiver is HOUSEKEEPING:
            yield from perform(Interrupt())  # wake housekeeping now: a callback below may hang
        yield from run_callbacks(state)
        timeout = min(state.ttl, expire_hold_limits(state))
        if (session := state.session) is not None:
            timeout = min(timeout, max(0.0, session.deadline - state.clock.monotonic()))
        yield from perform(Wait(timeout, outbox.callback_wakeup))


def run_callbacks(state: ClientState) -> Op[None]:
    """Run the queued user callbacks, including those that are queued meanwhile."""
    while state.outbox.callbacks:
        yield from perform(Call(state.outbox.take_callbacks()))
