"""A placement is stored on the shard of its VM's jobs, and both clients list all shards.

A placement lists the hosts that claim a VM, because they run it. ``Host.start`` adds a claim.
"""

from __future__ import annotations

import asyncio

from distjob.placement.host import Host
from distjob.placement.rules import PLACEMENT
from distjob.rules.shards import shard_of
from support.shards import VMS, Shards, async_sharded_client, sharded_client


def claimed_shards() -> Shards:
    shards = Shards(3)
    with sharded_client(shards.opens) as client:
        for vm in VMS:
            Host(client, "a").start(vm, vm)
    return shards


def test_placements_are_spread_over_the_shards_like_jobs() -> None:
    shards = claimed_shards()
    for number, server in enumerate(shards.servers):
        stored = {vm for vm, _ in server.list_range(PLACEMENT.range, "", len(VMS)).entries}
        assert stored == {vm for vm in VMS if shard_of(vm, 3) == number}
    with sharded_client(shards.opens) as client:
        assert [one.vm for one in client.placements()] == sorted(VMS)
        assert [one.vm for one in client.release_claims("a", powered_off=True)] == sorted(VMS)
        assert client.placements() == []


def test_asyncio_client_lists_and_releases_on_all_shards() -> None:
    async def scenario(shards: Shards) -> None:
        async with async_sharded_client(shards.opens_async) as client:
            assert [one.vm for one in await client.placements()] == sorted(VMS)
            assert len(await client.release_claims("a", powered_off=True)) == len(VMS)
            assert await client.placements() == []

    asyncio.run(scenario(claimed_shards()))
