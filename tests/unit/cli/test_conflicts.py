"""The operator sees the claim that a dead target has left, and the names of guests."""

from __future__ import annotations

import asyncio
import json
from importlib import import_module
from unittest.mock import Mock

import pytest
from starlette.requests import Request

from distjob._clients.internal import run_on_shard_of, run_with_vms_of_shard
from distjob.config import load
from distjob.placement import listings
from distjob.placement.conflicts import _listed, publish
from distjob.placement.host import Host
from distjob.serve.app import VMHandlers
from distjob.serve.poller import Poller
from support.cli import invoke
from support.servers import require_libvirt

UUID = "11111111-1111-1111-1111-111111111111"
REMEDY = f"distjob placement release {UUID} --host b --powered-off"


@pytest.fixture(autouse=True)
def guest(client, config, monkeypatch):
    monkeypatch.setenv("DISTJOB_CONFIG", str(config))
    Host(client, "a").start(UUID, "web-1")


@pytest.fixture
def sync(client, monkeypatch):
    """Return the sync of host a, whose libvirt runs the guest without a job."""
    require_libvirt()
    placement = import_module("distjob.libvirt._sync.placement")
    monkeypatch.setattr(placement, "RELEASE_DELAYS", (0,))
    domain = Mock(UUIDString=lambda: UUID, jobStats=dict, state=lambda: (1, 1))
    domain.name = lambda: "web-1"
    return lambda: placement.sync(Host(client, "a"), Mock(listAllDomains=lambda _: [domain]))


def served(config, read):
    async def main():
        poller = Poller(load(config), 0.1)
        task = asyncio.create_task(poller.run())
        try:
            await poller.fresh_snapshot()
            return await read(poller)
        finally:
            task.cancel()
            await asyncio.wait([task])

    return asyncio.run(main())


async def page_data(poller):
    return json.loads(b"".join(poller.snapshot.changes_since(0, 0.0)))


@pytest.mark.second_tier
def test_leftover_claim_is_shown_until_its_remedy_is_applied(client, config, sync):
    Host(client, "b").start(UUID, "web-1", incoming=True)
    assert REMEDY not in invoke("ls").stderr  # it may be a migration
    assert [one.vm for one in sync().leftover] == [UUID]
    for command in (["ls"], ["status"], ["status", "web-1"]):
        assert REMEDY in invoke(*command).stderr
    assert json.loads(invoke("ls", "--json").stdout)["conflicts"][0]["leftover"] == ["b"]
    assert "leftover" in invoke("placement", "ls").stdout
    assert REMEDY in served(config, page_data)["conflicts"][0]["message"]
    assert "(web-1): released" in invoke(*REMEDY.split()[1:]).stdout
    assert REMEDY not in invoke("ls").stderr
    assert not sync().leftover
    assert client._store.read_range("conflicts", UUID).value is None


@pytest.mark.second_tier
def test_page_shows_a_stranded_guest(client, config):
    Host(client, "b").start(UUID, "web-1", incoming=True)
    seen = client.placement(UUID)
    Host(client, "a").confirm_if_unchanged(seen, "web-1", migrating=True, stranded=True)
    run_with_vms_of_shard(client, [UUID], publish)
    message = served(config, page_data)["conflicts"][0]["message"]
    assert ("is stranded on host 'a'" in message, REMEDY in message) == (True, True)


def test_job_without_a_name_shows_the_name_in_the_placement(client, config):
    async def history(poller):
        request = Request({"type": "http", "query_string": b"vm=web-1"})
        return json.loads((await VMHandlers(poller).history(request)).body)["vm"]

    assert served(config, history) == UUID
    assert f"VM '{UUID}' (web-1)" in invoke("abort", UUID).stderr
    client.begin_async(UUID, "backup", on_owner_loss="orphan").detach()
    assert invoke("ls", "--columns", "name", "--no-header").stdout == "web-1\n"
    assert served(config, page_data)["vms"][0]["name"] == "web-1"
    assert f"VM '{UUID}' (web-1): discarded" in invoke("discard", "web-1").stdout


def test_migrate_with_a_guest_says_that_it_moves_none():
    result = invoke("migrate", "web-1")
    assert (result.exit_code, "does not move guests" in result.stderr) == (2, True)


def test_long_list_of_conflicts_is_pruned_by_one_sync_in_each_interval(client, monkeypatch):
    def listed_after_sync(vms):
        run_with_vms_of_shard(client, vms, publish)
        return set(run_on_shard_of(client, UUID, lambda _: _listed()))

    monkeypatch.setattr(listings, "INTERVAL", 600)
    vms = {f"vm-{number}" for number in range(listings.SHORT + 1)}
    assert listed_after_sync(vms) == listed_after_sync(vms) == vms
    assert listed_after_sync({"new"}) == vms | {"new"}
    monkeypatch.setattr(listings, "INTERVAL", 0)
    assert listed_after_sync({"new"}) == {"new"}
