"""Flow control: a client keeps only as many requests in flight as its store answers promptly.

Requests that queue in the store time out there. A commit that has timed out costs three more
requests, so an overload would outlast its cause. Instead, they queue in the client.

A driver runs each operation through `with_flow_control`. To send a request, the operation needs a
*place* in the client's window (state/window.py). It gives the place up when it sleeps or returns,
so a backoff or a wait for a job blocks no other call. To the operation, the wait for a place looks
like a slow network, and its timeout like a request that was not sent.

An operation can also yield `Admit` before it prepares a request. A begin does so: while it waits,
it has no ticket to clean up, and no local lock that the end of another job would need.

The deadlines that operations set are meant for a store that hangs. While the store answers slowly,
they are extended in proportion to its delay.

A retry that gets no place, or too little time, says nothing about the store. It therefore fails
with the cause of the failure before it.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Any, TypeVar

from distjob.errors import BackendUnavailable
from distjob.hooks import StoreFailed, StoreSlow
from distjob.protocol import effects
from distjob.protocol.effects import Commit, CommitRange, Effect, KeepAlive, Op, Wait
from distjob.protocol.retry import GRACE
from distjob.protocol.state import ClientState
from distjob.protocol.state.window import Priority, Window
from distjob.store import Marked

T = TypeVar("T")

MAX_WAIT = 30.0
"""Seconds for which a call without a ``wait`` argument waits for a place in a working store."""
EXTRA_REPLIES = 6
"""On a slow store, a deadline is extended by the time of this many replies."""
REPORTED_WAIT = 1.0
"""Seconds from which a wait for a place is reported to the hooks."""
QUIET_PERIOD = 60.0
"""Seconds without such a wait, after which the next one is logged as a warning again."""
TIMER_SLACK = 0.02
"""Seconds by which a backend's timeout may precede the deadline that has caused it."""

_TIMED = {Commit, CommitRange, KeepAlive, effects.Append, effects.Read, effects.ReadRange}
"""The requests of a constant cost, whose delay shows the load of the store."""
_LISTINGS = {effects.ListRange, effects.Scan}
"""The requests that can take many round trips, and so seconds on a healthy store."""
_REQUESTS = {
    *_TIMED,
    *_LISTINGS,
    effects.ReadMany,
    effects.ReadStage,
    effects.Remaining,
    effects.Settle,
}
"""The effects that need a place."""
_SESSION_REQUESTS = {effects.OpenSession, effects.CloseSession}
"""The requests that never wait for a place in the window."""


class Admit(Effect[None], frozen=True):
    """Get a place for the next request. No driver sees this effect."""

    priority: Priority
    wait: float | None = None
    """The caller's time limit in seconds, if it has given one."""


def admit(state: ClientState, priority: Priority, wait: float | None = None) -> Op[float]:
    """Yield `Admit` if the window is full. Return the seconds that this has taken."""
    if not state.window.is_full():
        return 0.0
    started_at = state.clock.monotonic()
    yield Admit(priority, wait)
    return state.clock.monotonic() - started_at


def admit_at_once(state: ClientState) -> Op[None]:
    """Let the next request, on which the session depends, exceed a full window."""
    if state.window.waiters or state.window.is_full():
        yield Admit(Priority.IMMEDIATE)


def with_flow_control(
    state: ClientState, op: Op[T], is_nested: Callable[[], bool] = lambda: False
) -> Op[T]:
    """Run ``op``, and delay each of its requests until the window has a place for it.

    ``is_nested`` returns whether the caller has interrupted another operation in its thread, as a
    hook does. Such a call never waits: the interrupted operations may have all the places.
    """
    window, monotonic = state.window, state.clock.monotonic
    reply: Any = None
    error: BaseException | None = None
    previous: type | None = None  # the type of the operation's last effect
    failure: BackendUnavailable | None = None  # the failure that the operation is retrying
    try:
        while True:
            effect = op.send(reply) if error is None else op.throw(error)
            kind, reply, error = type(effect), None, None
            is_late_retry = failure is not None and state.time_left() < GRACE
            try:
                if (needed := _window_for(state, effect)) is not window:
                    window.leave(op)
                    window = needed

                if kind is Commit and not state.window.slow_delay and window.try_enter(op):
                    # The usual case: a window with room, on a prompt store.
                    in_flight, sent_at = len(window.places), monotonic()
                    reply = yield effect
                    window.note_reply(kind, in_flight, sent_at, monotonic())
                else:
                    reply = yield from _perform(
                        state, window, op, effect, previous=previous, is_nested=is_nested
                    )
                if failure is not None and not _prepares_retry(kind, previous):
                    failure = None
            except GeneratorExit:
                raise
            except BaseException as raised:  # noqa: BLE001  thrown into the operation
                error = raised
                if isinstance(raised, BackendUnavailable):
                    error = failure = _note_failure(
                        state, window, op, raised, earlier=failure, is_late_retry=is_late_retry
                    )
                window.leave(op)
            previous = kind
    except StopIteration as stop:
        result: T = stop.value
        return result
    except BaseException:  # this generator was closed, or a signal handler has raised in it
        op.close()
        raise
    finally:
        error = failure = None  # break the reference cycle between the exception and this frame
        try:
            window.leave(op)
        except BaseException:  # a signal handler interrupted the call
            window.leave(op)
            raise


def _window_for(state: ClientState, effect: Effect[Any]) -> Window:
    """Return the window of a request. One that can take seconds must not delay the others."""
    if type(effect) in _LISTINGS:
        return state.listing_window
    value = getattr(effect, "value", None)
    if type(value) is Marked and value.replicated:  # it may wait for a lost replica
        return state.replica_window
    return state.window


def _perform(
    state: ClientState,
    window: Window,
    op: Op[Any],
    effect: Effect[Any],
    *,
    previous: type | None,
    is_nested: Callable[[], bool],
) -> Op[Any]:
    """Perform any effect of ``op``. ``previous`` is the type of the effect before it."""
    kind = type(effect)
    if kind not in _REQUESTS and kind is not Admit:  # it needs no place, and may take long
        window.leave(op)
        if state.window.slow_delay and kind in _SESSION_REQUESTS:
            return (yield from _send_to_slow_store(state, effect))
        return (yield effect)

    was_admitted = previous is Admit and op in window.places
    if was_admitted or window.try_enter(op) or is_nested():
        window.places.add(op)
    else:
        yield from _wait_for_place(state, window, op, effect, is_new=previous is None)
    if kind is Admit:
        return None

    in_flight, sent_at = len(window.places), state.clock.monotonic()
    if state.window.slow_delay:
        reply = yield from _send_to_slow_store(state, effect)
    else:
        reply = yield effect
    now = state.clock.monotonic()
    if kind is KeepAlive and previous is Admit:
        # A renewal has overtaken the other requests, so it does not size the window.
        window.note_delay(now - sent_at, now)
    elif kind in _TIMED:
        window.note_reply(kind, in_flight, sent_at, now)
    else:
        window.answered_at = now
    return reply


def _prepares_retry(kind: type, previous: type | None) -> bool:
    """Return whether an effect of this type can come between a failure and its retry."""
    if previous is effects.Settle:  # the read shows what became of a commit without a reply
        return kind in (effects.Read, effects.ReadRange)
    return kind in (Admit, Wait, effects.Interrupt, effects.Settle)


def _note_failure(
    state: ClientState,
    window: Window,
    op: Op[Any],
    error: BackendUnavailable,
    *,
    earlier: BackendUnavailable | None,
    is_late_retry: bool,
) -> BackendUnavailable:
    """Record the failure of a request, and return the error for ``op``."""
    got_no_place = op in window.waiters
    ran_out_of_time = is_late_retry and state.time_left() < TIMER_SLACK
    if earlier is not None and (got_no_place or ran_out_of_time):
        error = _with_cause_of(earlier, error)
    if op in window.places:
        window.note_failure(error)
    return error


def _with_cause_of(earlier: BackendUnavailable, error: BackendUnavailable) -> BackendUnavailable:
    """Return the ``error`` of a retry with the ``earlier`` cause, unless it has a better one."""
    if error.refused:  # the store has answered
        return error
    if error.unanswered and not earlier.unanswered:  # the earlier text may deny any change
        return error
    kept = BackendUnavailable(
        str(earlier), unanswered=error.unanswered, full=earlier.full, refused=earlier.refused
    )
    kept.__cause__ = earlier.__cause__
    return kept


def _extra_time(state: ClientState, deadline: float) -> float:
    """Return the seconds by which a slow store extends ``deadline``."""
    seconds = min(EXTRA_REPLIES * state.window.slow_delay, state.ttl)
    if state.session is None:
        return seconds
    # A renewal or an end must not outlast its session.
    return min(seconds, max(0.0, state.session.deadline - deadline))


def _send_to_slow_store(state: ClientState, effect: Effect[T]) -> Op[T]:
    """Send a request with an extended deadline. The store's own timeout still applies."""
    deadline = state.clock.monotonic() + state.time_left()
    state.set_deadline(deadline + _extra_time(state, deadline))
    try:
        reply: T = yield effect
    except Exception:  # not `finally`: a finalizer would set the deadline of an unrelated call
        state.set_deadline(deadline)
        if state.clock.monotonic() > state.window.answered_at + state.window.slow_delay:
            state.window.slow_delay = 0.0  # no other request is answered either: the store hangs
        raise
    state.set_deadline(deadline)
    return reply


def _wait_for_place(
    state: ClientState, window: Window, op: Op[Any], effect: Effect[Any], *, is_new: bool
) -> Op[None]:
    """Wait until ``op`` has a place for ``effect``. ``is_new`` means that it is its first effect.

    Raises:
        BackendUnavailable: The time of the call has run out.
    """
    priority = _priority(state, effect, is_new=is_new)
    if priority is Priority.IMMEDIATE:
        window.places.add(op)
        return
    signal = state.new_signal()
    window.enqueue(op, priority, signal)
    if op in window.places:
        return

    started_at = now = state.clock.monotonic()
    time_left = state.time_left()
    # The wait ends after `timeout` seconds without any reply, or after `longest` seconds in all.
    timeout = longest = max(2 * GRACE, state.ttl / 5) if time_left == inf else time_left
    if isinstance(effect, Admit):
        # Even a caller with a short `wait` must survive a burst of other calls.
        timeout = max(effect.wait or 0.0, 2 * GRACE)
        longest = MAX_WAIT if effect.wait is None else timeout
    elif is_new or priority is Priority.HELD:
        # The short deadline of a call such as `end` is meant for a store that does not answer.
        longest = max(timeout, MAX_WAIT)
    while op not in window.places:
        deadline = min(max(started_at, window.answered_at) + timeout, started_at + longest)
        if not isinstance(effect, Admit) or effect.wait is None:  # keep the caller's own limit
            deadline += _extra_time(state, deadline)
        if now >= deadline:
            break
        yield Wait(deadline - now, signal)
        now = state.clock.monotonic()

    waited = now - started_at
    if waited >= REPORTED_WAIT:
        first, window.reported_at = now > window.reported_at + QUIET_PERIOD, now
        state.outbox.emit(StoreSlow(waited=waited, waiting=len(window.waiters), first=first))
    if op not in window.places:
        text = (
            f"the request was not sent: it waited {waited:.1f} s behind other calls of this client,"
            " because the store is slow or overloaded, or this process is busy"
            f"{window.error_suffix}. Try again later"
        )
        state.outbox.emit(StoreFailed(verb="wait", error=text, unanswered=False))
        raise BackendUnavailable(text)
    # A request that is sent just before its deadline would load the store, and still fail.
    if time_left - waited < 2 * GRACE and window.answered_at >= started_at:
        state.set_deadline(now + min(time_left, 2 * GRACE))


def _priority(state: ClientState, effect: Effect[Any], *, is_new: bool) -> Priority:
    """Return the priority of a request."""
    if isinstance(effect, Admit):
        return effect.priority
    if isinstance(effect, KeepAlive):  # a holder checks its lease
        return Priority.HELD
    if isinstance(effect, effects.Settle):  # it serves all commits in doubt, including ends
        return Priority.HELD
    key: Any = getattr(effect, "key", None)
    is_update = key in state.locks
    if is_update and state.closing:  # the end of the session waits for it
        return Priority.IMMEDIATE
    if is_new and not is_update:
        return Priority.QUERY
    if key in state.holdings.by_key or state.cleanup.pending_on(key):
        return Priority.HELD
    return Priority.STARTED
