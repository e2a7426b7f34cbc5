"""``sync`` finds the markers of a real daemon, and acts on them."""

from __future__ import annotations

import uuid

import pytest

import distjob
from support.libvirt_campaign.migration import Interruption, migrate
from support.lock_driver import started_fleet
from support.servers import require_libvirt
from support.wait import until

pytestmark = [pytest.mark.xdist_group("libvirt"), pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def store(redis_server):
    redis = {"url": f"redis://{redis_server.address}"}
    return {
        "backend": "redis",
        "redis": redis,
        "namespace": f"sync-{uuid.uuid4().hex[:8]}",
        "disposable": True,
    }


@pytest.fixture(scope="module")
def fleet(store):
    with started_fleet(2) as fleet:
        fleet.use_store(store)
        fleet.use_driver(*fleet.hosts)
        yield fleet


@pytest.fixture
def guest(fleet):
    """Provide a guest that runs on the first host."""
    with fleet.observed() as observer:
        domain = fleet.hosts[0].conn.lookupByUUIDString(fleet.define("web-1", observer))
        domain.create()
        yield domain
    assert observer.second_copies() == []


def test_source_is_stranded_until_the_targets_agent_reports(fleet, guest):
    libvirt, (a, b), vm = require_libvirt(), fleet.hosts, guest.UUIDString()
    with pytest.raises(libvirt.libvirtError):
        migrate(vm, a, b, Interruption("finish call", action=fleet.agents[b].close))
    until(lambda: not b.conn.lookupByUUIDString(vm).isActive(), 120)
    result = a.sync()
    fleet.agents[b].restart()
    assert (result.returncode, "is stranded on host 'host-a'" in result.stderr) == (3, True)
    until(lambda: "resumed 'web-1'" in a.sync().stdout, 120)
    assert (guest.state()[0], a.sync().returncode) == (libvirt.VIR_DOMAIN_RUNNING, 0)


def test_guest_that_was_restored_paused_stays_paused(fleet, guest):
    libvirt = require_libvirt()
    guest.managedSave(libvirt.VIR_DOMAIN_SAVE_PAUSED)
    guest.create()
    assert (fleet.hosts[0].sync().returncode, guest.state()[0]) == (0, libvirt.VIR_DOMAIN_PAUSED)


def test_paused_copy_cannot_resume_after_another_host_has_taken_the_guest(fleet, guest, store):
    (a, b), vm = fleet.hosts, guest.UUIDString()
    guest.suspend()
    with distjob.connect(store) as client:
        client.release_claim(vm, a.name, powered_off=True)
    b.conn.lookupByUUIDString(vm).create()
    assert "removed the marker of 'web-1'" in a.sync().stdout
    with pytest.raises(require_libvirt().libvirtError, match="host-b"):
        guest.resume()
