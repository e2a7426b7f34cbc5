"""The rows for Python examples that call libvirt. They use private daemons."""

from __future__ import annotations

import subprocess
import uuid
from contextlib import closing, suppress
from importlib import import_module

from support.recipes.program import WITHOUT_ABORT, Program, replaced
from support.recipes.scene import TIMEOUT
from support.servers import require_libvirt
from support.under_exec import DISK, GUEST
from support.wait import until

GUIDE = "docs/howto/libvirt.md"
CHANGES = (
    *("suspend", "resume", "setMemory", "setMaxMemory", "destroy", "create"),
    *("snapshotCreateXML", "save", "backupBegin", "migrate3"),
)
"""The calls that report points. An example that gains one of them is interrupted there too."""
PUSH = """<domainbackup><disks><disk name='vda' type='file'><target file='{}'/>
<driver type='raw'/></disk></disks></domainbackup>"""


class LibvirtProgram(Program):
    """An example that gets the names which its page has defined before: ``conn``, ``dom``, ..."""

    begins = 'distjob.libvirt.Domain, "job", "adopt"'
    uri: str

    def __init__(self, scene):
        super().__init__(scene)
        self.libvirt, self.conns = require_libvirt(), []

    def connect(self, uri):
        self.conns.append(conn := self.scene.stack.enter_context(closing(self.libvirt.open(uri))))
        return conn

    def example(self):
        return self.texts[0]

    def code(self):
        example = self.example()
        return f"""
import distjob.libvirt, instruments, libvirt
instruments.report_libvirt_calls(*{CHANGES})
conn = libvirt.open({self.uri!r})
raw = conn.lookupByUUIDString({self.vm!r})
jobs = distjob.connect("distjob.yaml")
domains = distjob.libvirt.Domains(jobs)
dom = domains.domain(raw)
{example}"""

    def finish(self, process):
        """Also do what ``distjob libvirt sync`` does on each host, because it can free the VM."""
        has_succeeded = super().finish(process)
        if self.scene.jobs.status(self.vm).long:
            until(lambda: not self.is_working(), TIMEOUT)
            domains = import_module("distjob.libvirt").Domains(self.scene.jobs)
            for orphan in domains.reconcile(*self.conns):
                assert orphan.ended or "check the guest" in orphan.reason, orphan.reason
        return has_succeeded

    def copies(self):
        """Return the guest on each host that knows it."""
        guests = [guest for conn in self.conns for guest in conn.listAllDomains()]
        return [guest for guest in guests if guest.UUIDString() == self.vm]

    @property
    def guest(self):
        [guest] = self.copies()
        return guest

    def is_working(self):
        active = [guest for guest in self.copies() if guest.isActive()]
        return any(guest.jobInfo()[0] != self.libvirt.VIR_DOMAIN_JOB_NONE for guest in active)

    def is_whole(self):
        states = [guest.state()[0] for guest in self.copies()]
        return states == [self.libvirt.VIR_DOMAIN_RUNNING] and not self.is_working()


class Grow(LibvirtProgram):
    name = "libvirt grow"
    sources = ((GUIDE, 'api="grow"'),)
    platform = "a real daemon with the test driver, because an idle guest has no balloon driver"
    interruptions = WITHOUT_ABORT

    def __init__(self, scene):
        super().__init__(scene)
        self.uri = scene.fixture("libvirtd").uri("test")
        guest = self.connect(self.uri).lookupByName("test")
        self.vm = guest.UUIDString()
        if guest.state()[0] == self.libvirt.VIR_DOMAIN_PAUSED:  # an earlier case has failed
            guest.resume()

    def start(self, *, time_limit=False):
        self.memory = self.guest.info()[2]
        return super().start(time_limit=time_limit)

    def is_working(self):
        return False  # the test driver has no jobs

    def check_result(self):
        assert self.guest.info()[2] == self.memory + 1024, "the guest has not grown by 1 MiB"


class GrowOnAsyncio(Grow):
    name = "libvirt asyncio"
    sources = ((GUIDE, "AsyncDomains"),)
    begins = 'distjob.libvirt.aio.AsyncDomain, "job"'


class ControlPlane(Grow):
    """One controller does one round, and serves no metrics."""

    name = "control-plane controller"
    sources = (("docs/examples/control-plane/controller.py", "def main"),)

    def code(self):
        self.scene.variables["LIBVIRT_URI"] = self.uri
        text = self.texts[0]
        for old, new in (
            ("ROUNDS = 20", "ROUNDS = 1"),
            ("CONTROLLERS = 3", "CONTROLLERS = 1"),
            ('Path("/marks")', 'Path(".")'),
            ("start_http_server(9464)", f"instruments.report_libvirt_calls(*{CHANGES})"),
            ("import libvirt", "import instruments, libvirt"),
            ("signal.pause()", "pass"),
        ):
            text = replaced(text, old, new)
        return text


class OnRealGuest(LibvirtProgram):
    """The guest runs on the first of two hosts. With ``has_disk``, its disk is full of `DATA`."""

    platform = "a real guest"
    has_disk = False
    DATA = b"\7" * (8 << 20)

    def __init__(self, scene):
        super().__init__(scene)
        daemons = scene.fixture("libvirt_pair")
        self.uris = [daemon.uri("qemu").replace("qemu:", "qemu+unix:") for daemon in daemons]
        self.uri, self.folder = self.uris[0], daemons[0].folder / "data"
        first, _ = map(self.connect, self.uris)
        disk = DISK.format(self.new_disk()) if self.has_disk else ""
        guest = first.defineXML(GUEST.format(name=uuid.uuid4().hex[:8], disk=disk))
        self.vm = guest.UUIDString()
        scene.stack.callback(self.remove_guest)
        guest.create()

    def new_file(self):
        """Return an unused path, which the daemon may write."""
        file = self.folder / uuid.uuid4().hex[:8]
        self.scene.stack.callback(file.unlink, missing_ok=True)
        return file

    def new_disk(self):
        raw, disk = self.new_file(), self.new_file()
        raw.write_bytes(self.DATA)
        subprocess.run(["qemu-img", "convert", "-f", "raw", "-O", "qcow2", raw, disk], check=True)
        disk.chmod(0o666)
        return disk

    def remove_guest(self):
        for guest in self.copies():
            with suppress(self.libvirt.libvirtError):
                guest.destroy()
            with suppress(self.libvirt.libvirtError):
                guest.undefineFlags(self.libvirt.VIR_DOMAIN_UNDEFINE_SNAPSHOTS_METADATA)

    def virsh(self, command):
        """Return a command for the host that has the guest."""
        uri = self.uris[self.conns.index(self.guest.connect())]
        return f"virsh -c '{uri}' {command} {self.vm}"

    def clean_up_command(self):
        """Resume the guest if it is paused."""
        is_paused = self.guest.state()[0] == self.libvirt.VIR_DOMAIN_PAUSED
        return self.virsh("resume") if is_paused else ""


class Resize(OnRealGuest):
    name = "libvirt resize"
    sources = ((GUIDE, 'api="resize"'),)
    has_disk = True

    def example(self):
        # A snapshot is named after the current second, so the next one could have the same name.
        for snapshot in self.guest.listAllSnapshots():
            snapshot.delete()
        self.size = self.guest.maxMemory() + 1024  # a snapshot of 4 GiB takes too long
        return replaced(self.texts[0], "4 * 1024 * 1024", str(self.size))

    def clean_up_command(self):
        return "" if self.guest.isActive() else self.virsh("start")

    def check_result(self):
        assert (self.guest.maxMemory(), self.guest.snapshotNum()) == (self.size, 1)


class Save(OnRealGuest):
    """The guest is whole if it runs, or if it is off and has a complete image."""

    name = "libvirt save"
    sources = ((GUIDE, 'dom.job("save"'),)

    def example(self):
        if not self.guest.isActive():
            self.restore()
        self.image = self.new_file()
        return replaced(self.texts[0], '"image"', repr(str(self.image)))

    def restore(self):
        self.conns[0].restoreFlags(str(self.image), None, self.libvirt.VIR_DOMAIN_SAVE_RUNNING)

    def is_saved(self):
        with suppress(self.libvirt.libvirtError):  # libvirt refuses an incomplete image
            return self.vm in self.conns[0].saveImageGetXMLDesc(str(self.image))
        return False

    def is_whole(self):
        return super().is_whole() if self.guest.isActive() else self.is_saved()

    def check_result(self):
        if not self.guest.isActive():
            self.restore()
        assert self.is_saved()
        assert super().is_whole()


class BackUp(OnRealGuest):
    name = "libvirt backup"
    sources = ((GUIDE, "def back_up"),)
    has_disk = True

    def example(self):
        target, self.uploaded = self.new_file(), self.new_file()
        upload = f"lambda: shutil.copy({str(target)!r}, {str(self.uploaded)!r})"
        return f"import shutil\n{self.texts[0]}\nback_up(dom, {PUSH.format(target)!r}, {upload})"

    def check_result(self):
        assert self.uploaded.read_bytes() == self.DATA


class MigrationHandOver(OnRealGuest):
    """One process is the controller of both hosts. The guest arrives paused."""

    name = "libvirt hand-over"
    sources = (("docs/reference/libvirt.md", '"arrived"'),)

    def example(self):
        source = self.conns.index(self.guest.connect())
        self.uri, self.target = self.uris[source], 1 - source
        flags = ("LIVE", "PAUSED", "PERSIST_DEST", "UNDEFINE_SOURCE")
        text = replaced(self.texts[0], "tcp:host-b", f"unix://{self.new_socket()}")
        return f"""
conn = target = libvirt.open({self.uris[self.target]!r})
uuid = {self.vm!r}
flags = {" | ".join(f"libvirt.VIR_MIGRATE_{flag}" for flag in flags)}
{text}"""

    def new_socket(self):
        return self.folder / f"{uuid.uuid4().hex[:8]}.sock"

    def check_result(self):
        assert self.guest.connect() is self.conns[self.target], "the guest has not moved"
