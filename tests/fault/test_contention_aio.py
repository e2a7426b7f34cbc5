"""A thousand tasks: on a VM each, they share round trips; on one VM, each has its turn."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack
from typing import Any

import pytest
import redis

from distjob import Job, JobTimeout, aio
from distjob.aio import AsyncClient
from distjob.config import load, open_backend_async
from support.cancellation import cancel_at_each_step
from support.servers import RedisServer

TASKS = 1000
PATIENCE = 100.0


@pytest.fixture
def admin(redis_server: RedisServer) -> Iterator[redis.Redis]:
    with redis.Redis.from_url(redis_server.url, protocol=2) as client:
        yield client


@pytest.fixture
def settings(redis_server: RedisServer) -> dict[str, Any]:
    url = {"url": redis_server.url, "timeout": 30.0}
    return {
        "namespace": uuid.uuid4().hex,
        "session": {"ttl": 30.0},
        "redis": url,
        "backend": "redis",
    }


def left(admin: redis.Redis, settings: dict[str, Any]) -> list[bytes]:
    """Return the namespace's keys, except for the permanent ones."""
    keys = admin.scan_iter(f"distjob:{{{settings['namespace']}}}:*", count=1000)
    return [
        key for key in keys if not key.endswith((b":epoch", b":format", b":identity", b":version"))
    ]


def calls(admin: redis.Redis, command: str) -> int:
    stats: Any = admin.info("commandstats")
    return int(stats.get(f"cmdstat_{command}", {"calls": 0})["calls"])


def commit_scripts(admin: redis.Redis) -> int:
    """Return the number of scripts run so far, without the one that each renewal runs."""
    stats: Any = admin.info("commandstats")
    return stats["cmdstat_evalsha"]["calls"] - stats.get("cmdstat_pexpire", {"calls": 0})["calls"]


@pytest.mark.parametrize("clients", [1, 4])
@pytest.mark.second_tier
def test_a_thousand_on_one_vm(clients: int, admin: redis.Redis, settings: dict[str, Any]) -> None:
    """Each is let in once, oldest first; an end wakes two sessions at most, nothing is left."""
    asked: list[int] = []
    let_in: list[int] = []
    inside = 0

    async def one(jobs: AsyncClient, number: int) -> None:
        nonlocal inside
        async with jobs.begin("vm", Job.MODIFY, api=str(number), wait=PATIENCE):
            assert inside == 0
            inside += 1
            let_in.append(number)
            inside -= 1

    async def run() -> None:
        async with AsyncExitStack() as stack:
            many = [await stack.enter_async_context(aio.connect(settings)) for _ in range(clients)]
            holder = await many[0].begin("vm", Job.MODIFY)
            tasks = [asyncio.create_task(one(many[n % clients], n)) for n in range(TASKS)]
            async with asyncio.timeout(PATIENCE):
                while len((status := await many[0].status("vm")).waiters) < TASKS:
                    await asyncio.sleep(0.05)
                asked.extend(int(waiter.api) for waiter in status.waiters)
                told = calls(admin, "publish")
                await holder.end()
                await asyncio.gather(*tasks)
            assert calls(admin, "publish") - told <= 2 * (TASKS + 1)
            assert await many[0].list() == []

    asyncio.run(run())
    assert let_in == asked
    assert sorted(let_in) == list(range(TASKS))
    if clients == 1:
        assert let_in == list(range(TASKS)), "one client's calls are served in their order"
    assert left(admin, settings) == []


@pytest.mark.second_tier
def test_a_thousand_vms_share_round_trips(admin: redis.Redis, settings: dict[str, Any]) -> None:
    """One connection for all commits, and one to be woken by; far fewer reads than commits."""

    async def run() -> tuple[int, int, int]:
        before: Any = admin.info()
        async with aio.connect(settings) as jobs:

            async def work(number: int) -> None:
                for _ in range(3):
                    async with jobs.begin(f"vm-{number}", Job.MODIFY):
                        pass

            await work(0)  # opens the session
            commits = commit_scripts(admin)
            await asyncio.gather(*(work(number) for number in range(TASKS)))
            after: Any = admin.info()
            return (
                commit_scripts(admin) - commits,
                after["total_reads_processed"] - before["total_reads_processed"],
                after["connected_clients"] - before["connected_clients"],
            )

    commits, reads, connections = asyncio.run(run())
    assert commits == 2 * 3 * TASKS
    assert reads < commits / 4
    assert connections <= 2
    assert left(admin, settings) == []


@pytest.mark.parametrize("how", ["cancelled", "timed out"])
@pytest.mark.second_tier
def test_a_crowd_that_gives_up_leaves_at_once_and_together(
    how: str, admin: redis.Redis, settings: dict[str, Any]
) -> None:
    """What one client takes out of a VM at one moment is one commit, not one for each."""

    async def in_line(jobs: AsyncClient, wait: float) -> list[asyncio.Task[Any]]:
        """All of them; or nobody, if the first has given up before the last was there."""
        begins = (jobs.begin("vm", Job.QUERY, wait=wait) for _ in range(300))
        tasks = [asyncio.create_task(begin) for begin in begins]
        while len((await jobs.status("vm")).waiters) < 300:
            if any(task.done() for task in tasks):
                await asyncio.gather(*tasks, return_exceptions=True)
                return []
            await asyncio.sleep(0.05)
        return tasks

    async def run() -> None:
        async with aio.connect(settings) as jobs, aio.connect(settings) as other:
            holder = await other.begin("vm", Job.MODIFY)
            tasks: list[asyncio.Task[Any]] = []
            for wait in (4.0, 16.0, PATIENCE):
                tasks = tasks or await in_line(jobs, PATIENCE if how == "cancelled" else wait)
            commits = calls(admin, "evalsha")
            for task in tasks if how == "cancelled" else ():
                task.cancel()
            results = await asyncio.gather(*tasks, return_exceptions=True)
            kind = asyncio.CancelledError if how == "cancelled" else JobTimeout
            assert [type(result) for result in results] == [kind] * 300
            assert calls(admin, "evalsha") - commits <= 20
            assert not (await other.status("vm")).waiters
            await holder.end()

    asyncio.run(run())
    assert left(admin, settings) == []


def test_who_has_less_time_than_the_crowd_needs_is_told_who_is_in_the_way(
    admin: redis.Redis, settings: dict[str, Any]
) -> None:
    """And loses nothing. Most never come to ask: that the store was silent would be no answer."""

    async def run() -> None:
        async with aio.connect(settings) as jobs, aio.connect(settings) as other:
            holder, mine = await other.begin("vm", Job.MODIFY), await jobs.begin("mine", Job.MODIFY)
            begins = (jobs.begin("vm", Job.MODIFY, wait=0.1) for _ in range(TASKS))
            results = await asyncio.gather(*begins, return_exceptions=True)
            assert {type(result) for result in results} == {JobTimeout}
            assert {len(error.blockers) for error in results if isinstance(error, JobTimeout)} == {
                1
            }
            mine.check()
            await holder.end()
            await (await jobs.begin("vm", Job.MODIFY, wait=PATIENCE)).end()

    asyncio.run(run())
    assert left(admin, settings) == []


@pytest.mark.parametrize("after", [False, True], ids=["before", "after"])
@pytest.mark.parametrize("blocked", [False, True], ids=["free", "waiting"])
def test_cancelled_at_the_kth_step(
    blocked: bool, after: bool, admin: redis.Redis, settings: dict[str, Any]
) -> None:
    """For all k, on the real server: no ticket, session or connection is left."""

    async def work(jobs: AsyncClient) -> None:
        async with jobs.begin("vm", Job.MODIFY):
            await asyncio.sleep(0)

    async def run() -> None:
        loaded = load(settings)
        async with aio.connect(settings) as other:

            async def in_the_way() -> Callable[[], Awaitable[None]]:
                return (await other.begin("vm", Job.MODIFY)).end

            steps = await cancel_at_each_step(
                work,
                other,
                lambda: open_backend_async(loaded),
                after=after,
                in_the_way=in_the_way if blocked else None,
            )
            assert steps >= 2
            assert sum(b":session:" in key for key in left(admin, settings)) == 1
        assert not asyncio.all_tasks() - {asyncio.current_task()}

    asyncio.run(run())
    assert left(admin, settings) == []
