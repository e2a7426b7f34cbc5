"""The common interface of all locks that the benchmark measures."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import NamedTuple, TypeAlias

from distjob.config import Settings

TTL = 30
"""Seconds after which another library's lock expires if its holder dies, where configurable."""


class Lock(NamedTuple):
    """A blocking lock. ``acquire`` waits for the lock; on a timeout it returns False or raises."""

    acquire: Callable[[], object]
    release: Callable[[], object]


class AsyncLock(NamedTuple):
    """An asyncio lock. ``acquire`` waits for the lock; on a timeout it returns False or raises."""

    acquire: Callable[[], Awaitable[object]]
    release: Callable[[], Awaitable[object]]


LockFactory: TypeAlias = Callable[[Settings, Sequence[str]], AbstractContextManager[Sequence[Lock]]]
"""Connects one client and yields a lock for each name. Leaving the block closes the client.

Every key that the locks create must contain the namespace, so that the cleanup finds it.
"""
AsyncLockFactory: TypeAlias = Callable[
    [Settings, Sequence[str]], AbstractAsyncContextManager[Sequence[AsyncLock]]
]
