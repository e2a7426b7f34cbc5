"""Migrations and backups of a real QEMU guest, with two libvirt daemons acting as two hosts."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import distjob
from distjob.aio import AsyncClient
from distjob.testing.memory import AsyncMemoryStore, MemoryServer, MemoryStore
from support.fixtures.hosts import guest_xml
from support.libvirt_lab import DISK
from support.servers import Libvirtd, require_libvirt
from support.wait import until

pytestmark = [pytest.mark.xdist_group("libvirt"), pytest.mark.timeout(180)]
Pair = tuple[Libvirtd, Libvirtd]
PUSH_BACKUP = """<domainbackup mode='push'><disks><disk name='vda' type='file'>
<driver type='raw'/><target file='{file}'/></disk></disks></domainbackup>"""
PULL_BACKUP = """<domainbackup mode='pull'><server transport='unix' socket='{folder}/nbd'/>
<disks><disk name='vda' type='file'><scratch file='{folder}/scratch'/></disk></disks>
</domainbackup>"""
SLOW, FAST = 1, 10_000
"""Migration speeds in MiB/s. At SLOW, a migration takes two minutes."""
MiB = 1 << 20


class Hosts(NamedTuple):
    """Connections to two hosts, the guest on the source host, and the controllers' store."""

    source: Any
    target: Any
    guest: Any
    guest_to_migrate: Any
    """A migration in another thread or task uses this handle, which has its own connection.

    On a shared connection, libvirt 9.0 can delay the test's calls until the memory is copied.
    """
    folder: Path
    server: MemoryServer

    @property
    def migration(self) -> tuple[Any, dict[str, str], int]:
        """The arguments of ``migrate3``."""
        flags = require_libvirt().VIR_MIGRATE_LIVE | require_libvirt().VIR_MIGRATE_UNSAFE
        return self.target, {"migrate_uri": "tcp:127.0.0.1"}, flags

    def controller(self) -> distjob.Client:
        return distjob.Client(MemoryStore(self.server), wait=60)

    @property
    def bytes_copied(self) -> int:
        """How much the current migration has copied; 0 if there is none."""
        return self.guest.jobStats().get("data_processed", 0)

    @property
    def libvirt_job_active(self) -> bool:
        """Whether libvirt is running a job on the guest."""
        # A starting backup raises "backup job data missing".
        with suppress(require_libvirt().libvirtError):
            return bool(self.guest.jobInfo()[0] != require_libvirt().VIR_DOMAIN_JOB_NONE)
        return False

    @property
    def idle_on_source(self) -> bool:
        """Whether the guest runs only on the source host, and no distjob job is held."""
        with self.controller() as jobs:
            idle = not jobs.list()
        return idle and bool(self.guest.isActive()) and self.target.numOfDomains() == 0


@pytest.fixture
def hosts(libvirt_pair: Pair) -> Iterator[Hosts]:
    libvirt = require_libvirt()
    source, target = (libvirt.open(daemon.uri("qemu")) for daemon in libvirt_pair)
    folder = libvirt_pair[0].folder / "data"
    disk, ballast = folder / "disk", folder / "ballast"
    disk.write_bytes(b"\1" * MiB)
    disk.chmod(0o666)
    if not ballast.exists():
        ballast.write_bytes(b"\1" * 120 * MiB)
    guest = source.createXML(guest_xml("guest", devices=DISK.format(file=disk), ballast=ballast))
    with closing(libvirt.open(libvirt_pair[0].uri("qemu"))) as second:
        yield Hosts(source, target, guest, second.lookupByName("guest"), folder, MemoryServer())
    for conn in (source, target):
        for domain in conn.listAllDomains():
            domain.destroy()
        conn.close()


def test_migration_reports_progress_and_another_client_can_abort_it(hosts: Hosts) -> None:
    libvirt = require_libvirt()
    hosts.guest.migrateSetMaxSpeed(SLOW)
    with hosts.controller() as jobs, hosts.controller() as other, ThreadPoolExecutor() as pool:
        dom = import_module("distjob.libvirt").Domains(jobs).domain(hosts.guest_to_migrate)
        migration = pool.submit(dom.migrate3, *hosts.migration)
        until(lambda: (holders := other.status(dom.vm).holders) and holders[0].progress, 60)
        (job,) = other.status(dom.vm).holders
        assert (job.job, job.progress.unit) == ("async migration out", "bytes")
        other.abort(dom.vm, reason="the target is full")
        with pytest.raises(libvirt.libvirtError, match="canceled by client") as caught:
            migration.result(60)
        assert caught.value.get_error_code() == libvirt.VIR_ERR_OPERATION_ABORTED
    assert hosts.idle_on_source


def test_a_cancelled_task_aborts_its_migration(hosts: Hosts) -> None:
    hosts.guest.migrateSetMaxSpeed(SLOW)

    async def scenario() -> None:
        domains = import_module("distjob.libvirt.aio").AsyncDomains
        async with AsyncClient(AsyncMemoryStore(hosts.server)) as jobs:
            dom, migrating = map(domains(jobs).domain, (hosts.guest, hosts.guest_to_migrate))
            task = asyncio.create_task(migrating.migrate3(*hosts.migration))
            while not (await dom.jobStats()).get("operation"):
                await asyncio.sleep(0.02)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task

    asyncio.run(scenario())
    assert hosts.idle_on_source


@pytest.mark.second_tier
def test_an_owner_that_has_lost_its_lease_leaves_the_migration_alone(hosts: Hosts) -> None:
    hosts.guest.migrateSetMaxSpeed(SLOW)
    with hosts.controller() as jobs, hosts.controller() as other, ThreadPoolExecutor() as pool:
        dom = import_module("distjob.libvirt").Domains(jobs).domain(hosts.guest_to_migrate)
        migration = pool.submit(dom.migrate3, *hosts.migration)
        until(lambda: migration.done() or hosts.bytes_copied, 60)
        assert not migration.done(), migration.exception()
        (job,) = other.status(dom.vm).holders
        other.evict(dom.vm, [job.ticket])
        # An aborted migration takes seconds to return, so check that the copy makes progress.
        before = hosts.bytes_copied
        until(lambda: migration.done() or hosts.bytes_copied > before + 2 * MiB, 60)
        assert not migration.done(), migration.exception()
        import_module("distjob.libvirt").Domains(other).domain(hosts.guest).abortJob()
        with pytest.raises(require_libvirt().libvirtError, match="canceled by client"):
            migration.result(60)
    assert hosts.idle_on_source


@pytest.mark.second_tier
def test_push_backup_holds_the_job_until_libvirt_finishes(hosts: Hosts) -> None:
    file = hosts.folder / "backup"
    with hosts.controller() as jobs:
        dom = import_module("distjob.libvirt").Domains(jobs).domain(hosts.guest)
        assert dom.backupBegin(PUSH_BACKUP.format(file=file), None) == 0
        assert not hosts.libvirt_job_active
    assert file.read_bytes() == b"\1" * MiB
    assert hosts.idle_on_source


def test_pull_backup_holds_the_job_until_it_is_ended_or_aborted(hosts: Hosts) -> None:
    with hosts.controller() as jobs, hosts.controller() as other, ThreadPoolExecutor() as pool:
        dom = import_module("distjob.libvirt").Domains(jobs).domain(hosts.guest)
        with dom.job("backup"):
            assert dom.backupBegin(PULL_BACKUP.format(folder=hosts.folder), None) == 0
            until(lambda: hosts.libvirt_job_active, 60)
            dom.abortJob()  # the normal way to end a pull-mode backup
        assert not hosts.libvirt_job_active
        assert not jobs.list()
        backup = pool.submit(dom.backupBegin, PULL_BACKUP.format(folder=hosts.folder), None)
        until(lambda: hosts.libvirt_job_active, 60)
        other.abort(dom.vm, reason="the network is needed")
        with pytest.raises(require_libvirt().libvirtError, match="asked to stop"):
            backup.result(60)
        assert not hosts.libvirt_job_active
    assert hosts.idle_on_source


@pytest.mark.second_tier
def test_detached_backup_can_be_adopted_while_it_runs(hosts: Hosts) -> None:
    with hosts.controller() as jobs, hosts.controller() as other:
        adopter = import_module("distjob.libvirt").Domains(other).domain(hosts.guest)
        dom = import_module("distjob.libvirt").Domains(jobs).domain(hosts.guest)
        with dom.job("backup") as held:
            dom.backupBegin(PULL_BACKUP.format(folder=hosts.folder), None)
            held.lease.detach()
        with ThreadPoolExecutor() as pool:
            with adopter.adopt("backup"):
                until(lambda: hosts.libvirt_job_active, 60)
                ended = pool.submit(dom.abortJob)  # The backup's mask allows abort jobs.
            assert ended.result(60) == 0
        assert not hosts.libvirt_job_active
    assert hosts.idle_on_source


def test_exception_in_the_block_aborts_its_backup(hosts: Hosts) -> None:
    async def scenario() -> None:
        async with AsyncClient(AsyncMemoryStore(hosts.server)) as jobs:
            dom = import_module("distjob.libvirt.aio").AsyncDomains(jobs).domain(hosts.guest)
            async with dom.job("backup"):
                await dom.backupBegin(PULL_BACKUP.format(folder=hosts.folder), None)
                raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        asyncio.run(scenario())
    assert not hosts.libvirt_job_active
    assert hosts.idle_on_source


def test_migration_job_can_be_adopted_on_the_target_host(hosts: Hosts) -> None:
    hosts.guest.migrateSetMaxSpeed(FAST)
    with hosts.controller() as jobs, hosts.controller() as other:
        adopter = import_module("distjob.libvirt").Domains(other)
        dom = import_module("distjob.libvirt").Domains(jobs).domain(hosts.guest)
        with dom.job("migration out", on_owner_loss="orphan") as held:
            assert dom.migrate3(*hosts.migration).vm == dom.vm
            held.lease.set_phase("arrived")
            held.lease.detach()
        assert jobs.status(dom.vm).holders[0].phase == "arrived"
        new = adopter.domain(hosts.target.lookupByUUIDString(dom.vm))
        with new.adopt("migration out") as held:
            assert held.lease.phase == "arrived"
            assert held.state[0] == require_libvirt().VIR_DOMAIN_RUNNING
            new.suspend()
        assert not jobs.list()
        assert new.destroy() == 0
    assert hosts.source.numOfDomains() == hosts.target.numOfDomains() == 0
