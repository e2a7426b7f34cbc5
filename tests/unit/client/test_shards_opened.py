"""Tests that a sharded client opens each shard on first use and closes all shards together.

A shard is a part of a namespace with its own VMs and sessions. ``shards.vm(n)`` is a VM on shard n,
``shards.opens[n]`` opens that shard, and requests to the shards in ``shards.dead`` fail.
"""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import distjob
from distjob import BackendUnavailable, BadRequest, ClientClosed, Job
from distjob.rules.shards import shard_of
from distjob.store import AsyncStore, Store
from support.leases import keep
from support.sessions import shorten_intervals
from support.shards import VMS, Shards, async_sharded_client, sharded_client
from support.wait import until


@pytest.fixture
def shards() -> Shards:
    return Shards(3)


# -- opening --------------------------------------------------------------------------------------


def test_shard_is_opened_once_on_first_use(shards: Shards) -> None:
    with sharded_client(shards.opens) as jobs:
        assert shards.opened == [0]
        for _ in range(3):
            jobs.begin(shards.vm(2), Job.MODIFY).end()
        assert shards.opened == [0, 2]
        assert "2 of 3 shards" in repr(jobs)
        threads = [threading.Thread(target=jobs.status, args=(shards.vm(1),)) for _ in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert shards.opened == [0, 2, 1]


def test_shard_unavailable_at_connect_affects_only_its_own_vms(shards: Shards) -> None:
    shards.dead.add(0)
    with sharded_client(shards.opens) as jobs:
        with pytest.raises(BackendUnavailable, match="shard 0"):
            jobs.begin(shards.vm(0), Job.MODIFY, wait=0)
        jobs.begin(shards.vm(1), Job.MODIFY).end()
        shards.dead.clear()
        jobs.begin(shards.vm(0), Job.MODIFY).end()
    shards.dead.update(range(3))
    with pytest.raises(BackendUnavailable, match="shard 2"):
        sharded_client(shards.opens)


class CountingLock:
    """A lock that counts the attempts to acquire it."""

    def __init__(self) -> None:
        self.attempts = 0
        self._lock = threading.RLock()

    def __enter__(self) -> None:
        self.attempts += 1
        self._lock.acquire()

    def __exit__(self, *_: object) -> None:
        self._lock.release()


def test_threads_waiting_for_a_shard_share_one_failed_connection_attempt(shards: Shards) -> None:
    """If ten threads tried to connect in turn, the last would wait for ten timeouts."""
    open_calls: list[int] = []

    def failing_open() -> Store:
        open_calls.append(1)
        until(lambda: lock.attempts == 10)
        raise BackendUnavailable("no answer")

    with sharded_client([shards.opens[0], failing_open, shards.opens[2]]) as jobs:
        lock = CountingLock()
        jobs._router._locks[1] = lock  # type: ignore[call-overload]
        with ThreadPoolExecutor(10) as pool:
            calls = [pool.submit(jobs.try_begin, shards.vm(1), Job.MODIFY) for _ in range(10)]
            for call in calls:
                with pytest.raises(BackendUnavailable, match="no answer"):
                    call.result()
        assert len(open_calls) == 1
        jobs._router._openers = shards.opens
        jobs.begin(shards.vm(1), Job.MODIFY).end()


def test_tasks_waiting_for_a_shard_share_one_failed_connection_attempt(shards: Shards) -> None:
    open_calls: list[int] = []

    async def failing_open() -> AsyncStore:
        open_calls.append(1)
        for _ in range(3):
            await asyncio.sleep(0)  # Let all other tasks reach the lock.
        raise BackendUnavailable("no answer")

    async def steps() -> None:
        opens = [shards.opens_async[0], failing_open, shards.opens_async[2]]
        async with async_sharded_client(opens) as jobs:
            calls = [jobs.try_begin(shards.vm(1), Job.MODIFY) for _ in range(10)]
            errors = await asyncio.gather(*calls, return_exceptions=True)
            assert {str(error) for error in errors} == {"no answer"}
            assert len(open_calls) == 1
            jobs._router._openers = shards.opens_async
            await (await jobs.begin(shards.vm(1), Job.MODIFY)).end()

    asyncio.run(steps())


# -- closing --------------------------------------------------------------------------------------


@pytest.mark.parametrize("begin_first", [True, False])
def test_signal_handler_can_close_the_client_while_it_opens_a_shard(
    shards: Shards, begin_first: bool
) -> None:
    """The handler runs in the interrupted thread, which could deadlock on its own lock."""

    def interrupted() -> Store:
        signal.raise_signal(signal.SIGUSR2)
        return shards.opens[1]()

    def handler(_number: int, _frame: object) -> None:
        if begin_first:
            jobs._router._openers = shards.opens
            keep(jobs.begin(shards.vm(1), Job.QUERY))
        jobs.close()

    jobs = sharded_client([shards.opens[0], interrupted, shards.opens[2]], ttl=60.0)
    previous_handler = signal.signal(signal.SIGUSR2, handler)
    try:
        with pytest.raises(ClientClosed):
            jobs.begin(shards.vm(1), Job.MODIFY)
    finally:
        signal.signal(signal.SIGUSR2, previous_handler)
    assert [server.scan() for server in shards.servers] == [[], [], []]


def test_close_ends_all_sessions_and_is_permanent(shards: Shards) -> None:
    jobs = sharded_client(shards.opens, ttl=60.0)
    for vm in VMS:
        keep(jobs.begin(vm, Job.MODIFY))
    lost = jobs.begin("callback", Job.MODIFY)
    refused: list[BaseException] = []

    def close_from_callback() -> None:
        try:
            jobs.close()
        except BadRequest as error:
            refused.append(error)

    lost.on_lost(close_from_callback)
    callback_server = shards.servers[shard_of("callback", 3)]
    ticket = jobs.status("callback").holders[0].ticket
    jobs.evict("callback", [ticket])
    # A lease's callback may not close its client, so the shards stay open.
    until(lambda: bool(refused))
    assert callback_server.scan()
    jobs.close()
    jobs.close()
    assert [server.scan() for server in shards.servers] == [[], [], []]
    for call in (lambda: jobs.begin("vm", Job.MODIFY), jobs.list, jobs.__enter__):
        with pytest.raises(ClientClosed):
            call()


def test_shard_that_fails_during_close_does_not_keep_the_others_open(shards: Shards) -> None:
    jobs = sharded_client(shards.opens)
    for number in range(3):
        keep(jobs.begin(shards.vm(number), Job.MODIFY))
    shards.dead.add(0)
    shorten_intervals(jobs)
    with pytest.raises(distjob.DistjobError):
        jobs.close()
    assert [len(server.scan()) for server in shards.servers] == [1, 0, 0]


def test_interrupted_close_leaves_no_shard_open(
    shards: Shards, monkeypatch: pytest.MonkeyPatch
) -> None:
    jobs = sharded_client(shards.opens, ttl=60.0)
    for number in range(3):
        keep(jobs.begin(shards.vm(number), Job.MODIFY))

    def interrupted() -> None:
        monkeypatch.undo()
        raise KeyboardInterrupt

    monkeypatch.setattr(jobs._router._connections[0], "close", interrupted)
    with pytest.raises(KeyboardInterrupt):
        jobs.close()
    until(lambda: not any(server.scan() for server in shards.servers))


def test_forked_child_cannot_use_or_close_the_client(shards: Shards) -> None:
    jobs = sharded_client(shards.opens)
    jobs._router._pid = os.getpid() + 1  # Simulate a forked child.
    for call in (lambda: jobs.begin(shards.vm(1), Job.MODIFY), jobs.__enter__):
        with pytest.raises(ClientClosed, match="fork"):
            call()
    jobs.close()  # This has no effect in a child.
    jobs._router._pid = os.getpid()
    jobs.begin(shards.vm(1), Job.MODIFY).end()
    jobs.close()


def test_cancelled_close_continues_in_the_background(
    shards: Shards, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As with a single store, it must finish: nothing else can end the jobs on the other shards."""

    async def steps() -> None:
        jobs = await async_sharded_client(shards.opens_async, ttl=60.0)
        for number in range(3):
            keep(await jobs.begin(shards.vm(number), Job.MODIFY))
        started, resume, close = (
            asyncio.Event(),
            asyncio.Event(),
            jobs._router._connections[0].close,
        )

        async def slow_close(closer) -> None:
            started.set()
            await resume.wait()
            await close(closer)

        monkeypatch.setattr(jobs._router._connections[0], "close", slow_close)
        closing = asyncio.create_task(jobs.close())
        await started.wait()
        closing.cancel()
        with pytest.raises(asyncio.CancelledError):
            await closing
        resume.set()
        while any(server.scan() for server in shards.servers):
            await asyncio.sleep(0.01)
        await jobs.close()

    asyncio.run(steps())
