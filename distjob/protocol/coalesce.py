"""Run one operation on behalf of many concurrent callers of the same client.

For example, callers that wait for a job on one VM share a read of its record. If a thousand of them
time out together, two commits remove them from the VM's queue: one for the first, one for the rest.

Unlike single-flight, a caller never uses a run that started before its call: that run may have read
the state before the caller changed it. The caller waits for the next run instead.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from distjob.protocol.effects import Op, Wait, perform
from distjob.protocol.retry import GRACE, STORE_ERRORS, SessionEnded
from distjob.protocol.state import ClientState
from distjob.protocol.state.locks import LockToken

T = TypeVar("T")

SHARED_ERRORS = (*STORE_ERRORS, SessionEnded)
"""Errors that all callers of a run receive. Others, such as a cancellation, concern only one."""


class CoalesceTimeout(Exception):
    """Another caller's run did not finish in time. It is still running."""


def coalesce(
    state: ClientState, key: object, operation: Callable[[], Op[T]], deadline: float
) -> Op[T]:
    """Run ``operation``, or share the outcome of a later run by a caller with the same ``key``.

    Raises:
        CoalesceTimeout: Another caller's run has not finished by ``deadline``.
    """
    started_before = state.coalesced.started  # runs with a higher number start after this call
    while True:
        run = state.coalesced.by_key.get(key)
        # `leader()` is None if the run's caller is gone: a signal handler interrupted its cleanup.
        if run is None or run.leader() is None:
            return (yield from _lead(state, key, operation))
        if (timeout := deadline - state.clock.monotonic()) <= 0:
            raise CoalesceTimeout
        yield from perform(Wait(timeout, run.finished))
        if run.number > started_before and run.has_outcome:
            yield from take_turn(state, run)
            if run.error is not None:
                raise run.error.with_traceback(None)
            result: T = run.result
            return result


def take_turn(state: ClientState, cause: object) -> Op[None]:
    """Let the callers that one ``cause`` has woken go on one after the other.

    Each may then look through a long queue. If thousands did so at once, the keep-alive loop would
    have to wait for all of them, and the client would lose its session.
    """
    token, turns = LockToken(), state.coalesced.turns
    try:
        turn = turns.acquire(cause, token)
        if turn is None:  # the other callers queue up meanwhile
            yield from perform(Wait(0.0))
        while not turns.is_owner(cause, token):
            yield from perform(Wait(GRACE, turn))
            if state.clock.monotonic() >= turns.progress_at(cause) + GRACE:
                break  # the caller ahead is stuck, for example in a hook
        turns.note_progress(cause, state.clock)
    finally:
        try:
            turns.release(cause, token)
        except BaseException:  # a signal handler interrupted the release
            turns.release(cause, token)
            raise


def _lead(state: ClientState, key: object, operation: Callable[[], Op[T]]) -> Op[T]:
    """Run ``operation`` and publish its outcome to the callers that wait for it."""
    token = LockToken()  # `run.leader` is a weak reference to it: None once this frame is gone
    run = state.coalesced.create(token)
    try:
        state.coalesced.publish(key, run)
        result = yield from operation()
        run.result, run.has_outcome = result, True
        return result
    except SHARED_ERRORS as error:
        run.error, run.has_outcome = error, True
        raise
    finally:
        try:
            state.coalesced.finish(key, run)
        except BaseException:  # a signal handler interrupted the call
            state.coalesced.finish(key, run)
            raise
