"""`connect`, and the client of a store that has several shards: `distjob.sharded`, on asyncio."""

from __future__ import annotations

import asyncio
import builtins
import os
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from math import inf
from os import PathLike
from typing import Any, Never, Self

from distjob import client as blocking
from distjob import clock, sharded
from distjob.aio.client import AsyncClient
from distjob.aio.lease import AsyncJobLease, Lease
from distjob.aio.opening import like, opens
from distjob.config import Settings, identities_of, load, open_backend_async
from distjob.config.hints import refuse_keywords
from distjob.drivers.blocking import check_fork
from distjob.errors import BackendUnavailable, ClientClosed
from distjob.hooks import Hook
from distjob.protocol.state import CLOSED
from distjob.protocol.status import JobStatus, VMStatus
from distjob.rules.jobs import AgentJobLike, AsyncJobLike, JobLike, OnOwnerLoss, OnOwnerLossLike
from distjob.rules.shards import shard_of
from distjob.sharded import check_placement
from distjob.store import AsyncStore, Guarantees
from distjob.validation import Seconds, check_vm


class AsyncShardedClient(AsyncClient):
    """An `AsyncClient` over several stores, as `distjob.sharded.ShardedClient` is a `Client`."""

    def __init__(
        self, shards: Sequence[Callable[[], Awaitable[AsyncStore]]], **options: Any
    ) -> None:
        """The arguments of `ShardedClient`. Sends nothing: entering, or awaiting, it does."""
        self._opens = shards
        self._options = options
        self._clients: dict[int, AsyncClient] = {}
        self._locks = [asyncio.Lock() for _ in shards]
        self._failed = dict.fromkeys(range(len(shards)), (-inf, ""))
        self._shut = False
        self._closing: asyncio.Future[builtins.list[BaseException | None]] | None = None
        """Kept while it goes on: a loop keeps no task."""
        self._pid = os.getpid()

    async def _open(self) -> Self:
        if self._clients and not self._shut:
            return self
        for number in range(len(self._opens) - 1):
            try:
                await self._shard(number)
            except BackendUnavailable:
                continue  # its jobs are out of reach, those of the others are not
            return self
        await self._shard(len(self._opens) - 1)
        return self

    async def _shard(self, number: int) -> AsyncClient:
        """As that of `ShardedClient`: who comes while it is opened waits, and fails with it."""
        check_fork(self._pid)
        came = clock.monotonic()
        async with self._locks[number]:
            if self._shut:
                raise ClientClosed(CLOSED)
            if number not in self._clients:
                failed, why = self._failed[number]
                if failed > came:
                    raise BackendUnavailable(why)
                try:
                    self._clients[number] = await self._opened(number)
                except BackendUnavailable as error:
                    self._failed[number] = clock.monotonic(), str(error)
                    raise
            return self._clients[number]

    async def _opened(self, number: int) -> AsyncClient:
        store = await self._opens[number]()
        try:
            client = AsyncClient(store, **self._options)
        except BaseException:
            await store.close()
            raise
        return await client

    async def _of(self, vm: str) -> AsyncClient:
        if not self._clients and not self._shut:
            raise ClientClosed("this client is not open: use 'async with', or await it")
        if self._shut:
            raise ClientClosed(CLOSED)
        placement = self.guarantees.placement
        client = await self._shard(shard_of(check_vm(vm), len(self._opens), placement))
        check_placement(client.guarantees, placement)
        return client

    async def _all(self) -> builtins.list[AsyncClient]:
        return [await self._shard(number) for number in range(len(self._opens))]

    @property
    def guarantees(self) -> Guarantees:
        for client in self._clients.values():
            return client.guarantees
        raise ClientClosed("this client is not open: use 'async with', or await it")

    @opens
    @like(blocking.Client.begin)
    async def begin(
        self,
        vm: str,
        job: JobLike,
        *,
        agent: AgentJobLike | None = None,
        api: str = "",
        wait: Seconds | None = None,
        hold: Seconds | None = None,
    ) -> Lease:
        there = await self._of(vm)
        return await there.begin(vm, job, agent=agent, api=api, wait=wait, hold=hold)

    @like(blocking.Client.try_begin)
    async def try_begin(
        self,
        vm: str,
        job: JobLike,
        *,
        agent: AgentJobLike | None = None,
        api: str = "",
        hold: Seconds | None = None,
    ) -> Lease | None:
        return await (await self._of(vm)).try_begin(vm, job, agent=agent, api=api, hold=hold)

    @opens
    @like(blocking.Client.begin_agent)
    async def begin_agent(
        self,
        vm: str,
        job: AgentJobLike,
        *,
        api: str = "",
        wait: Seconds | None = None,
        hold: Seconds | None = None,
    ) -> Lease:
        return await (await self._of(vm)).begin_agent(vm, job, api=api, wait=wait, hold=hold)

    @opens
    @like(blocking.Client.begin_async)
    async def begin_async(
        self,
        vm: str,
        kind: AsyncJobLike,
        *,
        mask: Iterable[JobLike] | None = None,
        on_owner_loss: OnOwnerLossLike = OnOwnerLoss.RELEASE,
        api: str = "",
        wait: Seconds | None = None,
        hold: Seconds | None = None,
    ) -> AsyncJobLease:
        there = await self._of(vm)
        return await there.begin_async(
            vm, kind, mask=mask, on_owner_loss=on_owner_loss, api=api, wait=wait, hold=hold
        )

    @opens
    @like(blocking.Client.adopt)
    async def adopt(
        self, vm: str, kind: AsyncJobLike, *, ticket: str | None = None, api: str = ""
    ) -> AsyncJobLease:
        return await (await self._of(vm)).adopt(vm, kind, ticket=ticket, api=api)

    @like(blocking.Client.abort)
    async def abort(
        self,
        vm: str,
        *,
        ticket: str | None = None,
        reason: str = "",
        api: str = "",
        wait: Seconds | None = None,
    ) -> JobStatus:
        return await (await self._of(vm)).abort(
            vm, ticket=ticket, reason=reason, api=api, wait=wait
        )

    @like(blocking.Client.discard)
    async def discard(self, vm: str, *, ticket: str | None = None) -> JobStatus:
        return await (await self._of(vm)).discard(vm, ticket=ticket)

    @like(blocking.Client.evict)
    async def evict(
        self, vm: str, tickets: Iterable[str], *, reason: str = ""
    ) -> Sequence[JobStatus]:
        return await (await self._of(vm)).evict(vm, tickets, reason=reason)

    @like(blocking.Client.status)
    async def status(self, vm: str) -> VMStatus:
        return await (await self._of(vm)).status(vm)

    @like(blocking.Client.list)
    async def list(self) -> Sequence[VMStatus]:
        found = [await client.list() for client in await self._all()]
        return sharded.by_name(one for some in found for one in some)

    @like(blocking.Client.orphans)
    async def orphans(self) -> Sequence[VMStatus]:
        found = [await client.orphans() for client in await self._all()]
        return sharded.by_name(one for some in found for one in some)

    @like(blocking.Client.sweep)
    async def sweep(self) -> Sequence[VMStatus]:
        found = [await client.sweep() for client in await self._all()]
        return sharded.by_name(one for some in found for one in some)

    @like(blocking.Client.close)
    async def close(self) -> None:
        if os.getpid() != self._pid:
            return
        self._shut = True
        # Each in a task of its own: whoever is cancelled while it waits leaves them to go on.
        tasks = [asyncio.create_task(self._close(number)) for number in range(len(self._opens))]
        self._closing = asyncio.gather(*tasks, return_exceptions=True)
        for error in await asyncio.shield(self._closing):
            if error is not None:
                raise error

    async def _close(self, number: int) -> None:
        async with self._locks[number]:  # one that is being opened is closed, too
            client = self._clients.get(number)
        if client is not None:
            await client.close()

    def __repr__(self) -> str:
        used = f"{len(self._clients)} of {len(self._opens)} shards in use"
        state = "closed" if self._shut else "open" if self._clients else "not open yet"
        return f"<{type(self).__name__}, {used}, {state}>"


@opens
@like(sharded.connect)
async def connect(
    source: str | PathLike[str] | Mapping[str, Any] | Settings | None = None,
    *,
    hooks: Iterable[Hook] = (),
    **unknown: Never,
) -> AsyncClient:
    """Connect to a store. Returns the `Client` with which you begin jobs."""
    if unknown:
        refuse_keywords(unknown)
    settings = load(source)
    options = sharded.options_of(settings, hooks)
    if len(identities := identities_of(settings)) > 1:
        each = [partial(open_backend_async, settings, *shard) for shard in enumerate(identities)]
        return await AsyncShardedClient(each, **options)
    store = await open_backend_async(settings)
    try:
        client = AsyncClient(store, **options)
    except BaseException:
        await store.close()
        raise
    return await client
