"""The exception of the outermost block counts, even if another caller's block exits later."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import pytest

from distjob import Client, LeaseLost
from distjob.aio import AsyncClient
from distjob.testing.memory import AsyncMemoryStore, MemoryStore
from support.wait import until


class Stop(BaseException):
    pass


def detaching(jobs):
    return jobs.begin_async("a", "maintenance", on_error="detach", limits={"pool": 1})


def orphaning(jobs):
    return jobs.begin_async("a", "backup", on_owner_loss="orphan")


def many(jobs):
    return jobs.begin_many({"a": "backup", "b": "modify"}, on_owner_loss="orphan")


@contextmanager
def catching(error):
    """Yield a function that raises ``error``, if there is one, and catch that error."""

    def finish():
        if error:
            raise error

    with suppress(error or ()):
        yield finish


def in_threads(server, begin, outer, inner, between):
    with Client(MemoryStore(server)) as jobs, ThreadPoolExecutor(1) as thread:
        with catching(outer) as finish, begin(jobs) as lease:
            thread.submit(lease.__enter__).result()
            finish()
        lease.check()
        between(jobs, lease)
        thread.submit(lease.__exit__, inner, inner and inner(), None).result()


def in_tasks(server, begin, outer, inner, between):
    entered, may_exit = asyncio.Event(), asyncio.Event()

    async def work(lease):
        with catching(inner) as finish:
            async with lease:
                entered.set()
                await may_exit.wait()
                finish()

    async def main():
        async with AsyncClient(AsyncMemoryStore(server)) as jobs:
            with catching(outer) as finish:
                async with begin(jobs) as lease:
                    task = asyncio.create_task(work(lease))
                    await entered.wait()
                    finish()
            lease.check()
            await between(jobs, lease)
            may_exit.set()
            await task

    asyncio.run(main())


both_apis = pytest.mark.parametrize("overlap", [in_threads, in_tasks])


@pytest.fixture
def observer(server):
    with Client(MemoryStore(server)) as client:
        yield client


@both_apis
@pytest.mark.parametrize(
    ("begin", "outer", "inner", "kept"),
    [
        (detaching, None, None, []),
        (detaching, OSError, None, ["a"]),
        (detaching, None, OSError, ["a"]),
        (orphaning, OSError, None, []),
        (orphaning, Stop, OSError, ["a"]),
        (orphaning, OSError, Stop, ["a"]),
        (many, OSError, None, []),
        (many, Stop, None, ["a"]),
    ],
)
def test_outermost_or_last_block_can_detach(server, observer, overlap, begin, outer, inner, kept):
    overlap(server, begin, outer, inner, lambda jobs, _: jobs.list())
    assert [status.vm for status in observer.orphans()] == kept


@both_apis
def test_close_before_the_last_exit_keeps_the_job_and_its_permit(server, observer, overlap):
    overlap(server, detaching, OSError, Stop, lambda jobs, _: jobs.close())
    until(observer.orphans)  # a closed client frees the job of a thread in the background
    assert [status.vm for status in observer.orphans()] == ["a"]
    assert [resource.name for resource in observer.resources()] == ["pool"]


@both_apis
def test_last_block_reports_a_loss_after_the_outermost_has_failed(server, overlap):
    def evict(jobs, lease):
        return jobs.evict("a", [lease.ticket])

    with pytest.raises(LeaseLost):
        overlap(server, detaching, OSError, None, evict)


def test_error_of_another_thread_does_not_count_while_the_outermost_block_is_open(observer):
    def fail():
        with lease:
            raise OSError

    with ThreadPoolExecutor(1) as thread, detaching(observer) as lease:
        assert thread.submit(fail).exception()
    assert observer.list() == []
