"""What the holder of a job does with it: see that it is held, end it, be told that it is lost."""

from __future__ import annotations

from collections.abc import Callable

from distjob.errors import BackendUnavailable, ClientClosed, LeaseLost, NotOwner, OutcomeUnknown
from distjob.protocol.effects import KeepAlive, Op, Within, perform
from distjob.protocol.state import MARGIN, ClientState, HeldJob
from distjob.protocol.update import (
    GRACE,
    Edit,
    SessionEnded,
    UpdateResult,
    lose_session,
    read_record,
    update_record,
)
from distjob.rules.messages import held_out_text, job_name, taken_text
from distjob.rules.record import JobRecord


def expire_hold_limits(state: ClientState) -> float:
    """Give up what was held for its time; returns the seconds until there is something to do.

    A job that is to outlive its owner is left, as if that had died: it may be half done.
    """
    now, holdings = state.clock.monotonic(), state.holdings
    holdings.expire_hold_limits(now, MARGIN * state.ttl, lambda held: _end(state, held))
    return holdings.next_limit - now


def _end(state: ClientState, held: HeldJob) -> None:
    state.holdings.remove(held)
    state.schedule_cleanup(held.vm, held.ticket.id, detaches=held.may_orphan)


def check(state: ClientState, held: HeldJob) -> None:
    """Raises NotOwner if the job was ended, LeaseLost if it can't be shown to be held."""
    if held.ended:
        raise not_held_error(held)
    if not held.is_valid(state.clock.monotonic()):
        raise _loss(held)


def check_in_store(state: ClientState, held: HeldJob) -> Op[None]:
    """As `check`, by the store's word: the session lives there, and the record names the job.

    Raises BackendUnavailable, RecordError, too: then nobody knows.
    """
    yield from perform(Within(state.clock.monotonic() + 2 * GRACE))
    if not (yield from perform(KeepAlive(held.session.id))):
        yield from lose_session(state, held.session, "the store ended it")
    view = yield from read_record(state, held.vm)
    if not held.ended and view.record.holder_of(held.ticket.id) is None:
        state.holdings.mark_missing(held)
    require_held(state, held)


def require_held(state: ClientState, held: HeldJob) -> None:
    """As `check`, for what needs the store: ClientClosed if the job went with its client."""
    if held.ended or not held.is_valid(state.clock.monotonic()):
        raise not_held_error(held)


def not_held_error(held: HeldJob) -> NotOwner | LeaseLost | ClientClosed:
    """Why nothing can be asked for a job that is not held."""
    name = f"VM {held.vm!r}: {job_name(held.ticket)} (token {held.token})"
    if held.ended:
        return NotOwner(f"{name} was ended already")
    if held.evicted or held.loss_cause == "hold" or held.session.loss_cause != "closed":
        return _loss(held)
    return ClientClosed(f"{name} was given up when this client was closed")


def _loss(held: HeldJob) -> LeaseLost:
    session, job = held.session, job_name(held.ticket)
    if held.evicted:
        text = taken_text(held.vm, job, held.token)
    elif held.loss_cause == "hold" or (
        held.loss_cause is None and held.hold_until <= session.deadline
    ):
        text = held_out_text(held.vm, held.ticket, held.token, held.hold_until - held.granted_at)
    else:
        why = session.loss_reason or session.timeout_reason
        text = (
            f"VM {held.vm!r}: the lease of {job} (token {held.token}) is lost: its session has"
            f" ended ({why}). Another controller may hold the job by now"
        )
    return LeaseLost(text, vm=held.vm, job=job, token=held.token)


def end(state: ClientState, held: HeldJob) -> Op[None]:
    """End the job and let waiters in.

    Raises NotOwner (ended already), LeaseLost, ClientClosed; OutcomeUnknown if the store does not
    answer for half a TTL: it is ended in the background then, or with the session.
    """

    def finish(record: JobRecord) -> tuple[JobRecord, None]:
        return record.end(held.ticket.id, wall=state.clock.wall()), None

    yield from release(state, held, finish, detaches=False)


def release(state: ClientState, held: HeldJob, finish: Edit[None], *, detaches: bool) -> Op[None]:
    """Hold the job no more, once ``finish`` has changed the record so; the errors of `end`."""
    session, ticket = held.session, held.ticket

    def edit(record: JobRecord) -> tuple[JobRecord, bool]:
        # A commit alone proves nothing: it may only grant a job to a waiter.
        return finish(record)[0], record.holder_of(ticket.id) is not None

    until = min(state.clock.monotonic() + state.ttl / 2, session.deadline)
    yield from perform(Within(until))
    require_held(state, held)  # in one step with what follows, so that of two ends one is refused
    try:
        held.ended, held.detaches = True, detaches
        if detaches:
            session.detached_tickets.append(ticket.id)
        held.loss_callbacks = ()  # from here on the caller itself is told
        changed = yield from update_record(state, session, held.vm, edit, deadline=until)
        yield from _confirm_release(state, held, changed)
    except SessionEnded:
        held.ended = False
        yield from lose_session(state, session, "the store ended it")
        if held.may_orphan:
            state.schedule_cleanup(held.vm, ticket.id, detaches=detaches, may_orphan=True)
        raise not_held_error(held) from None
    except (BackendUnavailable, OutcomeUnknown) as error:
        state.schedule_cleanup(held.vm, ticket.id, detaches=detaches, may_orphan=held.may_orphan)
        if_not = (
            "by the next session of this client, if this one ends before that"
            if held.may_orphan
            else f"with this session, {state.ttl:g} s after its last renewal"
        )
        name = f"{job_name(ticket)} (token {held.token})"
        what = f"it is not known whether {name} has ended"
        if isinstance(error, BackendUnavailable):  # nothing that was sent can have ended it
            what = f"{name} has not ended yet"
        raise OutcomeUnknown(
            f"VM {held.vm!r}: {what}: {error}. It is ended as soon as the store answers, or"
            f" {if_not}",
            vm=held.vm,
            job=job_name(ticket),
        ) from error
    except BaseException:  # taken away; or cancelled, perhaps before the commit was sent
        state.schedule_cleanup(held.vm, ticket.id, detaches=detaches, may_orphan=held.may_orphan)
        raise
    finally:
        state.holdings.remove(held)
        if not held.ended:
            state.holdings.mark_lost(
                held, session.loss_reason, session.loss_cause
            )  # if it was found in the meantime
        else:
            state.holdings.emit_ended(held)


def end_later(state: ClientState, held: HeldJob) -> None:
    """Hold the job no more, and let the hands end it, or give back what was adopted.

    Nothing if it is not held any more.
    """
    if state.holdings.abandon(held.vm, held.ticket.id):
        state.schedule_cleanup(
            held.vm, held.ticket.id, detaches=held.detaches, may_orphan=held.may_orphan
        )
        state.holdings.emit_ended(held)


def _confirm_release(state: ClientState, held: HeldJob, changed: UpdateResult[bool]) -> Op[None]:
    """Nothing to end: an earlier try, its reply lost, has done it; or it was not held any more.

    If there was such a try, the job was held when its end began, and is gone: so it has ended, also
    if the session has since. But one that may outlive that may have been left, and not ended.
    """
    maybe_ended = any(changed.maybe_applied)
    if (changed.committed and changed.result) or (
        maybe_ended and not (held.may_orphan or held.detaches)
    ):
        return
    if not (yield from perform(KeepAlive(held.session.id))):
        raise SessionEnded
    if not maybe_ended:
        held.ended = False
        state.holdings.mark_missing(held)
        raise not_held_error(held)


def renew_every(state: ClientState, held: HeldJob, seconds: float) -> Op[None]:
    """Renew the session of ``held`` at least every ``seconds``, until that session ends."""
    yield from ()
    session = held.session
    if seconds < session.interval:
        session.next_renewal -= session.interval - seconds
        session.interval = seconds
        state.sessions.keepalive_wakeup.set()


def on_lost(state: ClientState, held: HeldJob, callback: Callable[[], None]) -> Op[bool]:
    """Have ``callback`` called if the job is lost; False if it is, so that the caller does it."""
    yield from ()
    try:
        check(state, held)
    except LeaseLost:
        return False
    held.loss_callbacks += (callback,)
    return True
