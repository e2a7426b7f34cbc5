"""Orphans on hosts with the hook: real processes, a store with a server, and the real commands."""

from __future__ import annotations

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import pytest

import distjob
from support.fixtures.hosts import guest_xml
from support.fixtures.stores import settings_of
from support.wait import until
from support.wrappers import Controller

pytestmark = [pytest.mark.xdist_group("libvirt"), pytest.mark.timeout(400)]
TIMEOUT = 120
CONTROLLER = """
import sys, libvirt, distjob
from distjob.libvirt import Domains
config, source, target, socket = sys.argv[1:]
dom = Domains(distjob.connect(config)).domain(libvirt.open(source).lookupByName("web-1"))
flags = libvirt.VIR_MIGRATE_LIVE | libvirt.VIR_MIGRATE_PEER2PEER
dom.migrateToURI3(target, {"migrate_uri": socket, "bandwidth": 1}, flags)
"""


@pytest.fixture
def config(hooked_hosts, request, tmp_path, fresh_namespace):
    store = settings_of("redis", request, tmp_path, fresh_namespace) | {"session": {"ttl": 10}}
    for host in hooked_hosts:
        host.configure(store)
    (file := tmp_path / "distjob.json").write_text(json.dumps(store))
    yield file
    for host in hooked_hosts:
        host.remove_guests()


@pytest.fixture
def guest(hooked_hosts, config):
    a, _ = hooked_hosts
    guest = a.conn.defineXML(guest_xml("web-1", ballast=a.ballast(120)))
    guest.create()
    return guest


@contextmanager
def migrating(guest, *command):
    """Run ``command``, and yield its process when the guest's memory is being copied."""
    with subprocess.Popen([sys.executable, *command], stdin=subprocess.DEVNULL) as process:
        try:
            until(lambda: guest.jobStats().get("data_processed"), TIMEOUT)
            yield process
        finally:
            process.kill()


def test_sync_on_the_target_ends_the_orphan_of_a_killed_controller(hooked_hosts, config, guest):
    (a, b), vm = hooked_hosts, guest.UUIDString()
    with (
        distjob.connect(config) as jobs,
        closing(Controller("asyncio", config)) as waiter,
        ThreadPoolExecutor() as pool,
    ):
        with migrating(guest, "-c", CONTROLLER, config, a.uri, b.uri, b.migration_uri()):
            until(lambda: jobs.status(vm).long.labels["target"] == "host-b", TIMEOUT)
        until(jobs.orphans, TIMEOUT)
        assert jobs.status(vm).long.labels["source"] == "host-a"
        waiting = pool.submit(lambda: waiter.do(waiter.domains.domain(guest).setMemory(40_000)))
        assert f"kept async migration out of 'web-1' ({vm})" in b.sync().stdout
        guest.migrateSetMaxSpeed(10_000)
        until(lambda: not guest.isActive(), TIMEOUT)
        assert f"ended async migration out of 'web-1' ({vm})" in b.sync().stdout
        with pytest.raises(distjob.WrongHost, match="migrated to host host-b") as caught:
            waiting.result(TIMEOUT)
        assert caught.value.hosts == ("host-b",)


def test_sync_forwards_the_abort_of_run_to_a_peer_to_peer_migration(hooked_hosts, config, guest):
    (a, b), vm = hooked_hosts, guest.UUIDString()
    run = ("-m", "distjob", "run", vm, "--async", "migration-out", "--config", config, "--")
    virsh = ("virsh", "-c", a.uri, "migrate", "--live", "--p2p", "--bandwidth", "1", "web-1")
    with distjob.connect(config) as jobs:
        with migrating(guest, *run, *virsh, b.uri, b.migration_uri()) as process:
            jobs.begin(vm, "migration operation", wait=0).end()
            jobs.abort(vm)
            assert process.wait(TIMEOUT) == 70
        assert guest.jobInfo()[0]  # libvirt continues without virsh
        assert jobs.status(vm).long.left == "detached"
        assert a.sync().returncode == 0
        until(lambda: not guest.jobInfo()[0], TIMEOUT)
        assert a.sync().returncode == 0
        assert jobs.status(vm).idle
