"""Group commit: commits that tasks start together share a multi while a request is in flight.

The members of a group get the same version, which is how the tests recognize a group. The author is
the session that commits.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from typing import TYPE_CHECKING, Any

import pytest

from distjob._util import clock
from distjob._util.deadline import suspended, wait_until
from distjob.backend.wrappers import OpenStore
from distjob.store import ABSENT, Committed, Gone, Reply, Settled, Stale, Versioned
from distjob.testing.contract.faults.base import failed
from distjob.testing.tcp_proxy import Proxy
from distjob_zookeeper.client.requests import MAX_IN_FLIGHT
from distjob_zookeeper.group import MAX_MEMBER_BYTES, MAX_MEMBERS
from support.backends.zookeeper import connection_of
from support.backends.zookeeper_aio import connected, run_scenario, try_until
from support.servers import ZookeeperNode

if TYPE_CHECKING:
    from kazoo.client import KazooClient

LONG = 30.0
"""A timeout, and a TTL, that does not pass during a test."""
VMS = [f"vm-{number}" for number in range(6)]


class Batch:
    """A store behind a fault proxy, which delays all requests from `start` until `replies`."""

    def __init__(self, store: OpenStore, author: str, proxy: Proxy) -> None:
        self.store, self.author, self._proxy = store, author, proxy
        self._tasks: list[asyncio.Task[Any]] = []

    def start(self) -> None:
        """Stall the proxy, and start a request, so that the next commits form a group."""
        self._proxy.stall()
        self._tasks = [asyncio.create_task(self.store.read("other"))]

    def add(
        self,
        vm: str,
        expected: int = ABSENT,
        value: bytes | None = b"x",
        wake: Collection[str] = (),
    ) -> asyncio.Task[Reply]:
        commit = self.store.commit(vm, expected, value, self.author, wake)
        self._tasks.append(asyncio.create_task(commit))
        return self._tasks[-1]

    async def replies(self) -> list[Any]:
        """Let the requests pass, and return the reply or the error of each commit."""
        await asyncio.sleep(0)  # the tasks start
        self._proxy.flow()
        return (await asyncio.gather(*self._tasks, return_exceptions=True))[1:]


@contextlib.asynccontextmanager
async def batch_through(proxy: Proxy, namespace: str) -> AsyncIterator[Batch]:
    async with connected(proxy.address, namespace, LONG, timeout=LONG) as store:
        batch = Batch(store, await store.open_session(LONG, "me"), proxy)
        batch.start()
        yield batch


def versions(replies: Sequence[object]) -> list[int]:
    """Assert that all commits succeeded, and return their versions."""
    assert all(isinstance(reply, Committed) for reply in replies), replies
    return [reply.version for reply in replies if isinstance(reply, Committed)]


def sizes(replies: Sequence[object]) -> list[int]:
    """Return the size of each group."""
    granted = versions(replies)
    return [granted.count(version) for version in dict.fromkeys(granted)]


def test_records_are_created_changed_and_deleted_in_groups(
    proxy: Proxy, fresh_namespace: str
) -> None:
    async def steps() -> None:
        async with batch_through(proxy, fresh_namespace) as batch:
            current = {f"vm-{number}": ABSENT for number in range(MAX_MEMBERS + 2)}
            for write in (b"one", b"two", None):
                for vm, version in current.items():
                    batch.add(vm, version, write and write + vm.encode())
                replies = await batch.replies()
                assert sizes(replies) == [MAX_MEMBERS, 2]
                current = dict(zip(current, versions(replies), strict=True))
                stored = {vm: entry async for vm, entry in batch.store.scan()}
                assert stored == {
                    vm: Versioned(version, write + vm.encode())
                    for vm, version in current.items()
                    if write
                }
                batch.start()
            await batch.replies()

    run_scenario(steps())


def test_commits_form_a_group_while_requests_wait_for_the_limit(
    proxy: Proxy, fresh_namespace: str
) -> None:
    """Under load, the requests in flight often finish before the next waiting one has started."""

    async def steps() -> None:
        async with batch_through(proxy, fresh_namespace) as batch:
            await batch.replies()
            limiter = connection_of(batch.store).connection.limiter
            assert await limiter.acquire("test", MAX_IN_FLIGHT, LONG)
            read = asyncio.create_task(batch.store.read("other"))
            await asyncio.sleep(0)
            tasks = [batch.add(vm) for vm in VMS]
            limiter.release("test")
            assert sizes(await asyncio.gather(*tasks)) == [len(VMS)]
            await read

    run_scenario(steps())


@pytest.mark.skipif(sys.version_info < (3, 12), reason="eager tasks need Python 3.12")
def test_commits_form_a_group_if_tasks_start_eagerly(proxy: Proxy, fresh_namespace: str) -> None:
    """An eager task runs inside `create_task`, before the first member has joined the group."""

    async def steps() -> None:
        if sys.version_info >= (3, 12):  # for mypy
            asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
        async with batch_through(proxy, fresh_namespace) as batch:
            for vm in VMS:
                batch.add(vm)
            assert sizes(await batch.replies()) == [len(VMS)]
            assert sorted([vm async for vm, _ in batch.store.scan()]) == VMS

    run_scenario(steps())


def test_stale_member_gets_its_own_reply_and_makes_the_next_groups_smaller(
    proxy: Proxy, fresh_namespace: str
) -> None:
    async def steps() -> None:
        async with batch_through(proxy, fresh_namespace) as batch:
            batch.add(VMS[2], value=b"old")
            [old] = versions(await batch.replies())
            batch.start()
            for vm in VMS:
                batch.add(vm)
            replies = await batch.replies()
            assert replies.pop(2) == Stale(old, b"old")
            assert sizes(replies) == [1] * 5
            for name, expected in (("smaller", [3, 3]), ("larger", [6])):
                batch.start()
                for vm in VMS:
                    batch.add(name + vm)
                assert sizes(await batch.replies()) == expected

    run_scenario(steps())


def test_large_waking_and_repeated_commits_are_not_in_the_group(
    proxy: Proxy, fresh_namespace: str
) -> None:
    async def steps() -> None:
        async with batch_through(proxy, fresh_namespace) as batch:
            batch.add("first")
            batch.add("second")
            batch.add("large", value=bytes(MAX_MEMBER_BYTES))
            batch.add("wakes", wake=[batch.author])
            batch.add("first", value=b"again")
            *replies, repeated = await batch.replies()
            assert sizes(replies) == [2, 1, 1]
            assert repeated == Stale(replies[0].version, b"x")

    run_scenario(steps())


def test_lost_reply_leaves_the_outcome_of_every_member_unknown(
    proxy: Proxy, fresh_namespace: str, admin: KazooClient
) -> None:
    async def steps() -> None:
        async with batch_through(proxy, fresh_namespace) as batch:
            proxy.swallow_replies(to=VMS[-1].encode())
            tasks = [batch.add(vm) for vm in VMS]
            replies = asyncio.create_task(batch.replies())
            while not admin.get_children(connection_of(batch.store).layout.vms):
                await asyncio.sleep(0.01)
            proxy.cut()
            await replies
            assert all(failed(task.result).unanswered for task in tasks)
            record = await try_until(lambda: batch.store.read(VMS[0]))
            assert {vm: e async for vm, e in batch.store.scan()} == dict.fromkeys(VMS, record)

    run_scenario(steps())


@pytest.mark.parametrize("ended", [False, True], ids=["settled", "ended"])
@pytest.mark.second_tier
def test_commits_that_wait_for_their_group_fail_with_their_author(
    proxy: Proxy, fresh_namespace: str, ended: bool
) -> None:
    async def steps() -> None:
        async with batch_through(proxy, fresh_namespace) as batch:
            await batch.replies()
            store, limiter = batch.store, connection_of(batch.store).connection.limiter
            assert await limiter.acquire("test", MAX_IN_FLIGHT, LONG)
            tasks = [batch.add(vm) for vm in VMS]
            await asyncio.sleep(0)
            await (store.close_session if ended else store.settle)(batch.author)
            limiter.release("test")
            expected = Gone(frozenset({batch.author})) if ended else Settled()
            assert await asyncio.gather(*tasks) == [expected] * len(VMS)
            assert [entry async for entry in store.scan()] == []

    run_scenario(steps())


@pytest.mark.parametrize("sent", [False, True], ids=["waiting", "sent"])
@pytest.mark.parametrize("how", ["cancelled", "timed out"])
def test_first_member_can_give_up_without_affecting_the_others(
    proxy: Proxy, fresh_namespace: str, how: str, sent: bool
) -> None:
    async def steps() -> None:
        async with batch_through(proxy, fresh_namespace) as batch:
            limiter = connection_of(batch.store).connection.limiter
            taken = 0 if sent else MAX_IN_FLIGHT - 2  # the read in flight is two requests
            assert await limiter.acquire("test", taken, LONG)
            with suspended():  # a task inherits the deadline
                wait_until(clock.monotonic() + (1.0 if how == "timed out" else LONG))
                impatient = batch.add("impatient")
            others = [batch.add(vm) for vm in VMS]
            for _ in range(2):  # the commits start, and then the task of their group
                await asyncio.sleep(0)
            if how == "cancelled":
                impatient.cancel()
            await asyncio.wait([impatient])
            if how == "timed out":
                assert failed(impatient.result).unanswered is sent
            assert not any(task.done() for task in others)
            limiter.release("test")
            [version] = set(versions((await batch.replies())[1:]))
            assert (await batch.store.read("impatient")).version == (version if sent else ABSENT)

    run_scenario(steps())


def test_close_fails_the_members_and_leaves_no_task(proxy: Proxy, fresh_namespace: str) -> None:
    async def steps() -> None:
        async with batch_through(proxy, fresh_namespace) as batch:
            await batch.replies()
            assert await connection_of(batch.store).connection.limiter.acquire(
                "test", MAX_IN_FLIGHT, LONG
            )
            tasks = [batch.add(vm) for vm in VMS]
            await asyncio.sleep(0)
        await asyncio.wait(tasks)
        assert not any(failed(task.result).unanswered for task in tasks)
        assert not [task for task in asyncio.all_tasks() if "group" in task.get_name()]

    run_scenario(steps())


def test_member_that_exceeds_a_quota_does_not_fail_the_others(
    spawn_zookeeper: Callable[..., ZookeeperNode], fresh_namespace: str
) -> None:
    node = spawn_zookeeper({}, jvm="-Dzookeeper.enforceQuota=true")

    async def steps(proxy: Proxy) -> None:
        async with batch_through(proxy, fresh_namespace) as batch:
            batch.add("held")
            [version] = versions(await batch.replies())
            # A hard limit of bytes, which one more large record exceeds.
            node.cli("setquota", "-B", "1000", connection_of(batch.store).layout.vms)
            await try_until(lambda: batch.store.keep_alive(batch.author))
            batch.start()
            too_large = batch.add("new", value=bytes(2000))
            batch.add("held", version, None)
            assert isinstance((await batch.replies())[1], Committed)
            error = failed(too_large.result)
            assert ("quota" in str(error), error.unanswered) == (True, False)

    with Proxy((node.host, node.port)) as proxy:
        run_scenario(steps(proxy))
