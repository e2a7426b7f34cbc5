"""In-memory shards that can be made to fail one by one."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from distjob import BackendUnavailable, Client
from distjob.aio import AsyncClient
from distjob.rules.shards import shard_of
from distjob.store import AsyncStore, Store
from distjob.testing.memory import AsyncMemoryStore, MemoryServer, MemoryStore

VMS = [f"vm-{number}" for number in range(60)]
_DEFAULT_OPTIONS = {"controller": "", "ttl": 10.0, "wait": 30.0, "max_queued": 0, "hooks": ()}


def sharded_client(openers: Sequence[Callable[[], Store]], **options: Any) -> Client:
    """Connect a blocking client to the shards that ``openers`` open."""
    return Client._from_shards(openers, **(_DEFAULT_OPTIONS | options))


def async_sharded_client(
    openers: Sequence[Callable[[], Awaitable[AsyncStore]]], **options: Any
) -> AsyncClient:
    """Create an asyncio client for the shards that ``openers`` open. It is not open yet."""
    return AsyncClient._from_shards(openers, **(_DEFAULT_OPTIONS | options))


class Shards:
    """One memory server for each shard.

    Attributes:
        servers: The servers, by shard number.
        dead: Add a shard's number to make its connections and requests fail.
        opened: The numbers of the shards that were opened, in order.
        opens: For each shard, a function that opens a blocking store.
        opens_async: For each shard, a function that opens an asyncio store.
    """

    def __init__(self, count: int) -> None:
        self.servers = [MemoryServer() for _ in range(count)]
        self.dead: set[int] = set()
        self.opened: list[int] = []
        self.opens = [partial(self._open, number) for number in range(count)]
        self.opens_async = [partial(self._open_async, number) for number in range(count)]

    def _open(self, number: int) -> Store:
        self._record_open(number)
        return _Killable(self, number)

    async def _open_async(self, number: int) -> AsyncStore:
        self._record_open(number)
        return _AsyncKillable(self, number)

    def _record_open(self, number: int) -> None:
        if number in self.dead:
            raise BackendUnavailable(f"shard {number} is not there")
        self.opened.append(number)

    def vm(self, number: int) -> str:
        """Return the name of a VM that belongs to shard ``number``."""
        return next(vm for vm in VMS if shard_of(vm, len(self.servers)) == number)


_STORE_METHODS = ("commit", "read", "keep_alive", "remaining", "settle", "close_session")


class _Killable(MemoryStore):
    def __init__(self, shards: Shards, number: int) -> None:
        super().__init__(shards.servers[number])
        self._dead = lambda: number in shards.dead

    def __getattribute__(self, name: str) -> Any:
        attribute = super().__getattribute__(name)
        return (
            _refuse if name in _STORE_METHODS and super().__getattribute__("_dead")() else attribute
        )


class _AsyncKillable(AsyncMemoryStore):
    def __init__(self, shards: Shards, number: int) -> None:
        super().__init__(shards.servers[number])
        self._dead = lambda: number in shards.dead

    def __getattribute__(self, name: str) -> Any:
        attribute = super().__getattribute__(name)
        return (
            _refuse_async
            if name in _STORE_METHODS and super().__getattribute__("_dead")()
            else attribute
        )


def _refuse(*_: object) -> None:
    raise BackendUnavailable("this shard was killed")


async def _refuse_async(*_: object) -> None:
    _refuse()
