"""Retries after a failure of the store, and the handling of a session that has ended."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

from distjob.errors import BackendUnavailable, ClientClosed, OutcomeUnknown, RecordError
from distjob.protocol.effects import Interrupt, Op, Settle, Wait, perform
from distjob.protocol.state import ClientState, Session

R = TypeVar("R")

STORE_ERRORS = (BackendUnavailable, OutcomeUnknown, RecordError, ClientClosed)
"""The errors of an operation that indicate neither a bug nor a refusal by the rules."""
ENDED_BY_STORE = "the store ended the session"
"""The loss reason of a session that the store no longer knows."""

GRACE = 1.0
"""Seconds for which a call retries an unreachable store, unless it waits for a job or holds one."""
RETRY_PERIOD = 2.0
"""Seconds for which `with_retries` retries: about the time that a cluster needs for an election."""


class SessionEnded(Exception):
    """The operation's own session has ended."""

    def __init__(self, maybe_applied: tuple[Any, ...] = ()) -> None:
        super().__init__()
        self.maybe_applied = maybe_applied
        """See `update.UpdateResult.maybe_applied`."""


def with_retries(state: ClientState, operation: Callable[[], Op[R]]) -> Op[R]:
    """Run an operation that is safe to repeat, and return its result.

    Retry on `BackendUnavailable` with exponential backoff for up to `RETRY_PERIOD` seconds.
    """
    deadline, failures = state.clock.monotonic() + RETRY_PERIOD, 0
    while True:
        try:
            return (yield from operation())
        except BackendUnavailable as error:
            failures += 1
            if error.full or state.clock.monotonic() + backoff(failures) >= deadline:
                raise
        yield from perform(Wait(backoff(failures)))


def retry_while_valid(
    state: ClientState, session: Session, operation: Callable[[], Op[R]]
) -> Op[R]:
    """Like `with_retries`, for an owner's call: retry for as long as ``session`` is renewed."""
    last_deadline, failures = state.clock.monotonic() + session.retry_period, 0
    while True:
        try:
            return (yield from operation())
        except BackendUnavailable as error:
            failures += 1
            if error.full or state.clock.monotonic() >= min(last_deadline, session.deadline):
                raise
        yield from perform(Wait(backoff(failures)))
        state.set_deadline(min(last_deadline, session.deadline))


def read_for_owner(state: ClientState, vm: str, read: Callable[[ClientState, str], Op[R]]) -> Op[R]:
    """Run ``read`` with `retry_while_valid`, for a caller whose job an error would interrupt."""
    if state.session is None:
        return read(state, vm)
    return retry_while_valid(state, state.session, partial(read, state, vm))


def with_session(state: ClientState, operation: Callable[[Session], Op[R]]) -> Op[R]:
    """Like `with_retries`, and also repeat the operation with a new session if its own ends."""

    def attempt() -> Op[R]:
        while True:
            session = yield from live_session(state, state.clock.monotonic() + GRACE)
            try:
                return (yield from operation(session))
            except SessionEnded:
                yield from lose_session(state, session, ENDED_BY_STORE)

    return with_retries(state, attempt)


def backoff(failures: int) -> float:
    """Return the seconds to sleep after this many consecutive failures."""
    return min(0.02 * 2 ** min(failures, 5), 0.5)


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
        BackendUnavailable: There is no session by ``deadline``, or the store is too full for one.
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
        if state.sessions.store_full:
            msg = f"this client cannot open a session{state.sessions.error_suffix}"
            raise BackendUnavailable(msg, full=True)
        if timeout <= 0:
            raise BackendUnavailable(
                "this client's session has ended and the store has not opened another yet"
                f"{state.sessions.error_suffix}"
            )
        yield from perform(Wait(timeout, state.sessions.ready))
