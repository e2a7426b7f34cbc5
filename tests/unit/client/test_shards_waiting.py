"""A call that waits for a job also waits for a shard to which the client cannot connect yet."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from distjob import (
    BackendUnavailable,
    BadRequest,
    Client,
    ClientClosed,
    JobCancelled,
    WrongJob,
    worker,
)
from distjob._util import clock
from distjob.testing.sync_adapter import BlockingWrapper, LoopThread
from distjob.worker import aio as aio_worker
from support.aio import run
from support.shards import Shards, async_sharded_client, sharded_client
from support.wait import until

FOREVER = 10**6


class LateShards(Shards):
    """Two shards. The first ``failures`` attempts to connect to shard 1 fail."""

    def __init__(self):
        super().__init__(2)
        self.failures, self.attempts, self.full = 2, 0, False

    def _record_open(self, number):
        if number == 1:
            self.attempts += 1
            if self.attempts <= self.failures:
                raise BackendUnavailable("a failover is in progress", full=self.full)


@pytest.fixture
def shards():
    return LateShards()


@pytest.fixture(params=["blocking", "asyncio"])
def jobs(request, shards):
    if request.param == "blocking":
        with sharded_client(shards.opens, history=True) as jobs:
            yield jobs
    else:
        client = async_sharded_client(shards.opens_async, history=True)
        with closing(LoopThread()) as thread, BlockingWrapper(thread, client) as jobs:
            yield jobs


def call_worker(jobs, name, *args, **kwargs):
    if isinstance(jobs, Client):
        return getattr(worker, name)(jobs, *args, **kwargs)
    return jobs.apply(lambda client: getattr(aio_worker, name)(client, *args, **kwargs))


def add_limits(jobs, up, down, **options):
    with jobs.begin_async(up, "backup") as job:
        job.add_limits({down: 1}, **options)


def outcome(jobs, _up, down):
    with pytest.raises(WrongJob):
        call_worker(jobs, "outcome", down, "unknown", wait=30)


CANCELLABLE = {
    "begin": lambda jobs, _, down, **more: jobs.begin(down, "modify", **more).end(),
    "begin_agent": lambda jobs, _, down, **more: jobs.begin_agent(down, "query", **more).end(),
    "begin_async": lambda jobs, _, down, **more: jobs.begin_async(down, "backup", **more).end(),
    "begin_many": lambda jobs, *vms, **more: jobs.begin_many(
        dict.fromkeys(vms, "query"), **more
    ).end(),
    "limits": lambda jobs, up, down, **more: jobs.begin(
        up, "query", limits={down: 1}, **more
    ).end(),
    "acquire": lambda jobs, _, down, **more: jobs.acquire(down, **more).end(),
    "add_limits": add_limits,
}
CALLS = CANCELLABLE | {
    "wait_idle": lambda jobs, _, down: jobs.wait_idle(down),
    "accept": lambda jobs, _, down: call_worker(jobs, "accept", down, "backup"),
    "outcome": outcome,
}


@pytest.mark.parametrize("call", CALLS)
def test_call_succeeds_once_the_shard_is_back(call, jobs, shards):
    CALLS[call](jobs, shards.vm(0), shards.vm(1))
    assert shards.attempts == 3


@pytest.mark.parametrize("call", CANCELLABLE)
def test_outage_is_raised_when_the_wait_is_over(call, jobs, shards):
    shards.failures = FOREVER
    with pytest.raises(BackendUnavailable, match="failover"):
        CALLS[call](jobs, shards.vm(0), shards.vm(1), wait=0.02)


@pytest.mark.parametrize("call", CANCELLABLE)
def test_cancel_ends_the_wait(call, shards):
    shards.failures, cancel = FOREVER, threading.Event()
    with sharded_client(shards.opens) as jobs, ThreadPoolExecutor() as pool:
        waiting = pool.submit(CALLS[call], jobs, shards.vm(0), shards.vm(1), cancel=cancel)
        until(lambda: shards.attempts)
        cancel.set()
        assert isinstance(waiting.exception(), JobCancelled)


def test_blocking_handler_waits_for_the_shard_of_a_permit(shards):
    stop = threading.Event()

    def handler(job):
        try:
            job.add_limits({shards.vm(1): 1})
        finally:
            stop.set()

    with sharded_client(shards.opens, history=True) as jobs:
        jobs._router.connectors = lambda: [lambda: jobs._router.first]  # only the handler connects
        worker.accept(jobs, shards.vm(0), "backup")
        worker.run(jobs, {"backup": handler}, stop=stop)
    assert shards.attempts == 3


def test_asyncio_handler_waits_for_the_shard_of_a_permit(shards):
    stop = asyncio.Event()

    async def handler(job):
        try:
            await job.add_limits({shards.vm(1): 1})
        finally:
            stop.set()

    async def steps():
        async with async_sharded_client(shards.opens_async, history=True) as jobs:
            jobs._router.connectors = lambda: [lambda: jobs._router.first]
            await aio_worker.accept(jobs, shards.vm(0), "backup")
            running = asyncio.create_task(aio_worker.run(jobs, {"backup": handler}))
            await stop.wait()
            running.cancel()
            await asyncio.wait([running])

    run(steps())
    assert shards.attempts == 3


def test_close_ends_the_wait(jobs, shards):
    shards.failures = FOREVER
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(jobs.begin, shards.vm(1), "modify")
        until(lambda: shards.attempts)
        jobs.close()
        assert isinstance(waiting.exception(), ClientClosed)


def test_full_shard_is_not_retried(jobs, shards):
    shards.full = True
    with pytest.raises(BackendUnavailable):
        jobs.begin(shards.vm(1), "modify")
    assert shards.attempts == 1


def test_shared_failure_still_says_that_the_shard_is_full(jobs, shards):
    def share(client):
        return client._router._connection(1, arrived_at)

    shards.full, arrived_at = True, clock.monotonic()
    with pytest.raises(BackendUnavailable):
        jobs.begin(shards.vm(1), "modify")
    with pytest.raises(BackendUnavailable) as caught:
        share(jobs) if isinstance(jobs, Client) else jobs.apply(share)
    assert (caught.value.full, shards.attempts) == (True, 1)


def test_invalid_job_is_refused_without_waiting(jobs, shards):
    with pytest.raises(BadRequest):
        jobs.begin(shards.vm(1), "no such job")
    assert shards.attempts == 0


def test_retries_count_towards_the_wait(jobs, shards):
    def route(client):
        return client._router.route_waiting(shards.vm(1), 30)

    _, rest = route(jobs) if isinstance(jobs, Client) else jobs.apply(route)
    assert rest < 29.9


def test_waiting_calls_share_their_retries(jobs, shards):
    shards.failures, callers, started = FOREVER, 30, clock.monotonic()
    with ThreadPoolExecutor(callers) as pool:
        for _ in range(callers):
            pool.submit(jobs.begin, shards.vm(1), "modify", wait=0.3)
    # Each call may make its own first and last attempt. All others are at least 40 ms apart.
    assert shards.attempts <= 2 * callers + (clock.monotonic() - started) / 0.04
