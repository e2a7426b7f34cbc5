"""The rows for the handlers of workers.

A handler runs in the worker program of the guide, under handler_process.py. A new worker replaces
one that was stopped or killed. Each step is interrupted after its effect, when its result is not
stored yet. A call also fails before its effect, and it fails in every attempt, because a retry
would hide a missing rollback.
"""

from __future__ import annotations

import atexit
import functools
import json
import re
import shlex
import sys
import time
import uuid
from contextlib import ExitStack, closing, suppress
from importlib import import_module
from pathlib import Path

from distjob import worker
from distjob.placement.host import Host
from support.fixtures.hosts import guest_xml
from support.libvirt_lab import DISK
from support.recipes.examples import ROOT, find
from support.recipes.recipe import ABORT, FAILURE, SIGKILL, SIGTERM, TIME_LIMIT, NoRecipe, Recipe
from support.recipes.scene import TIMEOUT
from support.servers.libvirt import (
    MORE_PORTS,
    PORTS,
    qemu_driver,
    require_libvirt,
    started_libvirtd,
)
from support.wait import until

GUIDE, REFERENCE = "docs/howto/workers.md", "docs/reference/workers.md"
DRAIN, SERVICE = "docs/examples/drain", "docs/examples/service"
WORKER_PROGRAM = GUIDE, "asyncio.run(main())"
DRAIN_HANDLERS = f"{DRAIN}/handlers.py", "async def drain("
MORE_HANDLERS = f"{DRAIN}/recipes.py", "async def resize("
HANDLER_PROCESS = Path(__file__).with_name("handler_process.py")


class Handler(Recipe):
    """A job that is accepted for the handler ``function``, which the row's `code` defines."""

    function: str
    vm, kind, job_name = "vm-42", "maintenance", "recipe"
    expected_state = "done"
    has_points_before_steps = False

    def __init__(self, scene):
        super().__init__(scene)
        self.labels, self.process, self.how = {}, None, None
        scene.variables["BEFORE_STEPS"] = "yes" * self.has_points_before_steps
        scene.variables["PYTHONDONTWRITEBYTECODE"] = "1"

    def code(self):
        """Return the page's block without the lines that run its demonstration."""
        return "import distjob\n" + self.texts[0].partition("asyncio.run(demo(")[0]

    def handlers(self):
        return f"{{{self.job_name!r}: {self.function}}}"

    def program(self):
        program = find(*WORKER_PROGRAM).text.replace('{"backup": back_up}', self.handlers())
        return f"{self.code()}\n{program}"

    def start_worker(self):
        self.scene.write("program.py", self.program())
        command = [sys.executable, "-P", str(HANDLER_PROCESS), "program.py"]
        self.process = self.scene.start(shlex.join(command))

    def start(self, *, time_limit=False):
        options = {"name": self.job_name, "labels": self.labels}
        self.ticket = worker.accept(self.scene.jobs, self.vm, self.kind, **options)
        if self.process is None:
            self.scene.variables["HAS_TIME_LIMIT"] = "yes" * time_limit
            self.start_worker()
        else:
            self.scene.write("repaired", "")
        return self.process

    def interrupt(self, how, process):
        self.how = how
        super().interrupt(how, process)
        if how == ABORT:
            self.scene.write("aborted", "")

    def await_time_limit(self, _process):
        self.scene.write("expired", "")

    def finish(self, process):
        if self.how in (SIGTERM, SIGKILL):
            assert process.wait() == 0 or self.how == SIGKILL, "the stop has failed"
            self.scene.expire_sessions_of(process)
            self.start_worker()
        self.how = None
        self.await_workers()
        return self.state == self.expected_state

    @property
    def state(self):
        return worker.outcome(self.scene.jobs, self.vm, self.ticket).state

    def jobs_by_vm(self):
        """Return the job and its delegated jobs, unless they have ended."""
        return {each.vm: each.long for each in self.scene.jobs.list() if each.long}

    def await_workers(self):
        def is_over():
            assert not self.process.has_exited, "the worker has exited"
            time.sleep(0.02)
            jobs = self.jobs_by_vm().values()
            return all(job.left and job.accepted and job.accepted.given_up for job in jobs)

        until(is_over, TIMEOUT)

    def is_locked(self):
        return super().is_locked() or bool(self.jobs_by_vm())

    def check_that_it_says_so(self, _how, _process):
        for vm in self.jobs_by_vm():
            advice = rf"{vm}.* is given up .* run 'distjob retry'"
            assert re.search(advice, self.process.output), "the log does not say what to do"

    def follow_advice(self):
        self.scene.write("repaired", "")
        for vm, job in self.jobs_by_vm().items():
            self.scene.run(f"distjob retry {vm} --ticket {job.accepted.ticket}")
        self.await_workers()

    def printed(self, *verbs):
        """Return the first word of each line that a worker has printed with one of these."""
        return re.findall(rf"(?m)^({'|'.join(verbs)}) ", self.scene.transcript())


# -- the guide and the reference ---------------------------------------------------------------


class BackupInSteps(Handler):
    name, platform, function = "back_up_in_steps", "the guide's stubs", "back_up_in_steps"
    sources = ((GUIDE, "async def back_up_in_steps"), WORKER_PROGRAM)

    def is_whole(self):
        return self.printed("taking", "deleting")[-1:] != ["taking"]

    def check_result(self):
        calls = " ".join(self.printed("taking", "uploading", "deleting"))
        assert re.search("taking( uploading)+( deleting)+$", calls), calls


class RollBack(Handler):
    name, platform, function = "the guide's resize", "the guide's stubs", "resize"
    sources = ((GUIDE, "async def resize"),)
    expected_state = "failed"  # the guide's host has too little memory
    STORED_GUEST = """
import json
from pathlib import Path

class StoredGuest(dict):
    def __setitem__(self, name, value):
        self.update({name: value})

    def update(self, changes):
        super().update(changes)
        Path("guest.json").write_text(json.dumps(self))

guest = StoredGuest(json.loads(Path("guest.json").read_text()))
"""

    def __init__(self, scene):
        super().__init__(scene)
        scene.write("guest.json", '{"GiB": 4, "on": true}')

    def code(self):
        return super().code() + self.STORED_GUEST

    def is_whole(self):
        return json.loads((self.scene.folder / "guest.json").read_text()) == {"GiB": 4, "on": True}

    def check_result(self):
        assert self.is_whole(), "the rollback has not restored the guest"


class Phases(Handler):
    name, platform, function = "export in phases", "the page's stubs", "export"
    sources = ((REFERENCE, "async def export"),)

    def code(self):
        return f"{super().code()}\nAsyncJobLease.set_phase = with_points(AsyncJobLease.set_phase)"

    def is_whole(self):
        return self.printed("copying", "uploading")[-1:] != ["copying"]

    def check_result(self):
        assert self.printed("copying", "uploading")[-2:] == ["copying", "uploading"]


# -- docs/examples/drain -----------------------------------------------------------------------


def until_exit(*contexts):
    """Enter servers that all runs share, because each start takes seconds."""
    stack = ExitStack()
    try:
        return [stack.enter_context(each) for each in contexts]
    finally:
        atexit.register(stack.close)


@functools.cache
def daemons():
    return until_exit(*(started_libvirtd(ports, qemu_driver()) for ports in (PORTS, MORE_PORTS)))


class OnHosts(Handler):
    """A handler of the drain example, with the hosts "a" and "b"."""

    platform, sources = "a real guest", (MORE_HANDLERS,)

    def __init__(self, scene):
        super().__init__(scene)
        self.libvirt, self.conns, hosts = require_libvirt(), {}, {}
        for name, daemon in zip("ab", daemons(), strict=True):
            uri = daemon.uri("qemu").replace("qemu:", "qemu+unix:")
            params = {"migrate_uri": f"unix://{daemon.folder}/incoming"}
            hosts[name] = {"uri": uri, "params": params}
            self.conns[name] = scene.stack.enter_context(closing(self.libvirt.open(uri)))
        scene.stack.callback(self.remove_guests)
        scene.variables["DRAIN_HOSTS"] = json.dumps(hosts)
        scene.write("handlers.py", find(*DRAIN_HANDLERS).text)
        scene.write("recipes.py", find(*MORE_HANDLERS).text)
        settings = json.loads(scene.config.read_text()) | {"limits": {"*/out": 2, "*/in": 2}}
        scene.config.write_text(json.dumps(settings))

    def code(self):
        return "from functools import partial\nimport handlers, recipes"

    def handlers(self):
        return "{n: partial(h, jobs) for n, h in (handlers.HANDLERS | recipes.HANDLERS).items()}"

    def boot(self, **options):
        self.guest = self.conns["a"].defineXML(guest_xml(uuid.uuid4().hex[:8], **options))
        self.guest.create()

    def states(self):
        """Return the state of the guest on each host that has a process for it."""
        active = self.libvirt.VIR_CONNECT_LIST_DOMAINS_ACTIVE
        return {
            host: "running" if guest.state()[0] == self.libvirt.VIR_DOMAIN_RUNNING else "paused"
            for host, conn in self.conns.items()
            for guest in conn.listAllDomains(active)
        }

    def remove_guests(self):
        for conn in self.conns.values():
            for guest in conn.listAllDomains():
                for remove in (guest.destroy, guest.undefine):
                    with suppress(self.libvirt.libvirtError):
                        remove()


class Resize(OnHosts):
    name = job_name = "resize"
    # libvirt shows no current size for a running guest that has no balloon driver.
    NOTE_SIZE_AT_START = """
import libvirt
from pathlib import Path

def create(guest, real_create=libvirt.virDomain.create):
    xml = guest.XMLDesc()
    result = real_create(guest)
    Path("started.xml").write_text(xml)
    return result

libvirt.virDomain.create = create
"""

    def __init__(self, scene):
        super().__init__(scene)
        self.boot()
        self.vm = self.guest.UUIDString()
        scene.write("started.xml", self.guest.XMLDesc())

    def code(self):
        return super().code() + self.NOTE_SIZE_AT_START

    def sizes(self):
        """Return the size with which the guest was started, and that of its next start."""
        started = (self.scene.folder / "started.xml").read_text()
        defined = self.guest.XMLDesc(self.libvirt.VIR_DOMAIN_XML_INACTIVE)
        return [int(re.search(r"(\d+)</currentMemory>", xml)[1]) for xml in (started, defined)]

    def start(self, *, time_limit=False):
        self.old = self.sizes()[1]
        self.new = self.old - 1024
        self.labels = {"host": "a", "KiB": str(self.new)}
        return super().start(time_limit=time_limit)

    def is_whole(self):
        size = self.new if self.state == "done" else self.old
        return self.states() == {"a": "running"} and self.sizes() == [size, size]

    def check_result(self):
        assert self.sizes() == [self.new, self.new]


class Backup(OnHosts):
    name = job_name = "back up"

    def __init__(self, scene):
        super().__init__(scene)
        self.disk, self.byte = daemons()[0].folder / "data" / uuid.uuid4().hex[:8], 0
        self.disk.write_bytes(bytes(1 << 20))
        self.disk.chmod(0o666)
        self.boot(devices=DISK.format(file=self.disk))
        self.vm, self.copy = self.guest.UUIDString(), scene.folder / "copy"
        self.labels = {"host": "a", "file": str(self.copy)}

    def write_as_guest(self):
        """Fill the disk with the next byte."""
        qemu = import_module("libvirt_qemu")
        self.byte += 1
        for request in (f"write -P {self.byte} 0 1M", "flush"):
            command = f'qemu-io -d virtio-disk0/virtio-backend "{request}"'
            qemu.qemuMonitorCommand(self.guest, command, qemu.VIR_DOMAIN_QEMU_MONITOR_COMMAND_HMP)

    def start(self, *, time_limit=False):
        self.write_as_guest()
        self.bytes_for_copy = {self.byte}
        return super().start(time_limit=time_limit)

    def interrupt(self, how, process):
        has_snapshot = any("snapshot" in point for point in self.scene.points)
        self.write_as_guest()  # the merge must keep this write
        if not has_snapshot:
            self.bytes_for_copy.add(self.byte)
        super().interrupt(how, process)

    def is_whole(self):
        for flags in (0, self.libvirt.VIR_DOMAIN_XML_INACTIVE):
            if re.findall("<source file='(.*?)'", self.guest.XMLDesc(flags)) != [str(self.disk)]:
                return False
        has_overlay = any(self.disk.parent.glob(f"{self.disk.name}.*"))
        has_all_writes = set(self.disk.read_bytes()) == {self.byte}
        return self.states() == {"a": "running"} and has_all_writes and not has_overlay

    def check_result(self):
        assert self.copy.read_bytes() in [bytes([each]) * (1 << 20) for each in self.bytes_for_copy]


class Drain(OnHosts):
    name = job_name = "drain"
    vm, sources = "a", (DRAIN_HANDLERS,)

    def __init__(self, scene):
        super().__init__(scene)
        self.boot()
        self.labels = {"target": "b"}

    def is_whole(self):
        return list(self.states().values()) == ["running"]

    def check_result(self):
        assert self.states() == {"b": "running"}


class DrainInTime(Drain):
    name = job_name = "drain in time"
    sources = (MORE_HANDLERS,)
    interruptions = (TIME_LIMIT,)  # the handler only adds its timeout to `drain`


class Recover(OnHosts):
    name = job_name = "recover"
    vm, platform = "a", "a real guest, without the hook: the test writes the dead host's claim"

    def __init__(self, scene):
        super().__init__(scene)
        xml = guest_xml("web-1")
        self.uuid = re.search("<uuid>(.*?)<", xml)[1]
        scene.write(f"{self.uuid}.xml", xml)
        scene.variables["GUEST_DEFINITIONS"] = str(scene.folder)
        Host(scene.jobs, "a").start(self.uuid, "web-1")
        self.labels = {"target": "b"}

    def is_whole(self):
        """Return whether the guest runs, or the next recovery would find it."""
        if self.scene.jobs.placement(self.uuid).hosts:
            return not self.states()
        return self.states() == {"b": "running"}

    def check_result(self):
        assert self.states() == {"b": "running"}


# -- docs/examples/service ---------------------------------------------------------------------


@functools.cache
def postgresql():
    [server] = until_exit(import_module("support.servers.sql").postgresql())  # needs the dev extra
    return server


class Migration(Handler):
    name, platform = "the service's migration", "PostgreSQL, and the example's simulated hypervisor"
    sources = (
        (f"{SERVICE}/worker.py", "async def migrate"),
        (f"{SERVICE}/hypervisor.py", "async def start"),
        (f"{SERVICE}/database.py", "async def fenced"),
    )
    vm, kind, job_name = "vm-1", "migration out", None

    def __init__(self, scene):
        super().__init__(scene)
        self.database, self.labels = postgresql().create(), {"target": "host-b"}
        self.database.query((ROOT / SERVICE / "schema.sql").read_text().replace("10 s", "0.4 s"))
        scene.variables |= {"PGHOST": "127.0.0.1", "PGPORT": str(self.database.port)}
        scene.variables |= {"PGUSER": "test", "PGDATABASE": self.database.name}
        scene.write("hypervisor.py", self.texts[1])
        scene.write("database.py", self.texts[2])
        settings = json.loads(scene.config.read_text()) | {"limits": {"*/out": 2, "*/in": 2}}
        scene.config.write_text(json.dumps(settings))

    def program(self):
        # A failure after the start of the transfer stands for a failing poll.
        points = "import hypervisor\nhypervisor.start = with_points(hypervisor.start)"
        return f"{points}\n{self.texts[0]}"

    def host(self):
        return self.database.query("SELECT host FROM vms WHERE name = %s", self.vm)[0][0]

    def is_whole(self):
        transfers = self.database.query("SELECT target, ends <= clock_timestamp() FROM latest")
        return (transfers or [("host-a", True)]) == [(self.host(), True)]

    def check_result(self):
        assert self.host() == "host-b"


def rows_for(row):
    """Split a row, so that only a failure is also tried before the effect of each step."""
    others = tuple(how for how in row.interruptions if how != FAILURE)
    yield type(row.__name__, (row,), {"interruptions": others})
    if FAILURE in row.interruptions:
        changes = {"interruptions": (FAILURE,), "has_points_before_steps": True}
        yield type(row.__name__, (row,), changes)


ROWS = BackupInSteps, RollBack, Phases, Resize, Backup, Drain, DrainInTime, Recover, Migration
RECIPES = [each for row in ROWS for each in rows_for(row)]
ONLY_ACCEPTS = "it accepts or aborts a job in one call, and a worker does the work"
NO_RECIPES = [
    NoRecipe(GUIDE, "async def demo", "the handler has one step, which prints a line"),
    NoRecipe(GUIDE, "router = APIRouter()", ONLY_ACCEPTS),
    NoRecipe(GUIDE, "async def copy_slowly", "the handler only reports its progress"),
    NoRecipe(GUIDE, "async def copy_in_time", "the handler has one step, which changes nothing"),
    NoRecipe(GUIDE, "async def back_up_all", "its one step delegates, as in the row of the drain"),
    NoRecipe(GUIDE, "distjob.worker.run(", "the handler has one step, which prints a line"),
    NoRecipe(f"{DRAIN}/service.py", "async def accept", ONLY_ACCEPTS),
    NoRecipe(f"{SERVICE}/api.py", "async def resize", "its only change is one SQL transaction"),
]
