"""A permit without an owner needs one only if its job does."""

from __future__ import annotations

import asyncio
from collections import Counter
from threading import current_thread
from unittest.mock import patch

import pytest

from distjob import JobTimeout, connect
from support.accepted import store_job
from support.shards import Shards, async_sharded_client, sharded_client
from support.workers import do

LIMITS = {"one": 99, "two": 99}


def store_jobs(client):
    """Store jobs of each kind without an owner. Return ``needs_owner`` and ``on_hold`` by VM."""
    expected = {}
    for number in range(4):  # enough VMs for several shards
        client.reserve(f"reserved-{number}", "backup", operation="backup-17", limits=LIMITS)
        store_job(client, f"accepted-{number}", limits=LIMITS)
        client.begin_async(f"hold-{number}", "maintenance", limits=LIMITS).detach()
        expected |= {f"reserved-{number}": (False, False), f"accepted-{number}": (False, False)}
        expected[f"hold-{number}"] = False, True
    store_job(client, "given-up", limits=LIMITS, given_up=True)
    client.begin_async("detached", "backup", limits=LIMITS).detach()
    expected |= {"given-up": (True, False), "detached": (True, False)}
    assert {vm.vm: (vm.long.needs_owner, vm.long.on_hold) for vm in client.list()} == expected
    return expected


async def holders_in_timeout(call):
    with pytest.raises(JobTimeout) as caught:
        await do(call())
    return caught.value.holders


async def holders_of_resource(jobs):
    return (await do(jobs.resource("two"))).holders


async def holders_in_listing(jobs):
    return (await do(jobs.resources()))[-1].holders


async def holders_in_timeout_of_add_limits(jobs):
    lease = await do(jobs.begin_async("vm", "backup"))
    holders = await holders_in_timeout(lambda: lease.add_limits({"two": 1}, wait=0))
    await do(lease.end())
    return holders


async def evicted_holders(jobs):
    tickets = [permit.ticket for permit in await holders_of_resource(jobs)]
    return await do(jobs.evict_resource("two", tickets))


def finish(coroutine):
    """Run a coroutine that only calls a blocking client, which refuses to run in an event loop."""
    with pytest.raises(StopIteration) as stop:
        coroutine.send(None)
    return stop.value.value


SOURCES = {
    "resource": holders_of_resource,
    "resources": holders_in_listing,
    "acquire": lambda jobs: holders_in_timeout(lambda: jobs.acquire("two", wait=0)),
    "begin": lambda jobs: holders_in_timeout(
        lambda: jobs.begin("vm", "modify", limits={"two": 1}, wait=0)
    ),
    "add_limits": holders_in_timeout_of_add_limits,
    "evict_resource": evicted_holders,
}


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("api", ["blocking", "asyncio"])
@pytest.mark.parametrize("count", [1, 3])
def test_permit_needs_an_owner_only_if_its_job_does(count, api, source):
    async def read_async():
        async with async_sharded_client(shards.opens_async) as jobs:
            return await SOURCES[source](jobs)

    shards = Shards(count)
    with sharded_client(shards.opens) as client:
        expected = store_jobs(client)
        permits = asyncio.run(read_async()) if api == "asyncio" else finish(SOURCES[source](client))
    assert {each.vms[0]: (each.needs_owner, each.on_hold) for each in permits} == expected


@pytest.mark.parametrize(("second", "needs_owner"), [("maintenance", False), ("backup", True)])
def test_permit_of_several_jobs_is_on_hold_only_if_all_are(second, needs_owner):
    with sharded_client(Shards(1).opens) as client:
        kinds = {"vm-1": "maintenance", "vm-2": second}
        for lease in client.begin_many(kinds, limits={"pool": 1}).values():
            lease.detach()
        [permit] = client.resource("pool").holders
    assert (permit.needs_owner, permit.on_hold) == (needs_owner, not needs_owner)


def test_only_permits_without_an_owner_cost_a_read_and_share_it(tmp_path):
    def reads():
        """Count this thread's reads. The housekeeping thread may read the resource meanwhile."""
        cls, calls = type(client._store), Counter()

        def counted(name):
            method = getattr(cls, name)

            def call(*args):
                calls[name, current_thread()] += 1
                return method(*args)

            return patch.object(cls, name, call)

        with counted("read"), counted("_read_many"):
            client.resource("pool")
        return calls["read", current_thread()], calls["_read_many", current_thread()]

    with (
        connect(f"sqlite://{tmp_path}/jobs.db") as client,
        client.begin_async("owned", "backup", limits={"pool": 9}),
    ):
        assert reads() == (1, 0)
        for number in range(5):
            client.reserve(f"vm-{number}", "backup", operation="backup-17", limits={"pool": 9})
        assert reads() == (1, 1)
