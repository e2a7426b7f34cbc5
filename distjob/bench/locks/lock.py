"""What a lock is here, whatever it is elsewhere."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import NamedTuple, TypeAlias

from distjob.config import Settings

TTL = 30
"""Seconds after which a lock of others is free if its holder has died, where one can choose."""


class Lock(NamedTuple):
    """``acquire`` waits until it is held; one that gives up returns False, or raises."""

    acquire: Callable[[], object]
    release: Callable[[], object]


class AsyncLock(NamedTuple):
    """The same on asyncio."""

    acquire: Callable[[], Awaitable[object]]
    release: Callable[[], Awaitable[object]]


Opens: TypeAlias = Callable[[Settings, Sequence[str]], AbstractContextManager[Sequence[Lock]]]
"""Connects one client, which has a lock for each of these names; leaving it lets go of all.

What it leaves in the store has the namespace in its name, so that it is found and removed.
"""
OpensAsync: TypeAlias = Callable[
    [Settings, Sequence[str]], AbstractAsyncContextManager[Sequence[AsyncLock]]
]
