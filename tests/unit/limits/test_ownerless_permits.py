"""A permit without an owner needs one only if its job does."""

from __future__ import annotations

import asyncio
from collections import Counter
from threading import current_thread
from unittest.mock import patch

import pytest

from distjob import connect
from support.accepted import store_job
from support.shards import Shards, async_sharded_client, sharded_client


async def read_async(shards, names):
    async with async_sharded_client(shards.opens_async) as client:
        return await client.resources(), [await client.resource(name) for name in names]


@pytest.mark.parametrize("count", [1, 3])
def test_permit_needs_an_owner_only_if_its_job_does(count):
    shards, limits = Shards(count), {"one": 99, "two": 99}
    expected = {}
    with sharded_client(shards.opens) as client:
        for number in range(4):  # enough VMs for several shards
            client.reserve(f"reserved-{number}", "backup", operation="backup-17", limits=limits)
            store_job(client, f"accepted-{number}", limits=limits)
            expected |= {f"reserved-{number}": False, f"accepted-{number}": False}
        store_job(client, "given-up", limits=limits, given_up=True)
        client.begin_async("detached", "backup", limits=limits).detach()
        expected |= {"given-up": True, "detached": True}
        assert {vm.vm: vm.long.needs_owner for vm in client.list()} == expected
        blocking = client.resources(), [client.resource(name) for name in limits]
    for found in (*blocking, *asyncio.run(read_async(shards, limits))):
        shown = [{job.vms[0]: job.needs_owner for job in each.holders} for each in found]
        assert shown == [expected, expected]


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
