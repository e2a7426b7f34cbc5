"""A client over several stores opens each when it is first used, and closes them all together."""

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
from support.shards import TTL, VMS, Shards, async_sharded_client, sharded_client
from support.wait import until


@pytest.fixture
def shards() -> Shards:
    return Shards(3)


# -- opened ---------------------------------------------------------------------------------------


def test_a_shard_is_opened_when_it_is_first_used(shards: Shards) -> None:
    with sharded_client(shards.opens, ttl=TTL) as jobs:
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


def test_what_is_away_at_first_costs_its_own_vms_only(shards: Shards) -> None:
    shards.dead.add(0)
    with sharded_client(shards.opens, ttl=TTL) as jobs:
        with pytest.raises(BackendUnavailable, match="shard 0"):
            jobs.begin(shards.vm(0), Job.MODIFY)
        jobs.begin(shards.vm(1), Job.MODIFY).end()
        shards.dead.clear()
        jobs.begin(shards.vm(0), Job.MODIFY).end()
    shards.dead.update(range(3))
    with pytest.raises(BackendUnavailable, match="shard 2"):
        sharded_client(shards.opens, ttl=TTL)


class Door:
    """A lock that knows how many have come to it."""

    def __init__(self) -> None:
        self.came = 0
        self._lock = threading.RLock()

    def __enter__(self) -> None:
        self.came += 1
        self._lock.acquire()

    def __exit__(self, *_: object) -> None:
        self._lock.release()


def test_who_waits_for_a_shard_that_can_not_be_opened_fails_with_it(shards: Shards) -> None:
    """Ten that each wait for a connection in turn would wait for ten times as long."""
    tried: list[int] = []

    def hangs() -> Store:
        tried.append(1)
        until(lambda: door.came == 10)
        raise BackendUnavailable("no answer")

    with sharded_client([shards.opens[0], hangs, shards.opens[2]], ttl=TTL) as jobs:
        door = Door()
        jobs._router._locks[1] = door  # type: ignore[call-overload]
        with ThreadPoolExecutor(10) as pool:
            calls = [pool.submit(jobs.try_begin, shards.vm(1), Job.MODIFY) for _ in range(10)]
            for call in calls:
                with pytest.raises(BackendUnavailable, match="no answer"):
                    call.result()
        assert len(tried) == 1
        jobs._router._openers = shards.opens
        jobs.begin(shards.vm(1), Job.MODIFY).end()


def test_tasks_that_wait_for_a_shard_fail_with_it(shards: Shards) -> None:
    tried: list[int] = []

    async def hangs() -> AsyncStore:
        tried.append(1)
        for _ in range(3):
            await asyncio.sleep(0)  # all others come to the lock
        raise BackendUnavailable("no answer")

    async def steps() -> None:
        opens = [shards.opens_async[0], hangs, shards.opens_async[2]]
        async with async_sharded_client(opens, ttl=TTL) as jobs:
            calls = [jobs.try_begin(shards.vm(1), Job.MODIFY) for _ in range(10)]
            said = await asyncio.gather(*calls, return_exceptions=True)
            assert {str(one) for one in said} == {"no answer"}
            assert len(tried) == 1
            jobs._router._openers = shards.opens_async
            await (await jobs.begin(shards.vm(1), Job.MODIFY)).end()

    asyncio.run(steps())


# -- closed ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("first", [True, False])
def test_a_signals_handler_can_close_the_client_while_it_opens_a_shard(
    shards: Shards, first: bool
) -> None:
    """It runs in the thread that it has interrupted, which could wait for itself for ever."""

    def interrupted() -> Store:
        signal.raise_signal(signal.SIGUSR2)
        return shards.opens[1]()

    def handler(_number: int, _frame: object) -> None:
        if first:
            jobs._router._openers = shards.opens
            keep(jobs.begin(shards.vm(1), Job.QUERY))
        jobs.close()

    jobs = sharded_client([shards.opens[0], interrupted, shards.opens[2]], ttl=60.0)
    before = signal.signal(signal.SIGUSR2, handler)
    try:
        with pytest.raises(ClientClosed):
            jobs.begin(shards.vm(1), Job.MODIFY)
    finally:
        signal.signal(signal.SIGUSR2, before)
    assert [server.scan() for server in shards.servers] == [[], [], []]


def test_close_ends_all_sessions_and_is_for_ever(shards: Shards) -> None:
    jobs = sharded_client(shards.opens, ttl=60.0)
    for vm in VMS:
        keep(jobs.begin(vm, Job.MODIFY))
    lost = jobs.begin("callback", Job.MODIFY)
    refused: list[BaseException] = []

    def closes() -> None:
        try:
            jobs.close()
        except BadRequest as error:
            refused.append(error)

    lost.on_lost(closes)
    where = shards.servers[shard_of("callback", 3)]
    ticket = jobs.status("callback").holders[0].ticket
    jobs.evict("callback", [ticket])
    until(lambda: bool(refused))
    assert where.scan()
    jobs.close()
    jobs.close()
    assert [server.scan() for server in shards.servers] == [[], [], []]
    for call in (lambda: jobs.begin("vm", Job.MODIFY), jobs.list, jobs.__enter__):
        with pytest.raises(ClientClosed):
            call()


def test_a_shard_that_is_dead_at_close_does_not_keep_the_others_open(shards: Shards) -> None:
    jobs = sharded_client(shards.opens, ttl=TTL)
    for number in range(3):
        keep(jobs.begin(shards.vm(number), Job.MODIFY))
    shards.dead.add(0)
    with pytest.raises(distjob.DistjobError):
        jobs.close()
    assert [len(server.scan()) for server in shards.servers] == [1, 0, 0]


def test_a_close_that_is_interrupted_leaves_no_shard_open(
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


def test_a_forked_child_is_refused(shards: Shards) -> None:
    jobs = sharded_client(shards.opens, ttl=TTL)
    jobs._router._pid = os.getpid() + 1  # as a child sees it
    for call in (lambda: jobs.begin(shards.vm(1), Job.MODIFY), jobs.__enter__):
        with pytest.raises(ClientClosed, match="fork"):
            call()
    jobs.close()  # which changes nothing
    jobs._router._pid = os.getpid()
    jobs.begin(shards.vm(1), Job.MODIFY).end()
    jobs.close()


def test_a_close_that_is_cancelled_goes_on(shards: Shards, monkeypatch: pytest.MonkeyPatch) -> None:
    """As that of one client does: nobody else could end the jobs on the other shards."""

    async def steps() -> None:
        jobs = await async_sharded_client(shards.opens_async, ttl=60.0)
        for number in range(3):
            keep(await jobs.begin(shards.vm(number), Job.MODIFY))
        hangs, goes_on, close = asyncio.Event(), asyncio.Event(), jobs._router._connections[0].close

        async def slow() -> None:
            hangs.set()
            await goes_on.wait()
            await close()

        monkeypatch.setattr(jobs._router._connections[0], "close", slow)
        closing = asyncio.create_task(jobs.close())
        await hangs.wait()
        closing.cancel()
        with pytest.raises(asyncio.CancelledError):
            await closing
        goes_on.set()
        while any(server.scan() for server in shards.servers):
            await asyncio.sleep(0.01)
        await jobs.close()

    asyncio.run(steps())
