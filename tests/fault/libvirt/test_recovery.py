"""The calls with which a program recovers are not blocked, on real guests."""

from __future__ import annotations

import os
import signal
from contextlib import ExitStack, suppress
from functools import partial

import pytest

from distjob import ClientClosed, JobTimeout
from support.libvirt_guest import Stop
from support.libvirt_install import open_program
from support.libvirt_lab import TIMEOUT, Lab
from support.wait import until

pytestmark = [pytest.mark.xdist_group("drain"), pytest.mark.timeout(300)]
APIS = ["threads", "asyncio", "install"]
BACKUP = """<domainbackup mode='pull'><server transport='unix' socket='{name}.nbd'/>
<disks><disk name='vda' type='file'><scratch file='{name}.scratch'/></disk></disks>
</domainbackup>"""


@pytest.fixture
def lab(libvirt_pair):
    with ExitStack() as stack:
        yield Lab(libvirt_pair, "blocking", stack)


def lookup(lab):
    return lab.libvirt.open(lab.daemons[0].uri("qemu")).lookupByUUIDString(lab.vm)


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("call", ["reset", "snapshot"])
def test_hung_guest_is_destroyed(lab, api, call):
    dom, disks = (
        lab.owner.domains.domain(lookup(lab)),
        lab.libvirt.VIR_DOMAIN_SNAPSHOT_CREATE_DISK_ONLY,
    )
    snapshot = partial(dom.snapshotCreateXML, "<domainsnapshot/>", disks)
    os.kill(int(next(lab.daemons[0].folder.rglob("web-1.pid")).read_text()), signal.SIGSTOP)
    hung = lab.pool.submit(dom.reset if call == "reset" else snapshot)
    until(lambda: lab.guest.controlInfo()[0] != lab.libvirt.VIR_DOMAIN_CONTROL_OK, TIMEOUT)
    with open_program(api, lab.server, lab.a, wait=5) as program:
        assert program.call(lab.guest, "destroy") == 0
    assert isinstance(hung.exception(TIMEOUT), lab.libvirt.libvirtError)
    assert (lab.guest.isActive(), lab.jobs.list()) == (0, [])


@pytest.mark.parametrize("api", APIS)
def test_call_ends_an_orphan_only_after_its_work(lab, api):
    with open_program("install", lab.server, lab.a):
        lookup(lab).backupBegin(BACKUP.format(name=lab.name), None)
    with open_program(api, lab.server, lab.a) as program, pytest.raises(JobTimeout):
        program.call(lab.guest, "coreDump", f"{lab.name}.core")
    lab.guest.destroy()
    assert lab.job.left
    with open_program(api, lab.server, lab.a, wait=TIMEOUT) as program:
        assert program.call(lab.guest, "create") == 0
    assert lab.jobs.list() == []


def test_program_that_stops_anothers_backup_ends_its_job(lab):
    for call in ("backupBegin", BACKUP.format(name=lab.name), None), ("abortJob",):
        with open_program("install", lab.server, lab.a) as program:
            program.call(lookup(lab), *call)
    assert lab.jobs.list() == []


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("left", ["orphaned", "detached"])
@pytest.mark.parametrize(("kind", "phase"), [("maintenance", ""), ("snapshot", "copy")])
def test_guest_of_an_unfinished_block_starts_only_after_an_adoption(lab, api, left, kind, phase):
    dom = lab.owner.domains.domain(lookup(lab))
    with suppress(Stop, ClientClosed), dom.job(kind) as held:
        dom.destroy()
        if phase:
            held.lease.set_phase(phase)
        if left == "orphaned":
            lab.owner.jobs.close()
        raise Stop
    with (
        open_program(api, lab.server, lab.a, wait=1) as program,
        pytest.raises(JobTimeout, match=f"{left}: adopt it, or check the VM"),
    ):
        program.call(lab.guest, "create")
    assert not lab.guest.isActive()
    dom = lab.me.domains.domain(lab.guest)
    with dom.adopt(kind) as held:
        assert held.lease.phase == phase
    assert dom.create() == 0


def test_refused_first_call_frees_the_guest_and_a_refused_later_call_keeps_it(lab):
    dom = lab.owner.domains.domain(lookup(lab))
    with pytest.raises(lab.libvirt.libvirtError, match="already running"), dom.job("start"):
        dom.create()
    assert lab.jobs.list() == []
    with pytest.raises(lab.libvirt.libvirtError, match="not running"), dom.job("start"):  # noqa: PT012
        dom.destroy()
        dom.suspend()
    with open_program("threads", lab.server, lab.a) as program, pytest.raises(JobTimeout):
        program.call(lab.guest, "create")
    assert (lab.me.domains.reconcile(lab.a), lab.job.left) == ([], "detached")
    dom = lab.me.domains.domain(lab.guest)
    with dom.adopt("start"):
        dom.create()
    assert (lab.guest.isActive(), lab.jobs.list()) == (1, [])


def test_failed_pull_backup_and_a_migration_beside_another_backup_free_the_guest(lab):
    dom, backup = lab.owner.domains.domain(lookup(lab)), BACKUP.format(name=lab.name)
    with pytest.raises(ConnectionError), dom.job("backup"):  # noqa: PT012
        dom.backupBegin(backup, None)
        dom.abortJob()
        raise ConnectionError("the download has failed")
    assert lab.jobs.list() == []
    lab.guest.backupBegin(backup, None)  # without a job, as virsh does
    target, unknown_flag = lab.daemons[1].uri("qemu").replace("qemu:", "qemu+unix:"), 1 << 30
    with pytest.raises(lab.libvirt.libvirtError, match="flags"), dom.job("migration out"):
        dom.migrateToURI3(target, {}, lab.libvirt.VIR_MIGRATE_PEER2PEER | unknown_flag)
    assert (lab.guest.jobInfo()[0] != 0, lab.jobs.list()) == (True, [])
