"""A job lasts as long as libvirt's work: two real daemons, without the hook."""

from __future__ import annotations

from contextlib import ExitStack, closing

import pytest

import distjob
from support.libvirt_lab import TIMEOUT, Lab
from support.wait import until
from support.wrappers import APIS

pytestmark = [pytest.mark.xdist_group("drain"), pytest.mark.timeout(300)]
BACKUP = """<domainbackup mode='pull'><server transport='unix' socket='{name}.nbd'/>
<disks><disk name='vda' type='file'><scratch file='{name}.scratch'/></disk></disks>
</domainbackup>"""


@pytest.fixture(params=APIS)
def lab(request, libvirt_pair):
    with ExitStack() as stack:
        yield Lab(libvirt_pair, request.param, stack)


@pytest.mark.second_tier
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


@pytest.mark.second_tier
def test_adopted_job_is_not_ended_while_libvirt_migrates(lab):
    migration, me = lab.orphan(), lab.me
    dom = me.domains.domain(lab.guest)
    with pytest.raises(KeyError), me.block(dom.adopt("migration out", on_error="end")):
        raise KeyError
    assert lab.job.left == "detached"

    def adopt():
        with me.block(dom.adopt("migration out")):
            pass
        return lab.guest.isActive()

    adoption = lab.pool.submit(adopt)
    until(lambda: adoption.done() or lab.job.alive, TIMEOUT)
    lab.finish(migration)
    assert not adoption.result(TIMEOUT)
    assert lab.job is None


@pytest.mark.second_tier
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
    block = lab.me.block(dom.job("backup", on_error="end"))
    with pytest.raises(distjob.BackendUnavailable), block:  # noqa: PT012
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
