"""A call that changes what outlives a session returns only after a sync. No other call syncs."""

from __future__ import annotations

import asyncio
import errno
import os
import sqlite3
import threading
from contextlib import closing

import pytest

import distjob
from distjob import worker
from distjob.backend.runtime import run_sync
from distjob.placement.host import Host
from distjob.protocol import async_job
from support.sessions import LONG_TTL
from support.workers import do

WAIT = 30


class Disk:
    """Records the content of the store at each sync, which is what a power cut would leave."""

    def __init__(self, path):
        self.path, self.synced, self.errors = path, [], []
        self._sync = os.fdatasync

    def content(self):
        with closing(sqlite3.connect(self.path)) as sql:
            tables = "identity", "record", "range_value"
            return [sql.execute(f"SELECT * FROM {table}").fetchall() for table in tables]

    def sync(self, descriptor):
        assert os.path.samestat(os.fstat(descriptor), self.path.with_suffix(".db-wal").stat())
        if self.errors:
            raise self.errors.pop()
        self.synced.append(self.content())
        self._sync(descriptor)

    @property
    def has_all(self):
        return self.synced[-1] == self.content()


@pytest.fixture
def disk(path, monkeypatch):
    disk = Disk(path)
    monkeypatch.setattr(os, "fdatasync", disk.sync)
    return disk


@pytest.fixture
def settings(path):
    return {"sqlite": {"path": str(path)}, "session": {"ttl": LONG_TTL}}


@pytest.fixture(params=[distjob, distjob.aio], ids=["blocking", "asyncio"])
def run(request, settings):
    """Provide a function that runs a coroutine function with a client."""

    async def main(scenario):
        jobs = await do(request.param.connect(settings))
        try:
            await scenario(jobs)
        finally:
            await do(jobs.close())

    runner = run_sync if request.param is distjob else asyncio.run
    return lambda scenario: runner(main(scenario))


async def async_job_until_its_end(jobs):
    yield (job := await do(jobs.begin_async("vm", "maintenance")))
    yield await do(job.set_phase("copy"))
    yield await do(job.set_labels({"disk": "vda"}))
    yield await do(job.end())


async def job_without_an_owner(jobs):
    job = await do(jobs.begin_async("vm", "backup", on_owner_loss="release"))
    yield await do(job.detach())
    yield await do(jobs.abort("vm"))
    yield (job := await do(jobs.adopt("vm", "backup")))
    yield await do(job.detach())
    yield await do(jobs.discard("vm"))


async def job_with_a_permit(jobs):
    yield (job := await do(jobs.begin_async("vm", "maintenance", limits={"pool": 1})))
    yield await do(job.detach())
    yield await do(jobs.discard("vm"))


async def accepted_job(jobs):
    api = worker if isinstance(jobs, distjob.Client) else worker.aio
    yield await do(api.accept(jobs, "vm", "backup", key="k"))
    job = await do(jobs.adopt("vm", "backup"))
    yield await do(job.detach())
    yield await do(jobs.discard("vm"))


async def reservation(jobs):
    yield await do(jobs.reserve("vm", "save", operation="op"))
    yield (job := await do(jobs.begin_step("vm", operation="op", step=1)))
    yield await do(job.detach())
    yield await do(jobs.end_reservation("vm", operation="op", last_step=1))


@pytest.mark.parametrize(
    "calls",
    [async_job_until_its_end, job_without_an_owner, job_with_a_permit, accepted_job, reservation],
)
def test_job_that_outlives_its_session_is_on_the_disk_after_each_call(disk, run, calls):
    async def scenario(jobs):
        assert [disk.has_all async for _ in calls(jobs)].count(False) == 0

    run(scenario)


def test_placement_and_its_release_are_on_the_disk(disk, settings):
    def placements(content):
        return [row for row in content[2] if row[1] == "placements"]

    with distjob.connect(settings) as jobs:
        host = Host(jobs, "a")
        host.start("vm", "web")
        assert placements(disk.synced[-1]) == placements(disk.content()) != []
        host.release("vm")
        assert placements(disk.synced[-1]) == []


def test_only_a_new_identity_is_synced(disk, settings):
    for _ in range(2):
        with distjob.connect(settings):
            assert disk.synced == [disk.content()]


def test_jobs_that_end_with_their_session_and_progress_are_not_synced(
    disk, settings, run, monkeypatch
):
    monkeypatch.setattr(async_job, "PROGRESS_INTERVAL", 0.0)
    settings["history"] = True

    async def scenario(jobs):
        lasting = await do(jobs.begin_async("busy", "backup"))
        disk.synced.clear()
        await do(lasting.set_progress(1))
        for begin in (
            lambda: jobs.begin("vm", "modify"),
            lambda: jobs.begin("busy", "query"),
            lambda: jobs.acquire("pool", limit=1),
            lambda: jobs.begin_async("vm", "backup", on_owner_loss="release"),
        ):
            await do((await do(begin())).end())
        assert disk.synced == []
        await do(lasting.end())
        disk.synced.clear()

    run(scenario)
    assert disk.synced == []  # not for the history either, which the close has written


def test_failed_sync_is_repeated_before_the_call_returns(disk, run):
    async def scenario(jobs):
        job = await do(jobs.begin_async("vm", "maintenance"))
        disk.errors = [OSError(errno.EIO, "I/O error")]
        await do(job.set_phase("copy"))
        assert (disk.errors, disk.has_all) == ([], True)
        await do(job.end())

    run(scenario)


def test_slow_sync_does_not_delay_other_jobs(settings, monkeypatch):
    is_syncing, may_return = threading.Event(), threading.Event()

    def sync(_descriptor):
        is_syncing.set()
        may_return.wait(WAIT)

    async def main():
        async with distjob.aio.connect(settings) as jobs:
            monkeypatch.setattr(os, "fdatasync", sync)
            reserve = asyncio.ensure_future(jobs.reserve("vm", "save", operation="op"))
            assert await asyncio.to_thread(is_syncing.wait, WAIT)
            await (await jobs.begin("other", "modify")).end()
            assert not reserve.done()
            may_return.set()
            await reserve

    asyncio.run(main())
