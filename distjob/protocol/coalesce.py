"""What many operations of one client want at one moment, one of them does for all.

A thousand that time out together are answered by two commits, and those that wait for one VM read
its record once. Whoever comes while the others' steps are under way takes what the next ones bring:
those may have looked before there was anything to see for him.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from distjob.errors import BackendUnavailable, ClientClosed, OutcomeUnknown, RecordError
from distjob.protocol.effects import Op, Wait, perform
from distjob.protocol.state import ClientState
from distjob.protocol.state.locks import LockToken
from distjob.protocol.update import SessionEnded

T = TypeVar("T")

SHARED_ERRORS = (BackendUnavailable, OutcomeUnknown, RecordError, ClientClosed, SessionEnded)
"""What the others are told, too. Whatever else ends the steps was meant for one alone."""


class CoalesceTimeout(Exception):
    """The steps have not come to their end in time, and go on."""


def coalesce(state: ClientState, key: object, steps: Callable[[], Op[T]], until: float) -> Op[T]:
    """What ``steps`` return or raise, begun after this call by whichever has the same ``key``.

    Raises TooLate if another does them, and has not done by ``until``.
    """
    asked = state.coalesced.started
    while True:
        there = state.coalesced.by_key.get(key)
        if there is None or there.leader() is None:  # None: a signal's handler has broken it off
            return (yield from _do(state, key, steps))
        if (seconds := until - state.clock.monotonic()) <= 0:
            raise CoalesceTimeout
        yield from perform(Wait(seconds, there.finished))
        if there.number > asked and there.has_outcome:
            if there.error is not None:
                raise there.error.with_traceback(None)
            result: T = there.result
            return result


def _do(state: ClientState, key: object, steps: Callable[[], Op[T]]) -> Op[T]:
    mine = LockToken()
    share = state.coalesced.create(mine)
    try:
        state.coalesced.publish(key, share)
        result = yield from steps()
        share.result, share.has_outcome = result, True
        return result
    except SHARED_ERRORS as error:
        share.error, share.has_outcome = error, True
        raise
    finally:
        try:
            state.coalesced.finish(key, share)
        except BaseException:  # out of a signal's handler
            state.coalesced.finish(key, share)
            raise
