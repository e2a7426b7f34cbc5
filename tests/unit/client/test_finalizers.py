"""Tests that garbage-collected leases and clients release their jobs and emit a warning."""

from __future__ import annotations

import asyncio
import copy
import gc
import pickle
import subprocess
import sys
import tracemalloc
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import pytest

from distjob import Client, Job, connect
from distjob.aio import AsyncClient
from distjob.drivers.blocking import Runner
from distjob.protocol.state import HeldJob
from distjob.testing.memory import AsyncMemoryStore, MemoryServer, MemoryStore
from support.sessions import LONG_TTL
from support.wait import until

RELEASE_TIMEOUT = 20.0
"""Much less than the interval of a client with `LONG_TTL`, so only a finalizer ends the job."""


@pytest.fixture
def jobs(server: MemoryServer) -> Iterator[Client]:
    """Yield a client with a long TTL, whose background threads are idle during the test."""
    with Client(MemoryStore(server), ttl=LONG_TTL) as client:
        yield client


@pytest.fixture
def other(server: MemoryServer) -> Iterator[Client]:
    with Client(MemoryStore(server)) as client:
        yield client


def assert_free(other: Client, vm: str = "vm") -> None:
    """Check that every slot of ``vm`` can be acquired within `RELEASE_TIMEOUT`."""
    other.begin(vm, Job.MODIFY, agent="modify", wait=RELEASE_TIMEOUT).end()
    other.begin_async(vm, "save", wait=RELEASE_TIMEOUT).end()


@pytest.mark.parametrize(
    "begin",
    [
        lambda jobs: jobs.begin("vm", Job.MODIFY),
        lambda jobs: jobs.try_begin("vm", Job.MODIFY, agent="query"),
        lambda jobs: jobs.begin_agent("vm", "query"),
        lambda jobs: jobs.begin_async("vm", "backup"),
        lambda jobs: jobs.begin_async("vm", "backup", on_owner_loss="orphan"),
    ],
    ids=["sync", "try", "agent", "async", "orphan without a phase"],
)
def test_garbage_collected_lease_ends_its_job(
    begin: Callable[[Client], object], jobs: Client, other: Client
) -> None:
    with pytest.warns(ResourceWarning, match=r"Lease .* of VM 'vm'.* was never ended"):
        begin(jobs)
    assert_free(other)


def test_garbage_collected_lease_of_an_adopted_job_detaches_it(jobs: Client, other: Client) -> None:
    """The previous owner may have left its work half done, so the VM must stay blocked."""
    job = other.begin_async("vm", "migration out")
    job.set_phase("perform")
    job.detach()
    with pytest.warns(ResourceWarning, match="AsyncJobLease .* of VM 'vm'"):
        jobs.adopt("vm", "migration out")
    until(other.orphans)
    # `long` is the VM's async job, and `left` says why it has no owner.
    orphan = other.status("vm").long
    assert orphan is not None
    assert (orphan.left, orphan.phase) == ("detached", "perform")
    other.adopt("vm", "migration out").end()


def test_garbage_collected_begin_many_leases_end_their_jobs(jobs: Client, other: Client) -> None:
    requested = {"vm": Job.MODIFY, "vm2": Job.MODIFY}
    with pytest.warns(ResourceWarning) as caught:
        jobs.begin_many(requested)
    assert [str(warning.message).count("was never ended") for warning in caught] == [1, 1]
    for vm in requested:
        assert_free(other, vm)


def test_warning_has_a_source_for_the_allocation_traceback(jobs: Client, other: Client) -> None:
    tracemalloc.start(20)
    try:
        with pytest.warns(ResourceWarning) as caught:
            jobs.begin("vm", Job.MODIFY)
    finally:
        tracemalloc.stop()
    [warning] = caught.list
    assert warning.source is not None
    assert_free(other)


def test_warning_is_unchanged_if_the_job_ends_before_it_is_emitted(
    jobs: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    original_drop = Runner.drop

    def drop(self: Runner, held: HeldJob) -> bool:
        dropped = original_drop(self, held)
        until(lambda: held.ended)
        return dropped

    monkeypatch.setattr(Runner, "drop", drop)
    with pytest.warns(ResourceWarning, match=r"VM 'vm', token \d+, .*was never ended"):
        jobs.begin("vm", Job.MODIFY)


def test_step_keeps_its_async_job_alive_and_lease_keeps_its_client_alive(
    server: MemoryServer, jobs: Client, other: Client
) -> None:
    """A step is a sync job that is nested in an async job."""
    step = jobs.begin_async("vm", "backup", on_owner_loss="release").nested()
    lease = Client(MemoryStore(server)).begin("vm2", Job.MODIFY)
    gc.collect()
    step.check()
    lease.check()
    step.end()
    lease.end()
    with pytest.warns(ResourceWarning, match="AsyncJobLease .*VM 'vm'"):
        del step
    assert_free(other)
    with pytest.warns(ResourceWarning, match="Client .* was never closed"):
        del lease
    assert_free(other, "vm2")


@pytest.mark.parametrize("duplicate", [copy.copy, copy.deepcopy, pickle.dumps])
def test_client_cannot_be_copied_or_pickled(
    duplicate: Callable[[object], object], server: MemoryServer
) -> None:
    """A garbage-collected copy would close the resources that it shares with the original."""
    with Client(MemoryStore(server)) as jobs, jobs.begin("vm", Job.MODIFY) as lease:
        with pytest.raises(TypeError, match="connect again"):
            duplicate(jobs)
        gc.collect()
        lease.check()

    async def steps() -> None:
        async with AsyncClient(AsyncMemoryStore(server)) as jobs, jobs.begin("vm", Job.MODIFY):
            with pytest.raises(TypeError, match="connect again"):
                duplicate(jobs)

    asyncio.run(steps())


def test_garbage_collected_client_is_closed(server: MemoryServer, other: Client) -> None:
    dropped = Client(MemoryStore(server), ttl=LONG_TTL)
    background = dropped._router.first
    with pytest.warns(ResourceWarning, match="Client .* was never closed"):
        del dropped
    for thread in background.threads:
        thread.join(20)
        assert not thread.is_alive()
    # Only the session of `other` remains.
    assert len(server._sessions) == 1


# -- asyncio ---------------------------------------------------------------------------------------


async def open_client(server: MemoryServer) -> AsyncClient:
    return await AsyncClient(await AsyncMemoryStore.connect(server), ttl=LONG_TTL)


async def fail_soon() -> None:
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    raise KeyError("mine")


def begin_then_fail(jobs: AsyncClient) -> Iterator[Awaitable[object]]:
    """Yield a task that begins a job, and a coroutine that fails once that task is done."""
    task = asyncio.create_task(jobs.begin("vm", Job.MODIFY))

    async def fail() -> None:
        await asyncio.wait([task])
        raise KeyError("mine")

    yield task
    yield fail()


def test_job_begun_in_a_failed_gather_is_ended(server: MemoryServer, other: Client) -> None:
    async def main() -> None:
        async with await open_client(server) as jobs:
            with pytest.raises(KeyError):
                await asyncio.gather(*begin_then_fail(jobs))
            gc.collect()
            await asyncio.to_thread(assert_free, other)

    with pytest.warns(ResourceWarning, match="Lease modify of VM 'vm'"):
        asyncio.run(main())


def test_job_begun_in_a_failed_task_group_is_ended(server: MemoryServer, other: Client) -> None:
    async def group(jobs: AsyncClient) -> None:
        async with asyncio.TaskGroup() as tasks:
            await asyncio.wait([tasks.create_task(jobs.begin("vm", Job.MODIFY))])
            tasks.create_task(fail_soon())

    async def main() -> None:
        async with await open_client(server) as jobs:
            with pytest.raises(ExceptionGroup):
                await group(jobs)
            gc.collect()
            await asyncio.to_thread(assert_free, other)

    with pytest.warns(ResourceWarning, match="Lease modify of VM 'vm'"):
        asyncio.run(main())


def test_garbage_collected_asyncio_client_is_closed(server: MemoryServer, other: Client) -> None:
    async def main() -> None:
        jobs = await open_client(server)
        async with jobs.begin("vm", Job.MODIFY):
            pass
        del jobs
        await asyncio.to_thread(assert_free, other)
        while len(server._sessions) > 1:  # The session of `other` remains.
            await asyncio.sleep(0.01)

    with pytest.warns(ResourceWarning, match="AsyncClient .* was never closed"):
        asyncio.run(asyncio.wait_for(main(), 20))


# -- program exit ----------------------------------------------------------------------------------

BLOCKING = """
import sys, distjob
jobs = distjob.connect(sys.argv[1])
lease = jobs.begin("vm", "modify")
"""
ASYNCIO = """
import asyncio, sys
from distjob import aio
async def main():
    global jobs, lease
    jobs = await aio.connect(sys.argv[1])
    lease = await jobs.begin("vm", "modify")
asyncio.run(main())
"""


@pytest.mark.second_tier
@pytest.mark.parametrize(
    "script", [BLOCKING, ASYNCIO, BLOCKING + "raise KeyError"], ids=["end", "loop", "error"]
)
def test_program_that_exits_without_close_releases_its_jobs(script: str, tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path / 'jobs.db'}"
    with connect(url) as other:
        subprocess.run(
            [sys.executable, "-c", script, url], check=False, capture_output=True, timeout=60
        )
        assert other.status("vm").idle
