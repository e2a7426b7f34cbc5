"""Test the asyncio client on Redis with up to a thousand tasks, on one VM and on one VM each."""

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
WAIT_TIMEOUT = 100.0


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
        "disposable": True,
    }


def remaining_keys(admin: redis.Redis, settings: dict[str, Any]) -> list[bytes]:
    """Return the namespace's keys, except for the permanent ones."""
    keys = admin.scan_iter(f"distjob:{{{settings['namespace']}}}:*", count=1000)
    return [
        key for key in keys if not key.endswith((b":epoch", b":format", b":identity", b":version"))
    ]


def command_count(admin: redis.Redis, command: str) -> int:
    stats: Any = admin.info("commandstats")
    return int(stats.get(f"cmdstat_{command}", {"calls": 0})["calls"])


def commit_scripts(admin: redis.Redis) -> int:
    """Return the number of scripts run so far, without the one that each renewal runs."""
    stats: Any = admin.info("commandstats")
    return stats["cmdstat_evalsha"]["calls"] - stats.get("cmdstat_pexpire", {"calls": 0})["calls"]


@pytest.mark.parametrize("clients", [1, 4])
@pytest.mark.third_tier
def test_a_thousand_tasks_on_one_vm_are_served_in_order(
    clients: int, admin: redis.Redis, settings: dict[str, Any]
) -> None:
    """Each task gets the job once, an end wakes at most two sessions, and no key remains."""
    queue_order: list[int] = []
    grant_order: list[int] = []
    inside = 0

    async def hold_once(jobs: AsyncClient, number: int) -> None:
        nonlocal inside
        async with jobs.begin("vm", Job.MODIFY, api=str(number), wait=WAIT_TIMEOUT):
            assert inside == 0
            inside += 1
            grant_order.append(number)
            inside -= 1

    async def run() -> None:
        async with AsyncExitStack() as stack:
            connected = [
                await stack.enter_async_context(aio.connect(settings)) for _ in range(clients)
            ]
            holder = await connected[0].begin("vm", Job.MODIFY)
            tasks = [
                asyncio.create_task(hold_once(connected[n % clients], n)) for n in range(TASKS)
            ]
            async with asyncio.timeout(WAIT_TIMEOUT):
                while len((status := await connected[0].status("vm")).waiters) < TASKS:
                    await asyncio.sleep(0.05)
                queue_order.extend(int(waiter.api) for waiter in status.waiters)
                wakeups_before = command_count(admin, "publish")
                await holder.end()
                await asyncio.gather(*tasks)
            assert command_count(admin, "publish") - wakeups_before <= 2 * (TASKS + 1)
            assert await connected[0].list() == []

    asyncio.run(run())
    assert grant_order == queue_order
    assert sorted(grant_order) == list(range(TASKS))
    if clients == 1:
        assert grant_order == list(range(TASKS)), "one client's calls are served in their order"
    assert remaining_keys(admin, settings) == []


@pytest.mark.third_tier
def test_a_thousand_vms_share_round_trips(admin: redis.Redis, settings: dict[str, Any]) -> None:
    """Commits, wake-ups and renewals have one connection each. Commits are sent in batches."""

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
    # One commit for each begin and each end. `reads` counts the server's socket reads.
    assert commits == 2 * 3 * TASKS
    assert reads < commits / 4
    assert connections <= 3
    assert remaining_keys(admin, settings) == []


@pytest.mark.parametrize("outcome", ["cancelled", "timed out"])
@pytest.mark.third_tier
def test_waiters_that_give_up_together_leave_the_queue_in_few_commits(
    outcome: str, admin: redis.Redis, settings: dict[str, Any]
) -> None:
    """A client removes its simultaneously abandoned requests for a VM in a single commit."""

    async def queue_waiters(jobs: AsyncClient, wait: float) -> list[asyncio.Task[Any]]:
        """Return 300 queued tasks, or an empty list if one timed out before all were queued."""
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
            # Queueing takes longer on a busy machine, so retry with longer timeouts.
            for wait in (4.0, 16.0, WAIT_TIMEOUT):
                tasks = tasks or await queue_waiters(
                    jobs, WAIT_TIMEOUT if outcome == "cancelled" else wait
                )
            commits = command_count(admin, "evalsha")
            for task in tasks if outcome == "cancelled" else ():
                task.cancel()
            results = await asyncio.gather(*tasks, return_exceptions=True)
            error_type = asyncio.CancelledError if outcome == "cancelled" else JobTimeout
            assert [type(result) for result in results] == [error_type] * 300
            assert command_count(admin, "evalsha") - commits <= 20
            assert not (await other.status("vm")).waiters
            await holder.end()

    asyncio.run(run())
    assert remaining_keys(admin, settings) == []


def test_short_wait_under_contention_raises_job_timeout_with_the_blocker(
    admin: redis.Redis, settings: dict[str, Any]
) -> None:
    """Most tasks time out before they send a request, but the store is not unavailable.

    The client must also keep the lease that it already holds.
    """

    async def run() -> None:
        async with aio.connect(settings) as jobs, aio.connect(settings) as other:
            holder, own_lease = (
                await other.begin("vm", Job.MODIFY),
                await jobs.begin("mine", Job.MODIFY),
            )
            begins = (jobs.begin("vm", Job.MODIFY, wait=0.1) for _ in range(TASKS))
            results = await asyncio.gather(*begins, return_exceptions=True)
            assert {type(result) for result in results} == {JobTimeout}
            assert {len(error.blockers) for error in results if isinstance(error, JobTimeout)} == {
                1
            }
            own_lease.check()
            await holder.end()
            await (await jobs.begin("vm", Job.MODIFY, wait=WAIT_TIMEOUT)).end()

    asyncio.run(run())
    assert remaining_keys(admin, settings) == []


@pytest.mark.parametrize("after", [False, True], ids=["before", "after"])
@pytest.mark.parametrize("blocked", [False, True], ids=["free", "waiting"])
def test_cancellation_at_any_step_leaves_nothing_behind(
    blocked: bool, after: bool, admin: redis.Redis, settings: dict[str, Any]
) -> None:
    """No record or session remains. ``after`` cancels after each awaited call, not before it."""

    async def work(jobs: AsyncClient, _locked: list[str]) -> None:
        async with jobs.begin("vm", Job.MODIFY):
            await asyncio.sleep(0)

    async def run() -> None:
        loaded = load(settings)
        async with aio.connect(settings) as other:

            async def block_vm() -> Callable[[], Awaitable[None]]:
                return (await other.begin("vm", Job.MODIFY)).end

            steps = await cancel_at_each_step(
                work,
                other,
                lambda: open_backend_async(loaded),
                after=after,
                blocker=block_vm if blocked else None,
            )
            assert steps >= 2
            # Only the session of `other` is left.
            assert sum(b":session:" in key for key in remaining_keys(admin, settings)) == 1
        assert not asyncio.all_tasks() - {asyncio.current_task()}

    asyncio.run(run())
    assert remaining_keys(admin, settings) == []
