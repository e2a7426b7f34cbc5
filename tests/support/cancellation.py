"""Cancel a task at its k-th store request or wait inside the client."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from distjob import Left, VMStatus
from distjob.aio import AsyncClient
from distjob.store import AsyncStore

STORE_METHODS = ("read", "commit", "remaining", "receive", "keep_alive")


class Cancelling:
    """A store wrapper that counts the awaits of the task ``victim`` and cancels it at the k-th."""

    def __init__(self, store: AsyncStore) -> None:
        self.guarantees = store.guarantees
        self._store = store
        self.k = 0
        self.after = False
        """Whether to cancel after the awaited call has finished, instead of before it starts."""
        self.victim: asyncio.Task[Any] | None = None

    def count_waits_of(self, client: AsyncClient) -> None:
        """Also count the client's waits for signals, which make no store request."""
        io: Any = client._router.first.runner._io
        wait = io.wait
        io.wait = lambda signal, seconds: self._counted(wait(signal, seconds))

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._store, name)
        return (
            (lambda *args: self._counted(attribute(*args))) if name in STORE_METHODS else attribute
        )

    async def _counted(self, call: Awaitable[Any]) -> Any:
        if asyncio.current_task() is not self.victim:
            return await call
        self.k -= 1
        if self.k == 0 and not self.after:
            self.victim.cancel()
        result = await call
        if self.k == 0 and self.after:
            self.victim.cancel()
            await asyncio.sleep(0)
        return result


async def cancel_at_each_step(
    work: Callable[[AsyncClient, list[str]], Any],
    other: AsyncClient,
    connect: Callable[[], Awaitable[AsyncStore]],
    *,
    after: bool,
    blocker: Callable[[], Awaitable[Callable[[], Awaitable[None]]]] | None = None,
) -> int:
    """Run ``work`` repeatedly, cancelling it at its first await, its second, and so on.

    Stop when a run completes. After each run, check that only the expected jobs remain, that they
    are detached, and that the client still works.

    Args:
        work: The coroutine function to cancel. In each run it receives a new client, and a list in
            which it keeps the VMs that a cancellation must leave locked at that point.
        other: A second client, which observes the store.
        connect: Opens the store for each new client.
        after: Whether to cancel after each awaited call instead of before it.
        blocker: Begins a job that blocks ``work``, and returns a function that ends it.

    Returns:
        The number of runs that were cancelled.
    """
    k = cancelled = 0
    while cancelled == k:
        k += 1
        store = Cancelling(await connect())
        async with AsyncClient(store) as jobs:
            unblock = await blocker() if blocker else None
            store.k, store.after = k, after
            store.count_waits_of(jobs)
            locked: list[str] = []
            store.victim = victim = asyncio.create_task(work(jobs, locked))
            if unblock:
                while not victim.done() and not (await other.status("vm")).waiters:
                    await asyncio.sleep(0.001)
                await unblock()
            try:
                await victim
            except asyncio.CancelledError:
                cancelled += 1
            await _wait_until_only_detached(other, locked)
            assert not jobs._state.waiting.by_key
            assert not jobs._state.holdings.by_key
            while jobs._state.locks.locked_keys():  # Housekeeping is still cleaning up.
                await asyncio.sleep(0.001)
            for vm in locked:
                await other.discard(vm)
            lease = await jobs.begin("vm", "modify")
            await lease.end()
    return cancelled


async def _wait_until_only_detached(client: AsyncClient, vms: list[str]) -> None:
    """Poll until ``vms`` have a detached job, and nothing else. The cleanup has no event."""

    def jobs_of(status: VMStatus) -> list[Left | None]:
        return [job.left for job in (*status.holders, *status.waiters)]

    expected = {vm: [Left.DETACHED] for vm in vms}
    async with asyncio.timeout(20):
        while {status.vm: jobs_of(status) for status in await client.list()} != expected:
            await asyncio.sleep(0.001)
