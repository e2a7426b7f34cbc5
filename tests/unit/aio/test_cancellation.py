"""Tests of task cancellation: by a lost lease, by a timeout, and at every await.

`run` also fails a test that leaves a task behind or hangs for `EVENT_TIMEOUT` seconds. `settle`
lets ready tasks run, and ``wait_for_waiters(client, vm, n)`` waits until n requests are queued. A
ticket is a job's or request's entry in the VM's record.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

import pytest

from distjob import AsyncJob, Job, JobTimeout, LeaseLost, NotOwner
from distjob.aio import AsyncClient, Lease
from distjob.testing.memory import AsyncMemoryStore, MemoryServer
from support.aio import EVENT_TIMEOUT, client_of, end_sessions, run, settle, wait_for_waiters
from support.cancellation import Cancelling, cancel_at_each_step
from support.leases import keep


def test_failing_task_group_withdraws_its_waiting_requests() -> None:
    async def steps() -> None:
        async with client_of(MemoryServer()) as jobs:
            held = await jobs.begin("vm", Job.MODIFY)

            async def fail() -> None:
                await wait_for_waiters(jobs, "vm", 3)
                raise ValueError

            with pytest.raises(ExceptionGroup):
                await run_in_task_group(*(jobs.begin("vm", Job.QUERY) for _ in range(3)), fail())
            assert (await jobs.status("vm")).waiters == ()
            await held.end()
            assert await jobs.list() == []

    run(steps())


async def run_in_task_group(*calls: Coroutine[Any, Any, Any]) -> None:
    async with asyncio.TaskGroup() as tasks:
        for call in calls:
            tasks.create_task(call)


def test_timeout_in_begin_or_in_the_block_leaves_no_ticket() -> None:
    async def steps() -> None:
        async with client_of(MemoryServer()) as jobs:
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.05), jobs.begin("vm", Job.MODIFY):
                    await asyncio.sleep(EVENT_TIMEOUT)
            assert await jobs.list() == []
            async with jobs.begin("vm", Job.MODIFY):
                with pytest.raises(TimeoutError):
                    async with asyncio.timeout(0.05):
                        await jobs.begin("vm", Job.MODIFY)
                with pytest.raises(JobTimeout):
                    await jobs.begin("vm", Job.MODIFY, wait=0.02)
                assert len((await jobs.status("vm")).holders) == 1
            assert await jobs.list() == []

    run(steps())


def test_cancel_if_lost_cancels_the_block_and_raises_lease_lost() -> None:
    async def steps() -> None:
        server = MemoryServer()
        async with client_of(server) as jobs:
            began = asyncio.Event()

            async def body() -> None:
                async with jobs.begin("vm", Job.MODIFY) as lease, lease.cancel_if_lost():
                    began.set()
                    await asyncio.sleep(EVENT_TIMEOUT)

            task = asyncio.create_task(body())
            await began.wait()
            await asyncio.to_thread(end_sessions, server)
            with pytest.raises(LeaseLost, match="modify"):
                await task
            assert not task.cancelled()
            async with jobs.begin("vm", Job.MODIFY) as lease, lease.cancel_if_lost():
                await asyncio.sleep(0)  # A valid lease does not cancel the block.
            other = await jobs.begin("vm", Job.MODIFY)
            task = asyncio.create_task(_sleep_in(other.cancel_if_lost()))
            await settle()
            task.cancel()  # An external cancellation is not turned into LeaseLost.
            with pytest.raises(asyncio.CancelledError):
                await task
            await other.end()
            with pytest.raises(NotOwner):
                async with other.cancel_if_lost():
                    pass

    run(steps())


async def _sleep_in(block: Any) -> None:
    async with block:
        await asyncio.sleep(EVENT_TIMEOUT)


def test_loss_is_raised_at_the_end_of_a_block_that_suppresses_cancellation() -> None:
    async def steps() -> None:
        server = MemoryServer()
        async with client_of(server) as jobs:
            lease = await jobs.begin("vm", Job.MODIFY)
            with pytest.raises(LeaseLost):
                await _suppress_cancellation(lease, server)
            await asyncio.sleep(0)  # No cancellation may be pending.
            assert asyncio.current_task().cancelling() == 0

    run(steps())


@pytest.mark.parametrize("many", [False, True])
def test_loss_is_raised_if_the_block_ends_before_its_cancellation(manual_clock, many) -> None:
    async def steps() -> None:
        async with client_of(MemoryServer(), ttl=3600) as jobs:
            begin = jobs.begin_many({"vm": Job.MODIFY}) if many else jobs.begin("vm", Job.MODIFY)
            lease = await begin
            with pytest.raises(LeaseLost):
                async with lease.cancel_if_lost():
                    manual_clock.advance(3600)
            await asyncio.sleep(0)  # No cancellation may be pending.
            assert asyncio.current_task().cancelling() == 0

    run(steps())


async def _suppress_cancellation(lease: Lease, server: MemoryServer) -> None:
    async with lease.cancel_if_lost():
        await asyncio.to_thread(end_sessions, server)
        while not lease.lost:
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(0.01)


@pytest.mark.parametrize("failing", [False, True])
def test_external_cancellation_during_a_loss_still_cancels_the_task(failing: bool) -> None:
    async def steps() -> None:
        server = MemoryServer()
        async with client_of(server) as jobs:
            lease = await jobs.begin("vm", Job.MODIFY)
            task = asyncio.create_task(_cancel_at_block_exit(lease, failing=failing))
            await settle()
            await asyncio.to_thread(end_sessions, server)
            with pytest.raises(asyncio.CancelledError):
                await task
            assert task.cancelled()

    run(steps())


async def _cancel_at_block_exit(lease: Lease, *, failing: bool) -> None:
    task = asyncio.current_task()
    assert task is not None
    async with lease.cancel_if_lost():
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(EVENT_TIMEOUT)
        asyncio.get_running_loop().call_soon(task.cancel)  # Simulate a shutdown as the block exits.
        if failing:
            raise KeyError
    await asyncio.sleep(EVENT_TIMEOUT)


def test_callback_that_raises_cancelled_error_does_not_stop_the_client() -> None:
    async def steps() -> None:
        server = MemoryServer()
        worker = asyncio.create_task(asyncio.sleep(EVENT_TIMEOUT))
        worker.cancel()
        async with client_of(server) as jobs, client_of(server) as other:
            notified = asyncio.Event()
            job = await jobs.begin_async("vm", AsyncJob.BACKUP)
            job.on_abort(lambda _: worker.result())
            job.on_abort(lambda _: notified.set())
            await other.abort("vm")
            await notified.wait()
            job.check()
            await (await jobs.begin("other", Job.QUERY)).end()
            await job.end()

    run(steps())


async def begin_and_end(jobs: AsyncClient, _locked: list[str]) -> None:
    lease = await jobs.begin("vm", Job.MODIFY)
    await lease.end()


async def enter_block(jobs: AsyncClient, _locked: list[str]) -> None:
    async with jobs.begin("vm", Job.MODIFY, agent="query"):
        await asyncio.sleep(0)


async def run_async_job(jobs: AsyncClient, locked: list[str]) -> None:
    async with jobs.begin_async("vm", AsyncJob.SAVE) as job:
        locked.append("vm")
        await job.set_phase("one")
        async with job.nested():
            pass
        await job.allow(Job.MODIFY)
        locked.clear()


async def request_abort(jobs: AsyncClient, locked: list[str]) -> None:
    async with jobs.begin_async("vm", AsyncJob.SAVE):
        locked.append("vm")
        await jobs.abort("vm")
        locked.clear()


async def enter_begin_many(jobs: AsyncClient, locked: list[str]) -> None:
    async with jobs.begin_many({"z": Job.MODIFY, "vm": Job.MODIFY, "a": AsyncJob.SAVE}):
        locked.append("a")
        await jobs.status("a")
        locked.clear()


@pytest.mark.parametrize("after", [False, True], ids=["before", "after"])
@pytest.mark.parametrize("blocked", [False, True], ids=["free", "waiting"])
@pytest.mark.parametrize(
    "work", [begin_and_end, enter_block, run_async_job, request_abort, enter_begin_many]
)
def test_cancellation_at_any_await_keeps_only_the_async_job_of_an_unfinished_block(
    work: Callable[[AsyncClient, list[str]], Coroutine[Any, Any, None]], blocked: bool, after: bool
) -> None:
    """No other job remains, and no ticket, session or task. The client still works."""

    async def steps() -> None:
        server = MemoryServer()
        async with client_of(server) as other:

            async def begin_blocker() -> Callable[[], Awaitable[None]]:
                return (await other.begin("vm", Job.MODIFY)).end

            count = await cancel_at_each_step(
                work,
                other,
                lambda: AsyncMemoryStore.connect(server),
                after=after,
                blocker=begin_blocker if blocked else None,
            )
            assert count >= 2, "too few awaits were cancelled"
            with server.changed:
                assert len(server._sessions) == 1, "a session leaked"
        with server.changed:
            assert list(server.scan()) == []

    run(steps())


@pytest.mark.parametrize("after", [False, True], ids=["before", "after"])
def test_cancelled_adoption_leaves_the_job_detached_with_its_phase(after: bool) -> None:
    async def steps() -> None:
        server, k, cancelled = MemoryServer(), 0, 0
        async with client_of(server) as other:
            job = await other.begin_async("vm", AsyncJob.MIGRATION_OUT)
            await job.set_phase("perform")
            await job.detach()
            while k == 0 or cancelled == k:
                k += 1
                store = Cancelling(await AsyncMemoryStore.connect(server))
                async with AsyncClient(store) as jobs:
                    store.victim = asyncio.create_task(_adopt_and_detach(jobs))
                    # Cancel the victim before or after its k-th store request.
                    store.k, store.after = k, after
                    try:
                        await store.victim
                    except asyncio.CancelledError:
                        cancelled += 1
                    # `long` is the VM's async job, and `left` is set once it has no owner.
                    while not (async_job := (await other.status("vm")).long).left:
                        await asyncio.sleep(0.001)
                    assert async_job.phase == "perform"
            assert cancelled >= 2
            await other.discard("vm")
            assert await other.list() == []

    run(steps())


async def _adopt_and_detach(jobs: AsyncClient) -> None:
    job = await jobs.adopt("vm", AsyncJob.MIGRATION_OUT)
    await job.detach()


def test_cancelled_close_continues_in_the_background() -> None:
    async def steps() -> None:
        server = MemoryServer()
        jobs = await AsyncClient(await AsyncMemoryStore.connect(server))
        keep(await jobs.begin("vm", Job.MODIFY))
        closing = asyncio.create_task(jobs.close())
        await asyncio.sleep(0)
        closing.cancel()
        with pytest.raises(asyncio.CancelledError):
            await closing
        await jobs.close()
        with server.changed:
            assert list(server.scan()) == []
            assert not server._sessions

    run(steps())


def test_cancelled_wait_abort_removes_its_watcher() -> None:
    async def steps() -> None:
        server = MemoryServer()
        async with client_of(server) as jobs, client_of(server) as other:
            job = await jobs.begin_async("vm", AsyncJob.SAVE)
            waiting = asyncio.create_task(job.wait_abort())
            await settle()
            assert len(job._held.watchers) == 1
            waiting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiting
            assert job._held.watchers == ()
            reasons: list[str] = []
            job.on_abort(lambda request: reasons.append(request.reason))
            waiting = asyncio.create_task(job.wait_abort(EVENT_TIMEOUT))
            await other.abort("vm", reason="now")
            assert (await waiting).reason == "now"
            await settle()
            assert reasons == ["now"]
            await job.end()

    run(steps())
