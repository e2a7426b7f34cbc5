"""``distjob.both`` of 0.1.0: a blocking store made from coroutines that never suspend.

`now` runs such a coroutine synchronously and returns its result.
"""

from __future__ import annotations

import threading
from contextlib import AbstractAsyncContextManager
from typing import Any, TypeAlias

from distjob.backend._forwarding import ForwardingStore
from distjob.backend.runtime import run_sync as now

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


class Blocking(ForwardingStore):
    """A blocking store of 0.1.0 on top of ``verbs``, an asyncio store that never suspends."""

    def __init__(self, verbs: Any) -> None:
        super().__init__(verbs)
        self.verbs = verbs
