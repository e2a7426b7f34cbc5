"""Stop and kill the handlers of docs/examples/drain at each step.

The example's README prints that code. `FOR_THREADS` derives its twin.
QEMU needs seconds for each start, so most resizes and drains run on libvirt's test driver.
"""

from __future__ import annotations

import asyncio
import filecmp
import json
import re
import shutil
import sys
import threading
import uuid
from collections import Counter
from contextlib import ExitStack, closing, suppress
from functools import partial
from importlib import import_module
from itertools import product
from pathlib import Path
from types import ModuleType, SimpleNamespace
from unittest.mock import patch

import pytest

import distjob
from distjob import worker
from distjob.backend.runtime import run_sync
from support.fixtures.hosts import guest_xml
from support.guide_worker import EXAMPLE
from support.libvirt_lab import DISK, TIMEOUT
from support.servers import require_libvirt
from support.wait import until
from support.workers import APIS, Worker, do, ending, module_for, retry

pytestmark = [pytest.mark.xdist_group("drain"), pytest.mark.timeout(900)]
FOR_THREADS = {
    r"\b(async|await) ": "",
    r"import asyncio": "import operator, time",
    r"asyncio\.to_thread": "operator.call",
    r"asyncio\.sleep": "time.sleep",
    r"from distjob\.worker import aio as": "from distjob import",
    r"\.aio\b": "",
    r"Async(?=Client|Domain)": "",
}
MOMENTS = {
    "stop": ("before its effect", "before it is stored", "after it"),
    "stop without grace": ("before it is stored",),
    "kill": ("before its effect", "before it is stored", "after it"),
}
DONE = ("done", None, None)
PUSH = """<domainbackup><disks><disk name='vda' type='file'><target file='{file}'/>
<driver type='raw'/></disk></disks></domainbackup>"""
BACK_UP_AND_UPLOAD = """
async def back_up_and_upload(xml, upload, jobs, job):
    dom = AsyncDomains(jobs).domain(await asyncio.to_thread(find, job.vm, "a"))
    async with dom.job(job):
        await worker.step(job, "backup", dom.backupBegin, xml, None)
        await worker.step(job, "upload", upload)
"""


class Probe:
    """Counts the effects of steps, and holds a handler at one point until its worker ends."""

    def __init__(self, how=None, step=None, moment=None):
        self.how, self.point = how, (step, moment)
        self.reached, self.effects = threading.Event(), Counter()

    async def step(self, job, name, function, *args, **options):
        async def call():
            await self.reach(job, name, "before its effect")
            result = await do(function(*args))
            self.effects[name] += 1
            await self.reach(job, name, "before it is stored")
            return result

        module = module_for(job)
        wrapped = (lambda: run_sync(call())) if module is worker else call
        result = await do(module.step(job, name, wrapped, **options))
        await self.reach(job, name, "after it")
        return result

    async def reach(self, job, *point):
        if point == self.point and not self.reached.is_set():
            self.reached.set()
            # A stop lets the handler go on. Otherwise, only an exception ends this wait.
            while not (self.how == "stop" and job._attempt.stop.is_requested()):
                await do(job.wait_abort(0.02))


class Abort(Probe):
    """Asks the job to abort just before the effect of one step."""

    def __init__(self, step):
        super().__init__(None, step, "before its effect")

    async def reach(self, job, *point):
        if point == self.point:
            await do(job._parent.abort(job.vm))
            await do(job.wait_abort())


class Broken(Probe):
    """Makes some steps fail before their effect."""

    def __init__(self, error, *steps):
        super().__init__()
        self.error, self.steps = error, steps

    async def reach(self, job, step, moment):
        if step in self.steps and moment == "before its effect":
            raise self.error(step)


class Site:
    """Two hosts with real guests, and the example's handlers for one API."""

    driver, guest_xml = "qemu", staticmethod(guest_xml)

    def __init__(self, daemons, api, settings, monkeypatch, stack):
        self.libvirt, self.api, self.settings = require_libvirt(), api, settings
        self.folder, self.probe = daemons[0].folder / "data", Probe()
        self.jobs = stack.enter_context(distjob.connect(settings))
        self.conns, self.last_id, hosts = {}, Counter(), {}
        for name, daemon in zip("ab", daemons, strict=True):
            uri = daemon.uri(self.driver).replace("qemu:", "qemu+unix:")
            params = {"migrate_uri": f"unix://{daemon.folder}/incoming"}
            hosts[name] = {"uri": uri, "params": params}
            self.conns[name] = stack.enter_context(closing(self.libvirt.open(uri)))
        stack.callback(self.remove_guests)
        monkeypatch.setenv("DRAIN_HOSTS", json.dumps(hosts))
        monkeypatch.setattr(self.libvirt, "registerErrorHandler", lambda *_: None)
        monkeypatch.setitem(sys.modules, "handlers", handlers := self.load("handlers"))
        self.recipes = self.load("recipes", BACK_UP_AND_UPLOAD)
        self.handlers = handlers.HANDLERS | self.recipes.HANDLERS

    def load(self, name, more=""):
        module, file = ModuleType(name), EXAMPLE / f"{name}.py"
        code = file.read_text() + more
        if self.api == "blocking":
            for pattern, replacement in FOR_THREADS.items():
                code = re.sub(pattern, replacement, code)
        exec(compile(code, file, "exec"), vars(module))
        module.worker = SimpleNamespace(step=self.step, delegate=module.worker.delegate)
        return module

    def step(self, *args, **options):
        call = self.probe.step(*args, **options)
        return run_sync(call) if self.api == "blocking" else call

    def worker(self, attempts):
        async def call(handler, job):
            await do(handler(job._parent, job))

        handlers = {name: partial(call, handler) for name, handler in self.handlers.items()}
        return Worker(self.api, self.settings, handlers, attempts=attempts)

    def run(self, probe, vm, name, labels):
        """Carry out a job with the disturbance of ``probe``, and return how it has ended."""
        self.probe = probe
        ticket = worker.accept(self.jobs, vm, "maintenance", name=name, labels=labels)
        attempts = 2 if probe.how == "kill" else 1  # no retry can hide an error
        if probe.how:
            grace = TIMEOUT if probe.how == "stop" else 0
            with patch("distjob.worker.stop.STEP_GRACE", grace), self.worker(attempts) as first:
                assert probe.reached.wait(TIMEOUT)
                if probe.how == "kill":
                    first.kill()
        with self.worker(attempts):
            result = ending(self.jobs, vm, ticket)
            if result[0] in ("done", "failed", "aborted"):
                self.wait_idle()
        return result

    def wait_idle(self):
        until(lambda: not (self.jobs.list() or self.jobs.resources()), TIMEOUT)

    def new_file(self, mebibytes):
        (file := self.folder / uuid.uuid4().hex[:8]).write_bytes(b"\1" * (mebibytes << 20))
        file.chmod(0o666)
        return file

    def boot(self, host="a", **options):
        guest = self.conns[host].defineXML(self.guest_xml(uuid.uuid4().hex[:8], **options))
        guest.create()
        self.starts(host)
        return guest

    def guests(self, host):
        """Return whether each guest of the host is running."""
        guests, running = self.conns[host].listAllDomains(), self.libvirt.VIR_DOMAIN_RUNNING
        return {guest.name(): guest.state()[0] == running for guest in guests}

    def starts(self, host):
        """Return how many guests the host has started. It numbers them in sequence."""
        self.last_id[host] = max([self.last_id[host], *self.conns[host].listDomainsID()])
        return self.last_id[host]

    def remove_guests(self):
        for conn in self.conns.values():
            for guest in conn.listAllDomains():
                for remove in (guest.destroy, guest.undefine):
                    with suppress(self.libvirt.libvirtError):
                        remove()


class SimulatedSite(Site):
    """Hosts with libvirt's test driver. It lacks jobs and migrations, which are added here."""

    driver = "test"

    def __init__(self, daemons, api, settings, monkeypatch, stack):
        super().__init__(daemons, api, settings, monkeypatch, stack)
        self.remove_guests()

        def migrate(guest, dconnuri, params=None, flags=0):
            with closing(self.libvirt.open(dconnuri)) as target:
                target.defineXML(guest.XMLDesc()).create()
            guest.destroy()
            return guest.undefine()

        # All hosts of this driver have one UUID, so they need different names.
        monkeypatch.setattr(self.libvirt.virConnect, "getHostname", lambda conn: conn.getURI())
        monkeypatch.setattr(self.libvirt.virDomain, "migrateToURI3", migrate)
        monkeypatch.setattr(self.libvirt.virDomain, "jobInfo", lambda _: [0] * 12)
        monkeypatch.setattr(self.libvirt.virDomain, "jobStats", lambda *_: {"type": 0})

    @staticmethod
    def guest_xml(name):
        parts = f"<name>{name}</name><memory>32768</memory><os><type>hvm</type></os>"
        return f"<domain type='test'>{parts}</domain>"


@pytest.fixture
def site_class():
    return Site


@pytest.fixture(params=APIS)
def site(request, site_class, libvirt_pair, fresh_namespace, monkeypatch):
    monkeypatch.setattr("distjob.worker.rules.MAX_BACKOFF", 0.0)
    settings = {"memory": {"name": fresh_namespace}, "history": True, "session": {"ttl": TIMEOUT}}
    settings["limits"] = {"*/out": 1, "*/in": 1}
    with ExitStack() as stack:
        yield site_class(libvirt_pair, request.param, settings, monkeypatch, stack)


class Resize:
    steps = ("check", "read size", "stop", "change", "start")

    def __init__(self, site, **options):
        self.site, self.guest, self.size = site, site.boot(**options), 16384

    def check(self, probe):
        site, guest, starts = self.site, self.guest, self.site.starts("a")
        self.size += 1024
        assert self.run(probe) == DONE
        xml = guest.XMLDesc(site.libvirt.VIR_DOMAIN_XML_INACTIVE)
        assert f">{self.size}</currentMemory>" in xml
        assert (site.guests("a"), site.starts("a")) == ({guest.name(): True}, starts + 1)

    def run(self, probe):
        labels = {"host": "a", "KiB": str(self.size)}
        return self.site.run(probe, self.guest.UUIDString(), "resize", labels)

    def state(self):
        return self.guest.isActive(), self.guest.XMLDesc(self.site.libvirt.VIR_DOMAIN_XML_INACTIVE)

    def retry(self):
        """Retry the job without a disturbance, and return how it has ended."""
        site, vm = self.site, self.guest.UUIDString()
        ticket, site.probe = site.jobs.status(vm).long.accepted.ticket, Probe()
        retry(site.jobs, vm)
        with site.worker(1):
            return ending(site.jobs, vm, ticket)


class Backup:
    """The guest writes to its disk just before each copy, so only a snapshot keeps the old data."""

    steps = ("find disk", "snapshot", "copy", "merge")

    def __init__(self, site):
        self.site, self.disk, self.byte = site, site.new_file(1), 1
        self.guest = site.boot(devices=DISK.format(file=self.disk))
        site.recipes.shutil = self

    def copyfile(self, source, target):
        self.byte += 1
        for request in (f"write -P {self.byte} 0 1M", "flush"):
            command = f'qemu-io -d virtio-disk0/virtio-backend "{request}"'
            qemu = import_module("libvirt_qemu")
            qemu.qemuMonitorCommand(self.guest, command, qemu.VIR_DOMAIN_QEMU_MONITOR_COMMAND_HMP)
        shutil.copyfile(source, target)

    def run(self, probe, copy):
        labels = {"host": "a", "file": str(copy)}
        result = self.site.run(probe, self.guest.UUIDString(), "back up", labels)
        for flags in (0, self.site.libvirt.VIR_DOMAIN_XML_INACTIVE):
            files = re.findall("<source file='(.*?)'", self.guest.XMLDesc(flags))
            assert files == [str(self.disk)], result
        assert list(self.site.folder.glob(f"{self.disk.name}*")) == [self.disk]
        assert set(self.disk.read_bytes()) == {self.byte}, "the merge has lost a write"
        assert self.site.guests("a") == {self.guest.name(): True}
        return result

    def check(self, probe):
        copy, before = self.site.new_file(0), self.byte
        assert self.run(probe, copy) == DONE
        assert Counter(copy.read_bytes()) == {before: 1 << 20}


class Drain:
    """Two guests go back and forth. One waits for a permit while the other is disturbed."""

    steps = ("list", "move", "list again", *("check", "migrate") * 2)

    def __init__(self, site):
        self.site, self.guests = site, {site.boot().name(): True for _ in range(2)}
        (guest := site.boot("b")).destroy()  # shows how many guests that host has started
        guest.undefine()

    def check(self, probe):
        site = self.site
        source, target = "ab" if site.guests("a") else "ba"
        starts = site.starts(target)
        assert site.run(probe, source, "drain", {"target": target}) == DONE
        assert (site.guests(source), site.guests(target)) == ({}, self.guests)
        assert site.starts(target) == starts + len(self.guests)


def check_disturbed(case, how, step, moment):
    print(f"{how} at {step!r}, {moment}")
    case.check(probe := Probe(how, step, moment))
    repeated = [step] if how != "stop" and moment == "before it is stored" else []
    assert probe.effects == Counter([*case.steps, *repeated])


@pytest.mark.parametrize("how", MOMENTS)
@pytest.mark.parametrize(
    ("scenario", "site_class"), [(Resize, SimulatedSite), (Backup, Site), (Drain, SimulatedSite)]
)
def test_disturbance_at_any_step_gives_the_undisturbed_result(site, scenario, how):
    case = scenario(site)
    case.check(undisturbed := Probe())
    assert undisturbed.effects == Counter(case.steps)
    for step, moment in product(undisturbed.effects, MOMENTS[how]):
        check_disturbed(case, how, step, moment)


@pytest.mark.parametrize(("scenario", "steps"), [(Resize, ["stop", "start"]), (Drain, ["migrate"])])
def test_repeated_step_starts_a_real_guest_once(site, scenario, steps):
    case = scenario(site)
    for how, step in product(("stop without grace", "kill"), steps):
        check_disturbed(case, how, step, "before it is stored")


@pytest.mark.parametrize("how", MOMENTS)
def test_backup_whose_copy_fails_is_merged_despite_a_disturbed_cleanup(site, how):
    def copyfile(*_):
        raise distjob.JobFailed("the pool is full")

    backup = Backup(site)
    backup.copyfile = copyfile
    for moment in MOMENTS[how]:
        result = backup.run(Probe(how, "merge", moment), site.new_file(0))
        assert result == ("failed", "JobFailed", "the pool is full")


def test_abort_request_at_any_step_of_a_backup_leaves_no_overlay(site):
    backup = Backup(site)
    states = [backup.run(Abort(step), site.new_file(0))[0] for step in backup.steps]
    assert states == ["aborted", "aborted", "done", "done"]


def test_abort_request_during_a_resize_does_not_leave_the_guest_off(site):
    Resize(site).check(Abort("change"))


@pytest.mark.parametrize("error", [distjob.JobFailed, ConnectionError])
def test_resize_that_fails_at_any_step_leaves_the_guest_as_before(site, error):
    before = (resize := Resize(site)).state()
    for step in (step for step in resize.steps if step != "read size"):
        assert resize.run(Broken(error, step)) == ("failed", error.__name__, step)
        assert resize.state() == before
    # This step precedes the rollback's block, and no worker knows that "check" changes nothing.
    state = resize.run(Broken(error, "read size"))[0]
    assert resize.state() == before
    assert state == ("failed" if error is distjob.JobFailed else "given up")
    if state == "given up":
        assert resize.retry()[0] == "done"


@pytest.mark.parametrize("error", [distjob.JobFailed, ConnectionError])
def test_resize_whose_rollback_fails_keeps_the_guest_until_a_retry_repairs_it(site, error):
    before = (resize := Resize(site)).state()
    for step, undo in product(("stop", "change", "start"), ("undo change", "undo stop")):
        state, _, reason = resize.run(Broken(error, step, undo))
        assert (state, f"the cleanup {undo!r} has failed" in reason) == ("given up", True)
        assert resize.retry() == ("failed", error.__name__, step)
        assert resize.state() == before


@pytest.mark.parametrize("probe", [Probe, partial(Abort, "change")])
def test_resize_of_a_guest_that_cannot_start_is_given_up_until_its_disk_is_back(site, probe):
    disk = site.new_file(1)
    before = (resize := Resize(site, devices=DISK.format(file=disk))).state()
    moved = disk.rename(disk.with_suffix(".moved"))
    state, _, reason = resize.run(probe())
    assert (state, "the cleanup 'undo stop' has failed" in reason) == ("given up", True)
    assert disk.name in reason
    moved.rename(disk)
    assert resize.retry()[:2] == ("failed" if probe is Probe else "aborted", "libvirtError")
    assert resize.state() == before


@pytest.mark.second_tier
def test_backup_refuses_a_guest_on_the_overlay_of_a_discarded_one(site):
    guest, copy = Backup(site).guest, site.new_file(0)
    job = guest.UUIDString(), "back up", {"host": "a", "file": str(copy)}
    assert site.run(Broken(distjob.JobFailed, "copy", "merge"), *job)[0] == "given up"
    until(lambda: site.jobs.status(guest.UUIDString()).long.left)
    site.jobs.discard(guest.UUIDString())

    state, _, reason = site.run(Probe(), *job)

    assert (state, "is on an overlay" in reason) == ("failed", True)


@pytest.mark.second_tier
def test_backup_refuses_a_guest_with_a_second_disk(site):
    disks = [DISK.format(file=site.new_file(1)).replace("vda", dev) for dev in ("vda", "vdb")]
    guest, labels = site.boot(devices="".join(disks)), {"host": "a", "file": str(site.new_file(0))}
    result = site.run(Probe(), guest.UUIDString(), "back up", labels)
    assert result == ("failed", "JobFailed", "the guest must have one disk, vda")


@pytest.mark.second_tier
def test_backup_whose_copy_fails_halfway_keeps_the_previous_copy(site):
    def copyfile(_, target):
        Path(target).write_bytes(b"half")
        raise distjob.JobFailed("the pool is full")

    backup, copy = Backup(site), site.new_file(1)
    backup.copyfile, previous = copyfile, copy.read_bytes()
    assert backup.run(Probe(), copy)[0] == "failed"
    assert copy.read_bytes() == previous


def test_backup_is_merged_after_the_error_of_its_last_attempt(site):
    result = Backup(site).run(Probe(), site.folder / "missing" / "copy")
    assert result[:2] == ("failed", "FileNotFoundError")


@pytest.mark.parametrize("site", ["asyncio"], indirect=True)
@pytest.mark.parametrize("around", ["delegate", "migration"])
def test_handlers_timeout_fails_the_first_attempt_and_the_guest_stays(site, around):
    timers = []

    def timeout(seconds):
        timers.append((asyncio.get_running_loop(), timer := asyncio.timeout(seconds)))
        return timer

    site.recipes.asyncio = SimpleNamespace(timeout=timeout)
    site.recipes.HOSTS["b"]["params"]["bandwidth"] = 1
    guest, vm, kind = site.boot(ballast=site.new_file(TIMEOUT)), "a", "maintenance"
    if around == "migration":
        vm, kind = guest.UUIDString(), "migration out"
        site.recipes.drain = site.handlers[kind]
    labels = {"source": "a", "target": "b"}
    ticket = worker.accept(site.jobs, vm, kind, name="drain in time", labels=labels)
    with site.worker(attempts=5):
        until(lambda: guest.jobStats().get("data_processed"), TIMEOUT)
        [(loop, timer)] = timers
        loop.call_soon_threadsafe(timer.reschedule, 0)
        result = ending(site.jobs, vm, ticket)
        assert result == ("failed", "JobFailed", "the drain has taken more than an hour")
        assert (len(timers), guest.jobInfo()[0]) == (1, site.libvirt.VIR_DOMAIN_JOB_NONE)
        assert (site.guests("a"), site.guests("b")) == ({guest.name(): True}, {})
        site.wait_idle()


def test_step_after_a_push_backup_gets_the_whole_backup(site):
    guest = site.boot(devices=DISK.format(file=(disk := site.new_file(256))))
    target, seen = disk.with_suffix(".bak"), []

    def upload():
        seen.append((guest.jobInfo()[0], filecmp.cmp(disk, target, shallow=False)))

    handler = partial(site.recipes.back_up_and_upload, PUSH.format(file=target), upload)
    site.handlers["backup"] = handler
    ticket = worker.accept(site.jobs, guest.UUIDString(), "backup")
    with site.worker(attempts=1):
        assert ending(site.jobs, guest.UUIDString(), ticket) == DONE
    assert seen == [(site.libvirt.VIR_DOMAIN_JOB_NONE, True)]
    disk.unlink()
    target.unlink()
