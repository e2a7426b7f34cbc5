"""The autostart of a real daemon waits for a job that may change the guest's disks."""

from __future__ import annotations

import uuid

import pytest

import distjob
from distjob.hypervisor import pending
from distjob.testing import crash
from support.lock_driver import started_fleet
from support.sessions import LONG_TTL
from support.wait import until

pytestmark = [pytest.mark.xdist_group("libvirt"), pytest.mark.timeout(600)]


@pytest.fixture
def store(redis_server):
    return {
        "backend": "redis",
        "redis": {"url": f"redis://{redis_server.address}"},
        "namespace": f"autostart-{uuid.uuid4().hex[:8]}",
        "session": {"ttl": LONG_TTL},
        "disposable": True,
    }


@pytest.fixture(params=["hook", pytest.param("lock driver", marks=pytest.mark.third_tier)])
def fleet(request, store):
    with started_fleet(1) as fleet:
        [host] = fleet.hosts
        fleet.use_store(store)
        fleet.configure(store, DISTJOB_HOOK_STATE=str(host.daemon.folder / "hook-state"))
        if request.param == "lock driver":
            fleet.use_driver(host)
        yield fleet


def test_half_written_guest_starts_only_after_its_job_but_a_backup_delays_nothing(fleet, store):
    [host] = fleet.hosts
    with fleet.observed() as observer, distjob.connect(store) as jobs:
        vms = {kind: fleet.define(kind, observer) for kind in ("maintenance", "backup")}
        for kind, vm in vms.items():
            host.conn.lookupByUUIDString(vm).setAutostart(1)
            with distjob.connect(store) as owner:
                lease = owner.begin_async(vm, kind)
                lease.set_phase("copy")
                crash(owner)
        for file in host.daemon.folder.rglob("autostarted"):  # a boot loses it
            file.unlink()
        host.restart()
        half_written, backed_up = map(host.conn.lookupByUUIDString, vms.values())
        start = pending.Start(host.daemon.folder / "hook-state", vms["maintenance"])
        until(lambda: backed_up.isActive() and start.read(), 120)

        result = host.sync()
        assert (result.returncode, "the job 'async maintenance'" in result.stderr) == (3, True)
        assert (half_written.isActive(), backed_up.isActive()) == (0, 1)
        jobs.discard(vms["maintenance"])
        result = host.sync()
        assert (result.returncode, half_written.isActive()) == (0, 1), result.stderr
