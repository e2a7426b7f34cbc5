"""A job lasts as long as libvirt's work: two real daemons, without the hook."""

from __future__ import annotations

import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress

import pytest

import distjob
from distjob.testing.memory import MemoryServer, MemoryStore
from support.fixtures.hosts import guest_xml
from support.servers import require_libvirt
from support.wait import until
from support.wrappers import APIS, Controller

pytestmark = [pytest.mark.xdist_group("libvirt"), pytest.mark.timeout(300)]
TIMEOUT = 120
BACKUP = """<domainbackup mode='pull'><server transport='unix' socket='{name}.nbd'/>
<disks><disk name='vda' type='file'><scratch file='{name}.scratch'/></disk></disks>
</domainbackup>"""
DISK = """<disk type='file' device='disk'><driver name='qemu' type='raw'/><source file='{file}'/>
<target dev='vda' bus='virtio'/></disk>"""


class Lab:
    """A guest that runs on host A and takes minutes to migrate, and the controllers of one API."""

    def __init__(self, daemons, api, stack):
        self.libvirt = require_libvirt()
        self.daemons, self.api, self.stack = daemons, api, stack
        self.a, self.b = (self.libvirt.open(daemon.uri("qemu")) for daemon in daemons)
        self.server = MemoryServer()
        self.jobs = stack.enter_context(distjob.Client(MemoryStore(self.server)))
        self.me, self.owner = self.controller(), self.controller()
        self.pool = stack.enter_context(ThreadPoolExecutor())
        stack.callback(self.remove_guests)  # ends the calls in the pool
        self.name = daemons[0].folder / "data" / uuid.uuid4().hex[:6]
        disk, ballast = self.name.with_suffix(".raw"), daemons[0].folder / "data/ballast"
        disk.write_bytes(bytes(1 << 20))
        disk.chmod(0o666)
        if not ballast.exists():
            ballast.write_bytes(b"\1" * (120 << 20))
        self.xml = guest_xml("web-1", devices=DISK.format(file=disk), ballast=ballast)
        self.guest = self.a.defineXML(self.xml)
        self.guest.create()
        self.vm = self.guest.UUIDString()

    def controller(self):
        return self.stack.enter_context(closing(Controller(self.api, self.server, ttl=TIMEOUT)))

    def remove_guests(self):
        for daemon in self.daemons:
            with closing(self.libvirt.open(daemon.uri("qemu"))) as conn:
                for domain in conn.listAllDomains():
                    for remove in (domain.destroy, domain.undefine):
                        with suppress(self.libvirt.libvirtError):
                            remove()

    def migrate(self, *, managed=False, flags=0, phase=None):
        """Start a slow migration by `owner`. Return its future when libvirt copies the memory."""
        owner, libvirt = self.owner, self.libvirt
        # The long call gets its own connection, as in another process. On a shared one, libvirt's
        # client can delay a concurrent call until the long call returns.
        conn = libvirt.open(self.daemons[0].uri("qemu"))
        dom = owner.domains.domain(conn.lookupByUUIDString(self.vm))
        socket = self.daemons[1].folder / f"m{uuid.uuid4().hex[:6]}"
        params = {"migrate_uri": f"unix://{socket}", "bandwidth": 1}
        flags |= libvirt.VIR_MIGRATE_LIVE | libvirt.VIR_MIGRATE_UNSAFE

        def call():
            if managed:
                return owner.do(dom.migrate3(self.b, params, flags))
            uri = self.daemons[1].uri("qemu").replace("qemu:", "qemu+unix:")
            return owner.do(dom.migrateToURI3(uri, params, flags | libvirt.VIR_MIGRATE_PEER2PEER))

        def in_block():
            with owner.block(dom.job("migration out")) as held:
                owner.do(held.lease.set_phase(phase))
                call()

        future = self.pool.submit(in_block if phase else call)
        until(lambda: future.done() or self.guest.jobStats().get("data_processed"), TIMEOUT)
        assert not future.done(), future.result()
        return future

    def orphan(self, **options):
        """Start a migration and end its owner's session."""
        future = self.migrate(**options)
        self.owner.do(self.owner.jobs.close())
        assert self.job.left == "orphaned"
        return future

    def finish(self, migration):
        self.guest.migrateSetMaxSpeed(10_000)
        migration.exception(TIMEOUT)

    def reconcile(self, *conns):
        """Return whether the orphan was ended."""
        [orphan] = self.me.do(self.me.domains.reconcile(*conns))
        assert self.jobs.status(self.vm).idle == orphan.ended
        return orphan.ended

    @property
    def job(self):
        return self.jobs.status(self.vm).long


@pytest.fixture(params=APIS)
def lab(request, libvirt_pair):
    with ExitStack() as stack:
        yield Lab(libvirt_pair, request.param, stack)


def test_orphan_blocks_the_vm_until_the_source_has_finished(lab):
    migration = lab.orphan()
    assert (lab.job.labels["name"], lab.job.labels["source"]) == ("web-1", lab.a.getHostname())
    assert lab.job.labels["target"] == str(lab.daemons[1].folder / "libvirt-sock")
    with pytest.raises(distjob.JobTimeout):
        lab.jobs.begin(lab.vm, "modify", wait=0)
    assert not lab.reconcile(lab.b)
    before = lab.job.progress.done if lab.job.progress else 0
    until(lambda: lab.guest.jobStats()["data_processed"] > before, TIMEOUT)
    assert not lab.reconcile(lab.a)
    assert lab.job.progress.done > before
    lab.finish(migration)
    assert not lab.reconcile(lab.b)  # the target cannot know that the source has finished
    assert lab.reconcile(lab.a)


def test_reconciliation_forwards_an_abort(lab):
    migration = lab.orphan()
    lab.jobs.abort(lab.vm)
    assert not lab.reconcile(lab.b, lab.a)
    assert "canceled by client" in str(migration.exception(TIMEOUT))
    assert lab.reconcile(lab.a)


def test_source_without_the_domain_leaves_the_decision_to_the_target(lab):
    lab.finish(lab.orphan(managed=True, flags=lab.libvirt.VIR_MIGRATE_UNDEFINE_SOURCE))
    assert [lab.reconcile(conn) for conn in (lab.b, lab.a, lab.b)] == [False, False, True]


def test_abort_reaches_an_adopted_migration_during_the_block(lab):
    migration = lab.orphan(phase="to host b")
    with lab.me.block(lab.me.domains.domain(lab.guest).adopt("migration out")) as held:
        assert held.lease.phase == "to host b"
        lab.jobs.abort(lab.vm)
        assert "canceled by client" in str(migration.exception(TIMEOUT))
    assert lab.job is None


def test_adopted_job_is_not_ended_while_libvirt_migrates(lab):
    migration, me = lab.orphan(), lab.me
    with pytest.raises(KeyError), me.block(me.domains.domain(lab.guest).adopt("migration out")):
        raise KeyError
    assert lab.job.left == "detached"

    def adopt():
        with me.block(me.domains.domain(lab.guest).adopt("migration out")):
            pass
        return lab.guest.isActive()

    adoption = lab.pool.submit(adopt)
    until(lambda: adoption.done() or lab.job.alive, TIMEOUT)
    lab.finish(migration)
    assert not adoption.result(TIMEOUT)
    assert lab.job is None


def test_call_that_waited_behind_a_migration_is_refused_on_the_source(lab):
    migration, dom = lab.migrate(), lab.me.domains.domain(lab.guest)
    waiting = lab.pool.submit(lambda: lab.me.do(dom.setMemoryFlags(40_000, 0)))
    until(lambda: lab.jobs.status(lab.vm).waiters, TIMEOUT)
    lab.finish(migration)
    with pytest.raises(distjob.WrongHost, match="migrated to another host"):
        waiting.result(TIMEOUT)
    assert ">40000<" not in lab.guest.XMLDesc()
    assert lab.me.do(dom.undefine()) == 0


def test_store_error_in_a_block_detaches_its_backup_and_does_not_abort_it(lab):
    dom = lab.me.domains.domain(lab.guest)
    with pytest.raises(distjob.BackendUnavailable), lab.me.block(dom.job("backup")):  # noqa: PT012
        lab.me.do(dom.backupBegin(BACKUP.format(name=lab.name), None))
        raise distjob.BackendUnavailable("the store is down")
    assert not lab.reconcile(lab.a)
    lab.guest.abortJob()
    until(lambda: lab.reconcile(lab.a), TIMEOUT)


def test_job_is_detached_when_the_daemon_dies_during_the_call(lab):
    migration = lab.migrate()
    lab.daemons[0].restart()
    assert isinstance(migration.exception(TIMEOUT), lab.libvirt.libvirtError)
    assert lab.job.left == "detached"
    with closing(lab.libvirt.open(lab.daemons[0].uri("qemu"))) as restarted:
        until(lambda: lab.reconcile(restarted), TIMEOUT)
