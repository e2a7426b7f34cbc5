"""A host dies during an accepted migration, and an operator finishes the work, on real daemons."""

from __future__ import annotations

import json
from contextlib import closing
from importlib import import_module

import pytest

import distjob
from distjob import worker
from support import driver_lab
from support.cli import process
from support.driver_lab import BALLAST, RUNNING, WAIT
from support.libvirt_campaign.migration import FULL_SPEED
from support.wait import until
from support.workers import Worker

pytestmark = [pytest.mark.xdist_group("given_up"), pytest.mark.timeout(600)]
shared_lab = driver_lab.shared_lab


@pytest.fixture
def lab(shared_lab):
    with shared_lab.new_guest() as lab:
        lab.define(BALLAST)
        lab.on(lab.a).create()
        yield lab


class Migration:
    """An accepted migration from host a to host b, with one attempt."""

    def __init__(self, lab, jobs):
        self.lab, self.jobs = lab, jobs
        self.ticket = worker.accept(jobs, lab.vm, "migration out")
        self.host = lab.a
        """The host on which the handler looks the guest up."""

    async def handle(self, job):
        lab, libvirt = self.lab, self.lab.libvirt
        job.add_limits({"host-b/in": 1})
        params = {"migrate_uri": "tcp:127.0.0.1", "listen_address": "127.0.0.1", "bandwidth": 1}
        flags = libvirt.VIR_MIGRATE_LIVE | libvirt.VIR_MIGRATE_PEER2PEER
        until(lambda: self.replica, WAIT)
        domains = import_module("distjob.libvirt").Domains(self.replica.jobs)
        with closing(libvirt.open(self.host.uri)) as conn:
            dom = domains.domain(conn.lookupByUUIDString(job.vm))
            with dom.job(job):
                dom.migrateToURI3(lab.b.uri, params, flags)

    def worker(self):
        self.replica = None
        settings = self.lab.store | {"history": True}
        self.replica = Worker("blocking", settings, {"migration out": self.handle}, attempts=1)
        return self.replica

    def wait_for_transfer(self):
        until(lambda: self.lab.on(self.lab.a).jobInfo()[4], WAIT)

    def state(self):
        return worker.outcome(self.jobs, self.lab.vm, self.ticket, wait=WAIT).state


@pytest.fixture
def migration(lab):
    with distjob.connect(lab.store | {"history": True}) as jobs:
        yield Migration(lab, jobs)
        until(lambda: not (jobs.list() or jobs.resources()), WAIT)


def release_source(lab):
    until(lambda: lab.client.status(lab.vm).long.left, WAIT)
    (config := lab.fleet.folder / "distjob.yaml").write_text(json.dumps(lab.store))
    options = ("--host", lab.a.name, "--all", "--powered-off", "--config", config)
    result = process("placement", "release", *options, capture_output=True)
    print(result.stdout, result.stderr)
    assert result.returncode == 0
    return result.stderr


def test_migration_whose_guest_died_with_its_source_fails(lab, migration):
    with migration.worker():
        migration.wait_for_transfer()
        with lab.powered_off(lab.a):
            assert migration.state() == "given up"
            until(lambda: lab.placement().hosts == (lab.a.name,), WAIT)
            assert lab.client.resource("host-b/in").holders
            assert "has now failed" in release_source(lab)
            assert migration.state() == "failed"
            with lab.client.begin(lab.vm, "modify", limits={"host-b/in": 1}, wait=0):
                lab.on(lab.b).create()
            assert lab.states(lab.b) == (RUNNING,)


def test_migration_whose_guest_has_arrived_is_named_and_done_after_a_retry(lab, migration):
    with migration.worker():
        migration.wait_for_transfer()
    lab.on(lab.a).migrateSetMaxSpeed(FULL_SPEED)
    until(lambda: lab.placement().hosts == (lab.b.name,), WAIT)
    with lab.powered_off(lab.a), migration.worker():
        assert migration.state() == "given up"
        assert f"distjob retry {lab.vm}" in release_source(lab)
        assert migration.state() == "given up"
        migration.host = lab.b
        lab.cli("retry", "web-1")
        assert (migration.state(), lab.states(lab.b)) == ("done", (RUNNING,))
