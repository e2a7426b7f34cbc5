"""On asyncio, a call in a thread keeps its job if, and only if, the block has awaited it."""

from __future__ import annotations

import asyncio
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress

import pytest

from distjob import BackendUnavailable, LeaseLost
from distjob.aio import AsyncClient, connect
from distjob.backend.tasks import Tasks
from distjob.testing.memory import AsyncMemoryStore, MemoryServer
from support.store_requests import fail_once
from support.wait import until_async
from tools.replay import EVENT_TIMEOUT


class Change:
    """A blocking call that runs until `finish` is set."""

    def __init__(self):
        self.started, self.finish = threading.Event(), threading.Event()

    def __call__(self):
        self.started.set()
        assert self.finish.wait(EVENT_TIMEOUT)


@asynccontextmanager
async def nested(jobs, **options):
    async with jobs.begin_async("vm", "backup", **options) as job, job.nested():
        yield


BLOCKS = {
    "sync": lambda jobs: jobs.begin("vm", "modify"),
    "limits": lambda jobs: jobs.begin("vm", "modify", limits={"pool": 1}),
    "many": lambda jobs: jobs.begin_many({"vm": "modify", "vm-2": "modify"}),
    "resource": lambda jobs: jobs.acquire("pool"),
    "nested": lambda jobs: nested(jobs, on_owner_loss="release"),
}


async def holders(jobs):
    statuses = [*await jobs.list(), *await jobs.resources()]
    return sorted((job.job, job.left or "") for status in statuses for job in status.holders)


async def until_holders(jobs, expected):
    async with asyncio.timeout(EVENT_TIMEOUT):
        while await holders(jobs) != expected:
            await asyncio.sleep(0.005)


async def cancelled_from_outside(block, change):
    async def work():
        async with block:
            await asyncio.to_thread(change)

    task = asyncio.create_task(work())
    await until_async(change.started.is_set)
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()


async def timed_out_inside(block, change):
    with suppress(TimeoutError):
        async with block, asyncio.timeout(None) as timeout:
            call = asyncio.get_running_loop().run_in_executor(None, change)
            await until_async(change.started.is_set)
            timeout.reschedule(0)
            await call


async def cancelled_in_a_child_task(block, change):
    async with block:
        child = asyncio.create_task(asyncio.to_thread(change))
        await until_async(change.started.is_set)
        child.cancel()


async def beside_an_error_in_gather(block, change):
    async def fail():
        await until_async(change.started.is_set)
        raise OSError

    with suppress(OSError):
        async with block:
            await asyncio.gather(asyncio.to_thread(change), fail())


async def timed_out_in_wait(block, change):
    async with block:
        child = asyncio.create_task(asyncio.to_thread(change))
        await until_async(change.started.is_set)
        await asyncio.wait([child], timeout=0)


def run(scenario):
    async def main():
        server = MemoryServer()
        async with (
            AsyncClient(AsyncMemoryStore(server)) as jobs,
            AsyncClient(AsyncMemoryStore(server)) as other,
        ):
            change = Change()
            try:
                await scenario(jobs, other, change)
            finally:
                change.finish.set()
        # A client that has kept a job frees it first, and restores the loop afterwards.
        await until_async(lambda: "run_in_executor" not in vars(asyncio.get_running_loop()))

    asyncio.run(main())


@pytest.mark.parametrize("closes", [False, True], ids=["open", "closed"])
@pytest.mark.parametrize(
    "cancel",
    [
        cancelled_from_outside,
        timed_out_inside,
        cancelled_in_a_child_task,
        beside_an_error_in_gather,
        timed_out_in_wait,
    ],
)
@pytest.mark.parametrize("block", BLOCKS.values(), ids=BLOCKS)
def test_job_stays_until_the_thread_that_it_has_awaited_returns(block, cancel, closes, caplog):
    async def scenario(jobs, other, change):
        async with block(jobs):
            held = await holders(other)
        await cancel(block(jobs), change)
        if closes:
            await jobs.close()
        assert await holders(other) == held
        assert "stays held until its calls in threads have returned: Change" in caplog.text

        change.finish.set()
        await until_holders(other, [])

    run(scenario)


LOOKUPS = {
    "connection": lambda _: asyncio.open_connection("hook.invalid", 443),
    "name": lambda loop: loop.getaddrinfo("hook.invalid", 443),
    "address": lambda loop: loop.getnameinfo(("127.0.0.1", 443)),
}


@pytest.mark.parametrize("debug", [False, True], ids=["normal", "debug"])
@pytest.mark.parametrize("look_up", LOOKUPS.values(), ids=LOOKUPS)
@pytest.mark.parametrize("block", BLOCKS.values(), ids=BLOCKS)
def test_cancelled_dns_lookup_does_not_keep_the_job(block, look_up, debug, monkeypatch):
    async def scenario(jobs, other, change):
        for name in "getaddrinfo", "getnameinfo":
            monkeypatch.setattr(socket, name, lambda *_: change())
        loop = asyncio.get_running_loop()
        loop.set_debug(debug)
        async with block(jobs):
            lookup = asyncio.create_task(look_up(loop))
            await until_async(change.started.is_set)
            lookup.cancel()
            await asyncio.wait([lookup])
        assert await holders(other) == []

    run(scenario)


@pytest.mark.parametrize("block", BLOCKS.values(), ids=BLOCKS)
def test_all_enclosing_jobs_stay_until_the_last_of_several_threads_has_failed(block):
    def fail(change):
        change()
        raise OSError

    async def scenario(jobs, other, change):
        changes = [Change(), Change(), Change(), change]
        async with jobs.begin("outer", "modify") as outer, block(jobs):
            held = await holders(other)
            async with other.begin("neighbor", "modify"):  # its exit ends only its own tracking
                pass
            calls = [asyncio.create_task(asyncio.to_thread(fail, each)) for each in changes]
            await until_async(lambda: all(each.started.is_set() for each in changes))
            for call in calls:
                call.cancel()
        while changes:
            assert await holders(other) == held
            changes.pop(0).finish.set()
            await until_async(lambda: len(outer._threads.running) == len(changes))
        await until_holders(other, [])

    run(scenario)


@pytest.mark.parametrize("cancel", [cancelled_from_outside, timed_out_inside])
def test_async_job_is_detached_after_the_thread_of_its_first_change(cancel, monkeypatch):
    """That change was not refused, and its commit has not run."""

    async def scenario(jobs, other, change):
        await cancel(nested(jobs), change)
        assert await other.orphans() == []
        fail_once(monkeypatch, jobs._store, "commit", BackendUnavailable("down", unanswered=True))
        change.finish.set()
        await until_holders(other, [("async backup", "detached")])

    run(scenario)


@pytest.mark.parametrize(
    ("cancel", "left"),
    [
        (cancelled_in_a_child_task, []),
        (timed_out_inside, []),
        (cancelled_from_outside, [("async backup", "detached"), ("shared", "orphaned")]),
    ],
)
def test_close_before_the_thread_returns_keeps_the_result_of_the_block(cancel, left):
    async def scenario(jobs, other, change):
        await cancel(jobs.begin_async("vm", "backup", limits={"pool": 1}), change)
        await jobs.close()
        assert await holders(other) == [("async backup", ""), ("shared", "")]
        change.finish.set()
        await until_holders(other, left)

    run(scenario)


@pytest.mark.parametrize(("phase", "left"), [("", []), ("copy", ["vm"])])
def test_deadline_that_ends_the_wait_for_the_first_nested_job_frees_the_vm(phase, left):
    async def scenario(jobs, other, _change):
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as timeout, jobs.begin_async("vm", "backup") as job:
                if phase:
                    await job.set_phase(phase)
                query = await other.begin("vm", "query")
                timeout.reschedule(0)
                await job.nested()
        await query.end()
        assert [status.vm for status in await other.orphans()] == left

    run(scenario)


@pytest.mark.parametrize("many", [False, True])
def test_close_orphans_a_job_whose_lease_has_entered_a_second_block(many):
    async def scenario(jobs, other, change):
        job = await (
            jobs.begin_many({"vm": "backup"}) if many else jobs.begin_async("vm", "backup")
        )
        await cancelled_in_a_child_task(job, change)
        with suppress(LeaseLost):
            async with job:
                await jobs.close()
        change.finish.set()
        await until_holders(other, [("async backup", "orphaned")])

    run(scenario)


def test_call_that_is_still_awaited_or_has_returned_keeps_no_job():
    async def scenario(jobs, other, change):
        with suppress(ValueError):
            async with jobs.begin("vm", "modify"):
                await asyncio.to_thread(int)
                reader = asyncio.create_task(asyncio.to_thread(change))
                await until_async(change.started.is_set)
                raise ValueError
        assert await holders(other) == []
        reader.cancel()

    run(scenario)


def test_cancelled_call_of_another_task_keeps_no_job():
    async def scenario(jobs, other, change):
        stranger = asyncio.create_task(asyncio.to_thread(change))
        async with jobs.begin("vm", "modify"):
            await until_async(change.started.is_set)
            stranger.cancel()
        assert await holders(other) == []

    run(scenario)


def test_cancelled_call_that_has_not_started_never_starts():
    async def scenario(jobs, other, change):
        loop, queued = asyncio.get_running_loop(), Change()
        with ThreadPoolExecutor(1) as pool:
            busy = loop.run_in_executor(pool, change)
            async with jobs.begin("vm", "modify"):
                loop.run_in_executor(pool, queued).cancel()
            assert await holders(other) == []
            change.finish.set()
            await busy
        assert not queued.started.is_set()

    run(scenario)


def test_cancelled_request_to_the_store_keeps_no_job(tmp_path):
    """SQLite's requests run in threads too."""

    async def main():
        change = Change()
        async with connect({"sqlite": {"path": str(tmp_path / "jobs.db")}}) as jobs:
            runtime = Tasks()
            async with jobs.begin("vm", "modify") as lease:
                request = asyncio.create_task(runtime.run_blocking(change, "requests"))
                await until_async(change.started.is_set)
                request.cancel()
            change.finish.set()
            runtime.close()
            assert lease.ended

    asyncio.run(main())
