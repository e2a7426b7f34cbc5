"""What an async job's owner does with it: mask, phase, progress, heeding an abort, detaching."""

from __future__ import annotations

from collections.abc import Callable

from distjob.errors import LeaseLost, NotOwner, RecordError
from distjob.protocol.effects import KeepAlive, Op, Wait, Within, perform
from distjob.protocol.lease import check, not_held_error, release, require_held
from distjob.protocol.state import ClientState, HeldJob
from distjob.protocol.update import GRACE, SessionEnded, lose_session, update_record
from distjob.rules.async_job import amend, detach
from distjob.rules.jobs import Mask
from distjob.rules.record import JobRecord
from distjob.rules.ticket import AbortRequest, Progress

PROGRESS_INTERVAL = 1.0
"""Seconds between two writes of a job's progress, at least."""


def update_job(
    state: ClientState,
    held: HeldJob,
    *,
    timeout: float,
    mask: Mask | None = None,
    phase: str | None = None,
) -> Op[None]:
    """Set what is given, and the progress that was not written yet, in one commit.

    Raises LeaseLost, NotOwner, ClientClosed, BackendUnavailable (nothing changed), OutcomeUnknown.
    """
    if timeout:  # somebody waits for it, and not only the hands
        yield from perform(Within(state.clock.monotonic() + timeout + GRACE))
    require_held(state, held)
    progress = held.pending_progress

    def edit(record: JobRecord) -> tuple[JobRecord, None]:
        wall = state.clock.wall()
        ticket = held.ticket.id
        new = amend(record, ticket, wall=wall, mask=mask, phase=phase, progress=progress)
        return new or record, None

    until = min(state.clock.monotonic() + timeout, held.session.deadline)
    try:
        changed = yield from update_record(state, held.session, held.vm, edit, deadline=until)
        if not changed.snapshot.record.owned(held.ticket.id):
            if not (yield from perform(KeepAlive(held.session.id))):
                raise SessionEnded
            if held.ended:
                raise NotOwner(f"VM {held.vm!r}: the async job has ended meanwhile")
            state.holdings.mark_missing(held)
            raise not_held_error(held)
    except SessionEnded:
        yield from lose_session(state, held.session, "the store ended it")
        raise not_held_error(held) from None
    if phase is not None:
        held.phase = phase
    if progress is not None:
        held.progress_due = state.clock.monotonic() + PROGRESS_INTERVAL
        if held.pending_progress is progress:
            held.pending_progress = None
            state.holdings.with_pending_progress.discard(held)


def set_progress(
    state: ClientState, held: HeldJob, progress: Progress, *, timeout: float
) -> Op[None]:
    """Write it, at most once in `PACE` seconds: what comes in between is written by the hands."""
    require_held(state, held)
    held.progress = held.pending_progress = progress
    if held not in state.holdings.with_pending_progress:
        state.holdings.with_pending_progress.add(held)
        state.cleanup.housekeeping_wakeup.set()
    if state.clock.monotonic() >= held.progress_due:
        held.progress_due = state.clock.monotonic() + PROGRESS_INTERVAL
        yield from update_job(state, held, timeout=timeout)


def flush_progress(state: ClientState) -> Op[None]:
    """The hands' part of it. Raises BackendUnavailable, OutcomeUnknown: it is said later."""
    for held in tuple(state.holdings.with_pending_progress):
        if held.progress_due <= state.clock.monotonic():
            held.progress_due = state.clock.monotonic() + PROGRESS_INTERVAL
            try:
                yield from update_job(state, held, timeout=0.0)
            except (LeaseLost, NotOwner):
                state.holdings.with_pending_progress.discard(held)
            except RecordError:
                pass  # it is tried again


def detach_job(state: ClientState, held: HeldJob) -> Op[None]:
    """Leave the job to whoever adopts it; it is not held any more. The errors of `end`."""
    progress = held.pending_progress

    def leave(record: JobRecord) -> tuple[JobRecord, None]:
        wall = state.clock.wall()
        said = amend(record, held.ticket.id, wall=wall, progress=progress) or record
        return detach(said, held.ticket.id, wall=wall) or record, None

    yield from release(state, held, leave, detaches=True)


def wait_abort(state: ClientState, held: HeldJob, seconds: float | None) -> Op[AbortRequest | None]:
    """Until the job is asked to abort; None after ``seconds``.

    Raises LeaseLost, NotOwner, ClientClosed.
    """
    until = None if seconds is None else state.clock.monotonic() + seconds
    signal = state.new_signal()
    held.watchers += (signal,)
    try:
        while held.abort is None:
            require_held(state, held)
            now = state.clock.monotonic()
            if until is not None and now >= until:
                return None
            signal.clear()
            seconds = held.deadline - now
            if until is not None:
                seconds = min(seconds, until - now)
            yield from perform(Wait(seconds, signal))
        return held.abort
    finally:
        held.watchers = tuple(other for other in held.watchers if other is not signal)


def on_abort(
    state: ClientState, held: HeldJob, callback: Callable[[AbortRequest], None]
) -> Op[bool]:
    """Have ``callback`` called with the request; False if there is one, so that the caller does."""
    yield from ()
    check(state, held)
    if held.abort is not None:
        return False
    held.abort_callbacks += (callback,)
    return True
