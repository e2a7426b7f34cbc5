"""What many operations of one client want at one moment, one of them does for all.

A thousand that time out together are answered by two commits, and those that wait for one VM read
its record once. Whoever comes while the others' steps are under way takes what the next ones bring:
those may have looked before there was anything to see for him.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar
from weakref import ref

from distjob.errors import BackendUnavailable, ClientClosed, OutcomeUnknown, RecordError
from distjob.protocol.effects import Op, Wait, ask
from distjob.protocol.parts import Shared
from distjob.protocol.state import ClientState
from distjob.protocol.update import SessionEnded

T = TypeVar("T")

FAILURES = (BackendUnavailable, OutcomeUnknown, RecordError, ClientClosed, SessionEnded)
"""What the others are told, too. Whatever else ends the steps was meant for one alone."""


class TooLate(Exception):
    """The steps have not come to their end in time, and go on."""


def shared(me: ClientState, key: object, steps: Callable[[], Op[T]], until: float) -> Op[T]:
    """What ``steps`` return or raise, begun after this call by whichever has the same ``key``.

    Raises TooLate if another does them, and has not done by ``until``.
    """
    asked = me.shared.begun
    while True:
        there = me.shared.get(key)
        if there is None or there.doer() is None:  # None: a signal's handler has broken it off
            return (yield from _do(me, key, steps))
        if (seconds := until - me.clock.monotonic()) <= 0:
            raise TooLate
        yield from ask(Wait(seconds, there.over))
        if there.number > asked and there.done:
            if there.error is not None:
                raise there.error.with_traceback(None)
            result: T = there.result
            return result


class _Doer:
    """Whoever does the steps has it, and nobody else."""

    __slots__ = ("__weakref__",)


def _do(me: ClientState, key: object, steps: Callable[[], Op[T]]) -> Op[T]:
    mine = _Doer()
    me.shared.begun += 1
    share = Shared(me.shared.begun, ref(mine), me.new_signal())
    try:
        me.shared[key] = share
        result = yield from steps()
        share.result, share.done = result, True
        return result
    except FAILURES as error:
        share.error, share.done = error, True
        raise
    finally:
        try:
            _over(me, key, share)
        except BaseException:  # out of a signal's handler
            _over(me, key, share)
            raise


def _over(me: ClientState, key: object, share: Shared) -> None:
    if me.shared.get(key) is share:
        del me.shared[key]
    share.over.set()
