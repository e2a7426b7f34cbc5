"""The next owner repeats a long call that real QEMU has finished since the first owner's death."""

from __future__ import annotations

import os
import subprocess
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, nullcontext, suppress
from importlib import import_module
from pathlib import Path

import pytest

import distjob
from distjob import worker
from distjob.testing import crash
from distjob.testing.memory import MemoryServer, MemoryStore
from support.fixtures.hosts import guest_xml
from support.libvirt_lab import DISK, TIMEOUT
from support.servers import require_libvirt
from support.wait import until
from support.wrappers import APIS, Controller

pytestmark = [pytest.mark.xdist_group("finished"), pytest.mark.timeout(300)]
BLOCKING = pytest.mark.parametrize("lab", ["blocking"], indirect=True)
KIND = "maintenance"
SNAPSHOT = "<domainsnapshot><name>one</name></domainsnapshot>"
BACKUP = """<domainbackup><disks><disk name='vda' type='file'><target file='{}'/></disk></disks>
</domainbackup>"""
PULL = "<domainbackup mode='pull'><server transport='unix' socket='{}'/></domainbackup>"


class Lab:
    """A running guest with a disk. ``file`` is a free path, and ``calls`` counts long calls."""

    def __init__(self, daemon, api, stack, monkeypatch):
        self.libvirt, self.daemon, self.server = require_libvirt(), daemon, MemoryServer()
        self.me = stack.enter_context(closing(Controller(api, self.server, ttl=TIMEOUT)))
        self.file = str(daemon.folder / "data" / (name := uuid.uuid4().hex[:6]))
        disk = Path(f"{self.file}.qcow2")
        subprocess.run(["qemu-img", "create", "-q", "-f", "qcow2", disk, "1M"], check=True)
        disk.chmod(0o666)
        self.xml = guest_xml(name, devices=DISK.replace("raw", "qcow2").format(file=disk))
        self.conn = self.libvirt.open(daemon.uri("qemu"))
        self.raw = self.conn.defineXML(self.xml)
        self.raw.create()
        self.vm, self.calls, self.around = self.raw.UUIDString(), 0, lambda invoke: invoke()
        monitor = import_module("distjob.libvirt._long.job_monitor").JobMonitor
        original = monitor.follow

        def follow(monitor, domain, call, invoke):
            self.calls += 1
            return original(monitor, domain, call, lambda: self.around(invoke))

        monkeypatch.setattr(monitor, "follow", follow)

    def crash(self, call, *, reaches_libvirt=True, accepted=False):
        """Make a call whose controller dies before it learns the result."""
        jobs, plain = distjob.Client(MemoryStore(self.server)), self.around
        domains = import_module("distjob.libvirt").Domains(jobs)
        self.around = lambda invoke: (reaches_libvirt and invoke(), crash(jobs))[0]
        dom, job = domains.domain(self.raw), jobs.adopt(self.vm, KIND) if accepted else KIND
        with pytest.raises(distjob.DistjobError), dom.job(job):
            call(self, domains, dom)
        self.around, self.calls = plain, 0

    def await_idle(self):
        with suppress(self.libvirt.libvirtError):
            until(lambda: not self.raw.jobInfo()[0], TIMEOUT)

    def restart(self):
        self.daemon.restart()
        self.conn = self.libvirt.open(self.daemon.uri("qemu"))
        self.raw = self.conn.lookupByUUIDString(self.vm)

    def resume(self, call):
        me, dom = self.me, self.me.domains.domain(self.raw)
        with me.block(me.jobs.adopt(self.vm, KIND)) as lease, me.block(dom.job(lease)):
            return me.do(call(self, me.domains, dom))


@pytest.fixture(params=APIS)
def lab(request, libvirt_pair, monkeypatch):
    with ExitStack() as stack:
        yield (lab := Lab(libvirt_pair[0], request.param, stack, monkeypatch))
        with suppress(lab.libvirt.libvirtError):
            lab.raw.destroy()


CALLS = {
    "save": lambda lab, _, dom: dom.save(lab.file),
    "managedSave": lambda lab, _, dom: dom.managedSave(),
    "dump": lambda lab, _, dom: dom.coreDump(lab.file),
    "last dump": lambda lab, _, dom: dom.coreDump(lab.file, lab.libvirt.VIR_DUMP_CRASH),
    "snapshot": lambda lab, _, dom: dom.snapshotCreateXML(SNAPSHOT),
    "delete": lambda lab, domains, _: domains.domain(lab.snapshot).delete(),
    "revert": lambda lab, _, dom: dom.revertToSnapshot(lab.snapshot),
    "backup": lambda lab, _, dom: dom.backupBegin(BACKUP.format(lab.file), None),
    "create": lambda lab, _, dom: dom.create(),
    "createXML": lambda lab, domains, _: domains.createXML(lab.conn, lab.xml),
    "restore": lambda lab, domains, _: domains.restore(lab.conn, lab.file),
}


@pytest.mark.parametrize(
    ("name", "case"),
    [
        *((name, "plain") for name in CALLS),
        *((name, "transient") for name in ("save", "snapshot", "backup")),
        *((name, "restart") for name in ("save", "managedSave", "snapshot", "dump", "restore")),
    ],
)
def test_call_whose_work_is_done_succeeds_without_an_error_message(lab, name, case):
    if case == "transient":
        lab.raw.undefine()
    if name in ("create", "createXML", "restore"):
        lab.raw.save(lab.file)
    elif name in ("delete", "revert"):
        lab.snapshot = lab.raw.snapshotCreateXML(SNAPSHOT)
    errors = []
    lab.libvirt.registerErrorHandler(lambda _, error: errors.append(error), None)
    lab.crash(CALLS[name])
    assert errors == []
    lab.await_idle()
    if case == "restart":
        lab.restart()
    result = lab.resume(CALLS[name])
    assert result.vm == lab.vm if name in ("snapshot", "createXML", "restore") else result == 0
    assert lab.calls == (name in ("dump", "revert", "backup"))
    assert lab.me.do(lab.me.jobs.status(lab.vm)).idle


@pytest.mark.parametrize("case", ["older image", "other file", "booted"])
def test_effect_of_another_call_is_no_evidence(lab, case):
    call = CALLS["restore" if case == "booted" else "save"]
    if case != "other file":
        lab.raw.save(lab.file)
    if case == "older image":
        lab.raw.create()
    lab.crash(call, reaches_libvirt=False)
    if case == "other file":
        lab.raw.save(f"{lab.file}.other")
    else:
        lab.raw.create() if case == "booted" else lab.raw.destroy()
    with pytest.raises(distjob.OutcomeUnknown):
        lab.resume(call)


@BLOCKING
@pytest.mark.parametrize("case", ["managed save", "save elsewhere", "unpaused"])
def test_state_that_another_tool_has_caused_is_no_evidence(lab, case):
    call = CALLS["restore" if case == "unpaused" else "save"]
    lab.raw.save(lab.file)
    if case != "unpaused":
        lab.raw.create()
    lab.crash(call, reaches_libvirt=False)
    if case == "unpaused":
        lab.raw.createWithFlags(lab.libvirt.VIR_DOMAIN_START_PAUSED)
        lab.raw.resume()
    else:
        lab.raw.managedSave() if case == "managed save" else lab.raw.save(f"{lab.file}.other")
    with pytest.raises(distjob.OutcomeUnknown):
        lab.resume(call)


@BLOCKING
def test_backup_of_another_tool_is_no_evidence(lab):
    lab.crash(CALLS["backup"], reaches_libvirt=False)
    lab.raw.backupBegin(BACKUP.format(f"{lab.file}.other"), None)
    lab.await_idle()
    lab.resume(CALLS["backup"])
    assert Path(lab.file).exists()


@BLOCKING
@pytest.mark.parametrize("checkpoint", [None, SNAPSHOT.replace("snapshot", "checkpoint")])
def test_refused_repetition_leaves_the_backup_intact(lab, checkpoint):
    def backup(lab, _, dom):
        return dom.backupBegin(BACKUP.format(lab.file), checkpoint)

    lab.crash(backup)
    lab.await_idle()
    before = Path(lab.file).stat()
    assert lab.resume(backup) == 0
    assert Path(lab.file).stat().st_ctime_ns == before.st_ctime_ns
    if checkpoint:
        later = BACKUP.replace("<disks>", "<incremental>one</incremental><disks>")
        lab.raw.backupBegin(later.format(f"{lab.file}.later"), None)


@BLOCKING
@pytest.mark.parametrize("mode", ["pull", "push"])
def test_running_pull_backup_serves_only_a_pull_backup(lab, mode):
    lab.crash(CALLS["backup"], reaches_libvirt=False)
    lab.raw.backupBegin(PULL.format(f"{lab.file}.first"), None)
    dom = lab.me.domains.domain(lab.raw)
    with lab.me.jobs.adopt(lab.vm, KIND) as lease, dom.job(lease, wait=0):
        with pytest.raises(distjob.JobTimeout) if mode == "push" else nullcontext():
            dom.backupBegin((BACKUP if mode == "push" else PULL).format(lab.file), None)
        lab.raw.abortJob()


@BLOCKING
def test_save_in_a_block_does_not_read_its_fifo(lab):
    os.mkfifo(lab.file)
    Path(lab.file).chmod(0o666)
    dom = lab.me.domains.domain(lab.raw)
    with ThreadPoolExecutor() as pool, Path(lab.file).open("r+b", buffering=0), dom.job(KIND):
        image = pool.submit(Path(lab.file).read_bytes)
        dom.save(lab.file)
    assert image.result().startswith(b"Libvirt")


def test_older_snapshot_is_no_evidence(lab):
    lab.raw.snapshotCreateXML(SNAPSHOT)
    lab.crash(CALLS["snapshot"], reaches_libvirt=False)
    with pytest.raises(lab.libvirt.libvirtError, match="already exists"):
        lab.resume(CALLS["snapshot"])


def test_pull_backup_that_has_ended_is_begun_again(lab):
    def pull(lab, _, dom):
        try:
            lab.me.do(dom.backupBegin(PULL.format(lab.file), None))
        finally:
            lab.raw.abortJob()

    lab.crash(pull)
    lab.await_idle()
    lab.resume(pull)
    assert lab.calls == 1


@BLOCKING
@pytest.mark.parametrize(
    ("names", "case", "error"),
    [
        ("backup", "crash, restart", "OutcomeUnknown"),
        ("save", "restart", None),
        ("backup", "stop", None),
        ("snapshot save", "stop", "OutcomeUnknown"),
        ("save", "transient", "OutcomeUnknown"),
        ("save", "crash, transient", "OutcomeUnknown"),
    ],
)
def test_worker_reports_no_failure_for_finished_work(lab, names, case, error):
    def handle(job):
        if lab.vm not in [each.UUIDString() for each in lab.conn.listAllDomains()]:
            raise distjob.OutcomeUnknown("the guest is gone")
        dom = import_module("distjob.libvirt").Domains(jobs).domain(lab.raw)
        with dom.job(job):
            for name in names.split():
                CALLS[name](lab, None, dom)

    if "transient" in case:
        lab.raw.undefine()
    with distjob.Client(MemoryStore(lab.server), history=True) as jobs, ExitStack() as stack:
        ticket, stop = worker.accept(jobs, lab.vm, KIND), threading.Event()
        if "crash" in case:
            lab.crash(CALLS[names], accepted=True)
        else:  # the worker is stopped after the call has returned
            handle(lease := jobs.adopt(lab.vm, KIND))
            lease.detach()
        lab.await_idle()
        if "restart" in case:
            lab.restart()
        pool = stack.enter_context(ThreadPoolExecutor())
        stack.callback(stop.set)
        pool.submit(worker.run, jobs, {KIND: handle}, attempts=2, stop=stop)
        until(lambda: worker.outcome(jobs, lab.vm, ticket).state not in ("waiting", "running"), 60)
        found = worker.outcome(jobs, lab.vm, ticket)
        assert (found.state, found.error) == ("given up" if error else "done", error)
