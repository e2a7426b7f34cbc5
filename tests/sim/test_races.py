"""Races that the simulation has found, each caused directly through the asyncio API."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest

from distjob import BackendUnavailable, JobTimeout, WrongJob
from distjob.aio import AsyncClient
from distjob.store import Committed
from distjob.testing.memory import AsyncMemoryStore, MemoryServer
from support.aio import client_of, run, wait_for_waiters

TTL = 600.0
"""So long that no renewal, poll or expiry happens during a test."""


class FaultyStore(AsyncMemoryStore):
    """A store that delivers no wake-ups, and whose next commit a test can delay or disturb."""

    def __init__(self, server: MemoryServer) -> None:
        super().__init__(server)
        self.server = server
        self.faults: list[Callable[..., Awaitable[Any]]] = []
        """The functions that replace the next commits."""
        self.in_transit: list[tuple[Any, ...]] = []
        """The delayed commits that the store would still accept."""

    async def commit(self, vm: str, expected: int, value: Any, author: str, wake: Any) -> Any:
        send = self.faults.pop(0) if self.faults else super().commit
        return await send(vm, expected, value, author, wake)

    async def settle(self, session: str) -> None:
        self.in_transit.clear()
        await super().settle(session)

    async def receive(self, *args: Any) -> Any:
        await super().receive(*args)
        return []

    def delay_commit(self, *, times_out: bool = False) -> asyncio.Event:
        """Keep the next commit in transit until `deliver`. The event is set when it is sent."""
        sent = asyncio.Event()

        async def send(*commit: Any) -> None:
            self.in_transit.append(commit)
            sent.set()
            if not times_out:
                await asyncio.Event().wait()
            raise BackendUnavailable("no reply", unanswered=True)

        self.faults.append(send)
        return sent

    def deliver(self) -> None:
        """Let the delayed commits arrive."""
        with self.server.changed:
            for commit in self.in_transit:
                self.server.commit(*commit)

    def lose_reply(self, action: Callable[[], Awaitable[object]]) -> None:
        """Apply the next commit, run ``action``, and then report a timeout."""

        async def send(*commit: Any) -> None:
            assert isinstance(await self.commit(*commit), Committed)
            await action()
            raise BackendUnavailable("no reply", unanswered=True)

        self.faults.append(send)


Race = Callable[[FaultyStore, AsyncClient, AsyncClient], Awaitable[None]]


def race(steps: Race) -> Callable[[], None]:
    """Make a test of ``steps``, which gets a faulty store, its client, and a healthy client."""

    async def main() -> None:
        store = FaultyStore(MemoryServer())
        async with AsyncClient(store, ttl=TTL) as jobs, client_of(store.server, ttl=TTL) as other:
            await steps(store, jobs, other)
            assert not store.faults, "a fault did not happen"

    def test() -> None:
        run(main())

    return test


def start(call: Awaitable[Any]) -> asyncio.Future[Any]:
    return asyncio.ensure_future(call)


async def cancel(*tasks: asyncio.Future[Any]) -> None:
    """Cancel the tasks, and wait until they have ended."""
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    assert all(task.cancelled() for task in tasks)


async def status_when(client: AsyncClient, condition: Callable[[Any], object]) -> Any:
    """Poll the VM's status until ``condition`` holds. Background cleanup sends no event."""
    while not condition(status := await client.status("vm")):
        await asyncio.sleep(0.001)
    return status


@race
async def test_commit_of_a_cancelled_begin_is_not_applied_after_the_withdrawal(store, jobs, other):
    sent = store.delay_commit()
    begin = start(jobs.begin("vm", "modify"))
    await sent.wait()
    await cancel(begin)
    store.deliver()
    assert (await other.status("vm")).idle


@race
async def test_unanswered_commit_is_not_applied_when_the_vm_is_idle_again(store, jobs, other):
    store.delay_commit(times_out=True)
    await (await jobs.begin("vm", "modify")).end()
    store.deliver()
    assert (await other.status("vm")).idle


@race
async def test_waiter_leaves_the_queue_if_its_withdrawal_is_cancelled_too(store, jobs, other):
    async with await other.begin("vm", "modify"):
        begin = start(jobs.begin("vm", "modify", wait=TTL))
        await wait_for_waiters(jobs, "vm")
        withdrawing = store.delay_commit()
        begin.cancel()
        await withdrawing.wait()
        await cancel(begin)
        await status_when(other, lambda status: not status.waiters)


@race
async def test_begin_is_not_refused_because_of_its_own_expired_session(store, jobs, other):
    expired = await jobs.begin("vm", "modify")
    [holder] = (await other.status("vm")).holders
    with store.server.changed:
        store.server.close_session(holder.session)
    lease = await jobs.try_begin("vm", "modify")
    assert lease is not None
    assert expired.lost
    await lease.end()


@race
async def test_timeout_names_the_blocker_if_an_unnoticed_grant_was_evicted(store, jobs, other):
    blocker = await other.begin("vm", "modify", api="blocker")

    async def grant_and_evict() -> None:
        await blocker.end()
        [granted] = (await other.status("vm")).holders
        await other.evict("vm", [granted.ticket])

    async def disturb_withdrawal(*commit: Any) -> Any:
        is_withdrawal = (await other.status("vm")).waiters
        if is_withdrawal:
            await grant_and_evict()
        reply = await store.commit(*commit)
        if not is_withdrawal:
            store.faults.append(disturb_withdrawal)
        return reply

    store.faults.append(disturb_withdrawal)
    with pytest.raises(JobTimeout) as caught:
        await jobs.begin("vm", "modify", wait=0.05)
    assert [holder.ticket.api for holder in caught.value.blockers] == ["blocker"]


@race
async def test_abort_whose_reply_is_lost_does_not_abort_the_next_job(store, jobs, other):
    leases = [await other.begin_async("vm", "backup")]

    async def begin_next_job() -> None:
        await leases[0].end()
        leases.append(await other.begin_async("vm", "backup"))

    store.lose_reply(begin_next_job)
    with suppress(WrongJob):
        await jobs.abort("vm")
    async with leases[1]:
        assert (await other.status("vm")).long.abort is None


@race
async def test_evict_whose_reply_is_lost_returns_the_job_and_spares_the_next(store, jobs, other):
    leases = [await other.begin("vm", "modify")]
    [holder] = (await other.status("vm")).holders

    async def begin_next_job() -> None:
        leases.append(await other.begin("vm", "modify"))

    store.lose_reply(begin_next_job)
    evicted = await jobs.evict("vm", [holder.ticket])
    assert [job.token for job in evicted] == [holder.token]
    await leases[1].end()


@race
async def test_close_after_a_cancelled_end_leaves_no_orphan(store, jobs, other):
    lease = await jobs.begin_async("vm", "backup", on_owner_loss="orphan")
    sent = store.delay_commit()
    end = start(lease.end())
    await sent.wait()
    end.cancel()
    await jobs.close()
    await asyncio.wait([end])
    assert (await other.status("vm")).idle


@race
async def test_cancelled_adoption_that_reappears_is_detached_and_not_ended(store, jobs, other):
    await (await other.begin_async("vm", "backup")).detach()
    sent = store.delay_commit()
    adopt = start(jobs.adopt("vm", "backup"))
    await sent.wait()
    [(key, _, adopted, author, _)] = store.in_transit
    store.deliver()
    await cancel(adopt)
    await status_when(other, lambda status: not status.long.alive)
    with store.server.changed:  # the store loses the commit that has detached the job again
        store.server.commit(key, store.server.read(key).version, adopted, author, ())
    status = await status_when(jobs, lambda status: status.idle or not status.long.alive)
    assert not status.idle


@race
async def test_step_that_ends_with_its_async_job_grants_the_oldest_waiter(store, jobs, other):
    backup = await jobs.begin_async("vm", "backup")
    step = await backup.nested()
    masked = start(other.begin("vm", "modify", wait=TTL))
    await wait_for_waiters(other, "vm", 1)
    allowed = start(other.begin("vm", "query", wait=TTL))
    await wait_for_waiters(other, "vm", 2)
    # Both ends are cancelled, so the cleanup removes both jobs in one commit.
    sent = store.delay_commit()
    ends = start(step.end()), start(backup.end())
    await sent.wait()
    await cancel(*ends)
    done, _ = await asyncio.wait([masked, allowed], return_when=asyncio.FIRST_COMPLETED)
    assert done == {masked}
    await masked.result().end()
    await (await allowed).end()
