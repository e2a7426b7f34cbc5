"""Tests of sharded clients: each VM stays on one shard, and shards fail independently.

A shard is a part of a namespace with its own VMs and sessions. ``shards.vm(n)`` is a VM on shard n,
and requests to the shards in ``shards.dead`` fail.
"""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections import Counter
from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from distjob import BackendUnavailable, ClientClosed, Job, LeaseLost, OutcomeUnknown
from distjob.aio.client import connect as connect_async
from distjob.aio.sharded import AsyncShardRouter, AsyncSingleRouter
from distjob.backend import Backend
from distjob.config import backends, load, open_backend, opening, shards_of
from distjob.rules.shards import shard_of
from distjob.store import AsyncStore, Store
from distjob.sync.client import connect as connect_blocking
from distjob.sync.sharded import ShardRouter, SingleRouter
from support.sessions import expire_soon, renew_now
from support.shards import VMS, Shards, async_sharded_client, sharded_client
from support.wait import until


@pytest.fixture
def shards() -> Shards:
    return Shards(3)


# -- shard assignment -----------------------------------------------------------------------------


def test_shard_assignment_matches_the_golden_values() -> None:
    """The values must never change, because controllers of all versions must agree on them."""
    actual = {vm: [shard_of(vm, count) for count in (1, 2, 3, 8)] for vm in GOLDEN}
    assert actual == GOLDEN


# For each VM name, its shard among 1, 2, 3 and 8 shards.
GOLDEN: dict[str, list[int]] = {
    "vm-42": [0, 0, 0, 5],
    "a": [0, 1, 1, 3],
    "ü/\n": [0, 1, 1, 3],
    "x" * 255: [0, 0, 2, 5],
    "vm-1": [0, 1, 1, 1],
}


def test_vms_are_spread_evenly_and_move_only_to_an_added_shard() -> None:
    vms = [f"vm-{number}" for number in range(3000)]
    for count in range(1, 9):
        share = Counter(shard_of(vm, count) for vm in vms)
        assert min(share.values()) > 0.8 * len(vms) / count
        assert len(share) == count
        moved = {
            shard_of(vm, count + 1) for vm in vms if shard_of(vm, count) != shard_of(vm, count + 1)
        }
        assert moved == {count}


# -- blocking -------------------------------------------------------------------------------------


def test_all_clients_use_the_same_shard_for_a_vm(shards: Shards) -> None:
    with (
        sharded_client(shards.opens) as jobs,
        sharded_client(shards.opens) as other,
    ):
        leases = {vm: jobs.begin(vm, Job.MODIFY) for vm in VMS}
        for vm in VMS:
            assert other.try_begin(vm, Job.MODIFY) is None
        for number, server in enumerate(shards.servers):
            assert {vm for vm, _ in server.scan()} == {
                vm for vm in VMS if shard_of(vm, 3) == number
            }
        assert [status.vm for status in jobs.list()] == sorted(VMS)
        for lease in leases.values():
            lease.end()
        assert other.list() == []


@pytest.mark.second_tier
def test_shard_failure_loses_only_the_leases_on_that_shard(shards: Shards) -> None:
    jobs = sharded_client(shards.opens)
    leases = [jobs.begin(shards.vm(number), Job.MODIFY) for number in range(3)]
    notified = threading.Event()
    leases[1].on_lost(notified.set)
    shards.dead.add(1)
    renew_now(jobs)
    expire_soon(jobs._router.route(shards.vm(1)))
    assert notified.wait(20)
    assert [lease.lost for lease in leases] == [False, True, False]
    with pytest.raises(LeaseLost):
        leases[1].check()
    with pytest.raises(BackendUnavailable):
        jobs.begin(shards.vm(1), Job.MODIFY, wait=0.1)
    with pytest.raises(BackendUnavailable):
        jobs.list()
    leases[0].end()
    jobs.begin(shards.vm(0), Job.MODIFY).end()
    leases[2].check()
    shards.dead.clear()
    until(lambda: jobs.begin(shards.vm(1), Job.MODIFY, wait=5.0).end() is None)
    leases[2].end()
    jobs.close()


@pytest.mark.parametrize(
    ("sharded", "single"), [(ShardRouter, SingleRouter), (AsyncShardRouter, AsyncSingleRouter)]
)
def test_both_routers_have_the_same_methods(sharded: type, single: type) -> None:
    def methods(router: type) -> set[str]:
        functions = inspect.getmembers(router, inspect.isfunction)
        return {name for name, _ in functions if not name.startswith("_")}

    assert methods(sharded) == methods(single)


# -- asyncio --------------------------------------------------------------------------------------


def run(steps: Callable[[], Any]) -> None:
    asyncio.run(steps())


def test_shards_open_lazily_and_fail_independently_on_asyncio(shards: Shards) -> None:
    async def steps() -> None:
        jobs = async_sharded_client(shards.opens_async)
        with pytest.raises(ClientClosed, match="not open"):
            await jobs.begin("vm", Job.MODIFY)
        async with jobs, jobs.begin(shards.vm(2), Job.MODIFY) as lease:
            assert shards.opened == [0, 2]
            await asyncio.gather(*[jobs.status(shards.vm(1)) for _ in range(8)])
            assert shards.opened == [0, 2, 1]
            surviving = await jobs.begin_async(shards.vm(0), "backup")
            failing, notified = await jobs.begin(shards.vm(1), Job.MODIFY), asyncio.Event()
            failing.on_lost(notified.set)
            assert [status.vm for status in await jobs.list()] == sorted(
                shards.vm(n) for n in range(3)
            )
            shards.dead.add(1)
            renew_now(jobs)
            expire_soon(await jobs._router.route(shards.vm(1)))
            await asyncio.wait_for(notified.wait(), 20)
            assert [lease.lost, failing.lost, surviving.lost] == [False, True, False]
            with pytest.raises(BackendUnavailable):
                await jobs.begin(shards.vm(1), Job.MODIFY, wait=0.1)
            await surviving.end()
            shards.dead.clear()
        with pytest.raises(ClientClosed):
            await jobs.begin(shards.vm(0), Job.MODIFY)
        assert "closed" in repr(jobs)

    run(steps)


# -- several VMs ----------------------------------------------------------------------------------


def test_begin_many_spans_shards_and_releases_all_jobs_if_one_shard_fails(shards: Shards) -> None:
    """The order of the VMs does not depend on their shards."""
    vms = {shards.vm(number): Job.MODIFY for number in (2, 0, 1)}
    with sharded_client(shards.opens) as jobs:
        with jobs.begin_many(vms) as leases:
            assert [len(server.scan()) for server in shards.servers] == [1, 1, 1]
            assert list(leases) == list(vms)
        assert jobs.list() == []
        last = max(vms)
        shards.dead.add([shards.vm(number) for number in range(3)].index(last))
        with pytest.raises((BackendUnavailable, OutcomeUnknown)) as caught:
            jobs.begin_many(vms, wait=0.1)
        assert "was one of 3" in caught.value.__notes__[0]
        record_counts = [len(server.scan()) for server in shards.servers]
        assert sum(record_counts) == 0
        shards.dead.clear()


def test_begin_many_begins_nothing_if_a_shard_cannot_be_opened(shards: Shards) -> None:
    vms = {shards.vm(number): Job.MODIFY for number in range(3)}
    with sharded_client(shards.opens) as jobs:
        shards.dead.add(2)
        with pytest.raises(BackendUnavailable, match="shard 2"):
            jobs.begin_many(vms, wait=0)
        assert [len(server.scan()) for server in shards.servers] == [0, 0, 0]


def test_begin_many_spans_shards_on_asyncio(shards: Shards) -> None:
    vms = {shards.vm(number): Job.MODIFY for number in range(3)}

    async def steps() -> None:
        async with async_sharded_client(shards.opens_async) as jobs:
            async with jobs.begin_many(vms):
                assert [len(server.scan()) for server in shards.servers] == [1, 1, 1]
            assert await jobs.list() == []

    asyncio.run(steps())


# -- settings -------------------------------------------------------------------------------------


class Section(msgspec.Struct):
    shards: int = 3


async def _unused_source(*_: object) -> Any:
    raise AssertionError("the test must open its own stores, not the backend's source")


def test_settings_determine_the_number_of_shards(
    shards: Shards, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`Backend.shards` gives the count, and each shard is opened by its number."""
    opened_shards: list[int] = []

    def fake_connect(name, section, namespace, ttl, shard, identity) -> Store:
        opened_shards.append(shard)
        return shards.opens[shard]()

    async def fake_connect_async(name, section, namespace, ttl, shard, identity) -> AsyncStore:
        opened_shards.append(shard)
        return await shards.opens_async[shard]()

    unsharded = load({"sqlite": {"path": "jobs.db"}})
    assert shards_of(unsharded) == 1
    settings = msgspec.structs.replace(unsharded, backend="sharded", section=Section())
    backend = Backend(
        settings=Section, source=_unused_source, shards=lambda section: section.shards
    )
    monkeypatch.setattr(backends, "find", lambda _: backend)
    monkeypatch.setattr(opening, "connect", fake_connect)
    monkeypatch.setattr(opening, "connect_async", fake_connect_async)
    assert shards_of(settings) == 3
    open_backend(settings, shard=2).close()
    assert opened_shards == [2]
    with connect_blocking(settings) as jobs:
        assert isinstance(jobs._router, ShardRouter)
        jobs.begin(shards.vm(1), Job.MODIFY).end()
    # Connecting opens shard 0; the begin then opens shard 1.
    assert opened_shards == [2, 0, 1]

    async def steps() -> None:
        async with connect_async(settings) as jobs:
            assert isinstance(jobs._router, AsyncShardRouter)
            await (await jobs.begin(shards.vm(2), Job.MODIFY)).end()

    run(steps)
    assert opened_shards == [2, 0, 1, 0, 2]
