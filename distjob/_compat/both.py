"""``distjob.both`` of 0.1.0: a blocking store made from coroutines that never suspend.

`now` runs such a coroutine synchronously and returns its result.
"""

from __future__ import annotations

import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager
from typing import Any, TypeAlias

from distjob.backend.world import now

__all__ = ["Blocking", "Lock", "ThreadLock", "now"]

Lock: TypeAlias = AbstractAsyncContextManager[Any]
"""An `asyncio.Lock` or a `ThreadLock`."""


class ThreadLock:
    """A `threading.Lock` for ``async with``. It blocks, and never suspends."""

    def __init__(self) -> None:
        self._lock = threading.Lock()

    async def __aenter__(self) -> None:
        self._lock.acquire()

    async def __aexit__(self, *_: object) -> None:
        self._lock.release()


def _blocking(method: str) -> Callable[..., Any]:
    def call(self: Blocking, *args: Any, **kwargs: Any) -> Any:
        return now(getattr(self.verbs, method)(*args, **kwargs))

    return call


class Blocking:
    """A blocking store of 0.1.0 on top of ``verbs``, an asyncio store that never suspends."""

    def __init__(self, verbs: Any) -> None:
        self.verbs = verbs
        self.guarantees = verbs.guarantees

    open_session = _blocking("open_session")
    keep_alive = _blocking("keep_alive")
    close_session = _blocking("close_session")
    read = _blocking("read")
    commit = _blocking("commit")
    remaining = _blocking("remaining")
    receive = _blocking("receive")
    close = _blocking("close")

    def interrupt(self) -> None:
        self.verbs.interrupt()

    def scan(self) -> Iterator[Any]:
        entries = self.verbs.scan()
        while (entry := now(_next_or_none(entries))) is not None:
            yield entry


async def _next_or_none(entries: AsyncIterator[Any]) -> Any:
    return await anext(entries, None)
