"""The asyncio client: a thin shell that runs the protocol's operations in the caller's task.

It adds to them the tasks in the background, the check of the loop, and the arguments' checks.
All rules are in rules/, all waiting and retrying in protocol/.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Generator, Iterable, Sequence
from types import TracebackType
from typing import Any, Self, TypeVar

from distjob import client as blocking
from distjob._base import ClientFacts
from distjob.aio.background import AsyncBackground
from distjob.aio.lease import AsyncJobLease, Lease
from distjob.aio.leases import BeginsMany
from distjob.aio.opening import like, opens
from distjob.drivers import arguments
from distjob.drivers.aio import AsyncRunner, Signal
from distjob.errors import ClientClosed, DistjobError
from distjob.hooks import Hook
from distjob.protocol.begin import JobSpec
from distjob.protocol.keepalive import open_first_session
from distjob.protocol.status import JobStatus, VMStatus, orphans, status, statuses
from distjob.protocol.sweep import sweep
from distjob.rules.jobs import AgentJobLike, AsyncJobLike, JobLike, OnOwnerLoss, OnOwnerLossLike
from distjob.store import AsyncStore, Guarantees
from distjob.validation import Seconds, check_vm

L = TypeVar("L", bound=Lease)


class AsyncClient(ClientFacts, BeginsMany):
    """A controller's access to the jobs on all VMs of a namespace. It has one session in the store.

    `connect` makes one. If you have a store, you can also make it yourself, with ``async with
    AsyncClient(store) as jobs`` or ``jobs = await AsyncClient(store)``. It belongs to one event
    loop, and refuses to work elsewhere.
    """

    def __init__(
        self,
        store: AsyncStore,
        *,
        controller: str = "",
        ttl: float = 10.0,
        wait: float = 30.0,
        max_queued: int = 0,
        hooks: Iterable[Hook] = (),
    ) -> None:
        """Make a client for ``store``, which it closes in the end. The arguments are those of
        `Client`.

        This sends nothing. The session is opened when you enter or await the client. Raises
        BadRequest; the store is not closed then.
        """
        if hasattr(store, "commit") and not hasattr(store, "settle"):
            from distjob._compat.store import adapt_async

            store = adapt_async(store)
        self._store = store
        self._state = arguments.controller(
            store.guarantees,
            Signal,
            Signal,
            name=controller,
            ttl=ttl,
            wait=wait,
            max_queued=max_queued,
            hooked=bool(hooks := arguments.hooks_of(hooks)),
        )
        self._runner = AsyncRunner(self._state, store, hooks)
        self._background: AsyncBackground | None = None

    @property
    def guarantees(self) -> Guarantees:
        """What the store promises, and what not, as it was found at connect."""
        return self._store.guarantees

    # -- jobs ----------------------------------------------------------------------------------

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
        """Begin a sync job. This waits until the job may start, and returns its lease."""
        wish = arguments.sync(vm, job, agent, api)
        return await self._begin(Lease(self._runner, self), vm, wish, wait, hold)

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
        """Begin a sync job if it may start now. Otherwise return None, without waiting."""
        lease = Lease(self._runner, self)
        wish = arguments.sync(vm, job, agent, api).with_on_granted(lease._take)
        await lease._begun(arguments.begin_now(self._state, vm, wish, hold))
        return lease if lease._is_held else None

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
        """Begin a job of the guest agent. No async job keeps it waiting."""
        wish = arguments.agent(vm, job, api)
        return await self._begin(Lease(self._runner, self), vm, wish, wait, hold)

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
        """Begin a long job. Others may only do what its mask allows, until it ends."""
        wish = arguments.long(vm, kind, mask, on_owner_loss, api)
        return await self._begin(AsyncJobLease(self._runner, self), vm, wish, wait, hold)

    def _begin(
        self, lease: L, vm: str, wish: JobSpec, wait: Seconds | None, hold: Seconds | None
    ) -> Awaitable[L]:
        wish = wish.with_on_granted(lease._take)
        return lease._begun(arguments.begin(self._state, vm, wish, wait, hold))

    # -- async jobs of others ------------------------------------------------------------------

    @opens
    @like(blocking.Client.adopt)
    async def adopt(
        self, vm: str, kind: AsyncJobLike, *, ticket: str | None = None, api: str = ""
    ) -> AsyncJobLease:
        """Take over an async job of type ``kind`` that was detached, or whose owner is dead."""
        lease = AsyncJobLease(self._runner, self)
        wish = arguments.heir(vm, kind, ticket, api).with_on_granted(lease._take)
        return await lease._begun(arguments.adopt(self._state, vm, wish))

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
        """Ask the VM's async job to stop. Its owner is told at once, and decides."""
        if api or wait is not None:
            from distjob._compat.abort import abort_waiting_async, warn_abort_arguments

            warn_abort_arguments()
            return await abort_waiting_async(
                self, vm, ticket=ticket, reason=reason, api=api, wait=wait
            )
        return await self._runner.run(arguments.abort(self._state, vm, reason, ticket))

    @like(blocking.Client.discard)
    async def discard(self, vm: str, *, ticket: str | None = None) -> JobStatus:
        """End the VM's async job if it has no owner: it was detached, or its owner is dead."""
        return await self._runner.run(arguments.discard(self._state, vm, ticket))

    @like(blocking.Client.evict)
    async def evict(
        self, vm: str, tickets: Iterable[str], *, reason: str = ""
    ) -> Sequence[JobStatus]:
        """Take jobs away by force, from those who hold them or wait for them."""
        return await self._runner.run(arguments.evict(self._state, vm, tickets, reason))

    # -- looking -------------------------------------------------------------------------------

    @like(blocking.Client.status)
    async def status(self, vm: str) -> VMStatus:
        """Who holds jobs on this VM, and who waits. This takes no job, and two round trips."""
        return await self._runner.run(status(self._state, check_vm(vm)))

    @like(blocking.Client.list)
    async def list(self) -> Sequence[VMStatus]:
        """The status of every VM that is not idle, by name. They are not all read at one moment."""
        return await self._runner.run(statuses(self._state))

    @like(blocking.Client.orphans)
    async def orphans(self) -> Sequence[VMStatus]:
        """The status of every VM whose async job has no owner: somebody can adopt or discard it."""
        return await self._runner.run(orphans(self._state))

    @like(blocking.Client.sweep)
    async def sweep(self) -> Sequence[VMStatus]:
        """Remove what dead controllers have left behind, on all VMs."""
        return await self._runner.run(sweep(self._state))

    # -- beginning and end ---------------------------------------------------------------------

    async def _open(self) -> Self:
        """Open the session, once; if that fails, the store is closed, and so is the client."""
        self._state.check_open()
        if self._background:
            self._runner.check_process()
            return self
        if self._runner.loop is not None:
            raise ClientClosed("this client is not open yet: another task is opening it")
        self._runner.loop = asyncio.get_running_loop()
        try:
            await self._runner.run(open_first_session(self._state))
        except BaseException:
            self._state.close()
            await self._store.close()
            raise
        self._background = AsyncBackground(self._runner, self._store)
        return self

    @like(blocking.Client.close)
    async def close(self) -> None:
        """End the session, and with it, at once, all jobs and requests of this client."""
        if self._runner.forked or not self._background:
            return
        self._runner.check_process()
        await self._background.close()

    async def _of(self, vm: str) -> AsyncClient:  # noqa: ARG002  there is but this one
        return self

    def __await__(self) -> Generator[Any, Any, Self]:
        return self._open().__await__()

    async def __aenter__(self) -> Self:
        return await self._open()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            await self.close()
        except DistjobError as also:
            if error is None:
                raise
            error.add_note(f"and then closing the client failed: {also}")
