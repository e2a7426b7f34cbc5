"""A host's guests are read in batches, with the same results as single reads."""

from __future__ import annotations

import asyncio
from collections import Counter
from functools import partial

import pytest

import distjob
from distjob import aio
from distjob._clients.internal import run_with_vms_of_shard
from distjob.placement import listings
from distjob.placement.host import Host
from distjob.protocol import rewrite
from support.fixtures.stores import settings_of
from support.placement import corrupt
from support.servers import require_libvirt
from support.store_requests import intercepted

pytestmark = pytest.mark.second_tier

VMS = [f"vm-{number:02}" for number in range(20)]


@pytest.fixture(params=["redis", "etcd", "zookeeper"])
def settings(request, tmp_path, fresh_namespace, monkeypatch):
    monkeypatch.setattr(rewrite, "BATCH_SIZE", 8)
    return settings_of(request.param, request, tmp_path, fresh_namespace)


def start_guests(client):
    host = Host(client, "a")
    for vm in VMS:
        host.start(vm, f"name of {vm}")
    return host


def test_sync_sends_no_request_for_each_guest_and_no_scan(settings, monkeypatch):
    require_libvirt()
    from distjob.libvirt._long.orphan_index import statuses_for

    def record(send, name, *_):
        requests.append(name)
        return send()

    monkeypatch.setattr(listings, "INTERVAL", 600)
    busy = [VMS[3], "vanished", *(f"other-{number}" for number in range(listings.SHORT))]
    find, requests = (
        partial(statuses_for, "a", lambda status: {"a"} if status.vm == "vanished" else {"b"}),
        [],
    )
    with distjob.connect(settings) as client, client.begin_many(dict.fromkeys(busy, "modify")):
        host = start_guests(client)
        run_with_vms_of_shard(client, VMS, find)
        with intercepted(client, record):
            placements = host.placements(also=["unclaimed", "new"])
            host.repair_index(placements.values())
            [statuses] = run_with_vms_of_shard(client, VMS, find)
        assert placements == {vm: client.placement(vm) for vm in (*VMS, "unclaimed", "new")}
    assert [status.vm for status in statuses] == ["vanished", VMS[3]]
    # The stage is read before and after each of the two reads of many placements.
    assert Counter(requests) == {"list_range": 1, "read": 2, "read_range": 2, "read_stage": 4}


def test_unreadable_placement_hides_no_other_in_either_api(settings):
    async def read():
        async with aio.connect(settings) as jobs:
            return await jobs.placements(host="a")

    with distjob.connect(settings) as client:
        start_guests(client)
        corrupt(client, VMS[1])
        found = client.placements(host="a")
        assert asyncio.run(read()) == found
    assert {one.vm: bool(one.unreadable) for one in found} == {vm: vm == VMS[1] for vm in VMS}


def test_foreign_value_on_redis_hides_no_other_record(redis_server, fresh_namespace):
    require_libvirt()
    from distjob.libvirt._long.orphan_index import _read_own

    settings = {
        "namespace": fresh_namespace,
        "redis": {"url": redis_server.url},
        "disposable": True,
    }
    with distjob.connect(settings) as client, client.begin("b", "modify"):
        redis_server.ask("LPUSH", f"distjob:{{{fresh_namespace}}}:vm:a", "foreign")
        [found] = run_with_vms_of_shard(client, "ab", lambda state, vms: _read_own(state, "", vms))
    assert [status.vm for status in found] == ["b"]


def test_etcd_that_refuses_a_batch_is_read_value_by_value(
    etcd_server, fresh_namespace, monkeypatch
):
    monkeypatch.setattr(rewrite, "BATCH_SIZE", 200)
    with distjob.connect(
        {
            "namespace": fresh_namespace,
            "etcd": {"endpoints": etcd_server.endpoints},
            "disposable": True,
        }
    ) as client:
        found = start_guests(client).placements(also=[f"new-{number}" for number in range(200)])
    assert len(found) == 200 + len(VMS)
