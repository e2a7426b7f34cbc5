"""The heart of a client: it renews the session, and opens the next one. Nothing else.

What else is to be done in the background is the hands'. The heart outlives any error, of the store
or of ours; it declares the session lost at the local deadline, not before.
"""

from __future__ import annotations

from functools import partial

from distjob.errors import BackendUnavailable
from distjob.hooks import RenewalFailed, Renewed
from distjob.protocol.effects import KeepAlive, Op, OpenSession, Report, Wait, perform
from distjob.protocol.recovery import verify
from distjob.protocol.state import ClientState, Session
from distjob.protocol.update import lose_session, with_retries
from distjob.store import Void


def open_first_session(state: ClientState) -> Op[Session]:
    """Open the session with which a client begins. Raises BackendUnavailable."""
    return (yield from with_retries(state, partial(open_session, state)))


def open_session(state: ClientState) -> Op[Session]:
    """Open a session and make it the controller's. Raises BackendUnavailable."""
    sent = state.clock.monotonic()
    return state.start_session((yield from create_session(state)), sent)


def create_session(state: ClientState) -> Op[str]:
    """Open one, which nobody renews; its id. Raises BackendUnavailable."""
    owner = f"{state.owner.controller} {state.owner.host} {state.owner.pid}"
    return (yield from perform(OpenSession(state.ttl, owner)))


def keepalive_loop(state: ClientState) -> Op[None]:
    """Until the client closes."""
    stall = 0.0
    while not state.closing:
        state.sessions.keepalive_wakeup.clear()
        session, now = state.session, state.clock.monotonic()
        if session is not None and now >= session.deadline:
            yield from lose_session(state, session, session.timeout_reason)
            continue
        if session is not None and now + stall > session.deadline:
            # Another try could outlast the deadline as the last one did, and leave nobody to say
            # in time that the leases are lost.
            yield from perform(Wait(session.deadline - now, state.sessions.keepalive_wakeup))
            continue
        try:
            if session is None:
                yield from open_session(state)
            elif now >= session.next_renewal:
                yield from _renew(state, session)
            else:
                yield from perform(
                    Wait(session.next_renewal - now, state.sessions.keepalive_wakeup)
                )
            stall = 0.0
        except Exception as error:  # noqa: BLE001  whatever it is, the next try may succeed
            if not isinstance(error, BackendUnavailable):
                yield from perform(Report("renewing the session", error))
            stall, said = state.clock.monotonic() - now, str(error) or type(error).__name__
            if session is None:
                state.sessions.error_suffix = f": {said}"
            else:
                _failed(state, session, said)
            yield from perform(Wait(state.ttl / 20, state.sessions.keepalive_wakeup))


def _failed(state: ClientState, session: Session, error: str) -> None:
    session.error_suffix = f": {error}"
    session.failures += 1
    if session.alive:
        seconds = session.deadline - state.clock.monotonic()
        state.outbox.emit(
            RenewalFailed(session=session.id, error=error, times=session.failures, seconds=seconds)
        )


def _renew(state: ClientState, session: Session) -> Op[None]:
    sent, due = state.clock.monotonic(), session.next_renewal
    state.cache.early_wakeups = {
        vm: version for vm, version in state.cache.early_wakeups.items() if vm in state.locks
    }
    alive = yield from perform(KeepAlive(session.id))
    late = max(0.0, state.clock.monotonic() - due)
    if alive and state.pauses and alive != session.epoch:
        yield from verify(state, session)
        session.epoch = alive
    if not alive:
        why = alive.why if isinstance(alive, Void) else "the store ended it"
        yield from lose_session(state, session, why)
    elif state.clock.monotonic() < session.deadline:
        session.mark_renewed(sent)
        session.error_suffix, session.failures = "", 0
        seconds = session.deadline - state.clock.monotonic()
        state.outbox.emit(Renewed(session=session.id, late=late, ttl=session.ttl, seconds=seconds))
    else:  # too late: what was lost, and perhaps told to be, is never held again
        yield from lose_session(state, session, session.timeout_reason)
