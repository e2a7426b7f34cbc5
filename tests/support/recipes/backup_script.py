"""The rows for the guide's backup script, with virsh and a real guest."""

from __future__ import annotations

import json
import shlex
import shutil
import subprocess
import sys

from support.recipes import stall_copy
from support.recipes.command import Command
from support.recipes.examples import SCRIPTS
from support.recipes.recipe import SIGKILL
from support.under_exec import GUEST

PAGE = "docs/howto/libvirt.md"
BLOCK, EXTENTS = 64 * 1024, 200
DEVICE = """<disk type='file' device='{2}'><driver name='qemu' type='{1}'/><source file='{0}'/>
<target dev='{3}' bus='{4}'/></disk>"""
VIRSH = """#!/bin/sh
case "$1 $3" in
    "domblklist "*) point "before the disk list" && exec {virsh} "$@" ;;
    "backup-begin "*)
        point "before the copy" || exit 1
        case $STOP_AT in
            during*) stall-copy {virsh} "$@" ;;
            *) {virsh} "$@" ;;
        esac && touch begun && point "during the call that begins the copy" ;;
    "domjobinfo ") if [ -e begun ]; then point "during the copy" || exit 1; fi; exec {virsh} "$@" ;;
    *) exec {virsh} "$@" ;;
esac
"""
MKDIR = '#!/bin/sh\n[ "$1" != -m ] || echo $PPID >script.pid\ncommand -p mkdir "$@"\n'
MV = '#!/bin/sh\npoint "before the rename" && command -p mv "$@" && point "after the rename"\n'
QEMU_IMG = """#!/bin/sh
[ "$1" = convert ] || exec {qemu_img} "$@"
for copy; do :; done
echo incomplete >"$copy" && point "during the copy of ${{copy##*/}}" && exec {qemu_img} "$@"
"""


def create_image(path, kind, *writes, options=()):
    size = str(2 * EXTENTS * BLOCK)
    subprocess.run(["qemu-img", "create", "-qf", kind, *options, path, size], check=True)
    commands = [f"--cmd=write -q -P {each}" for each in writes]
    subprocess.run(["qemu-io", "-f", kind, *commands, path], check=True)
    path.chmod(0o666)
    return path


class BackupOfRunningGuest(Command):
    """The guest has a cloud image with a backing file, a raw second disk, and a CD-ROM.

    At the points "during ...", libvirt's copy is running, and would never end by itself.
    """

    name, platform = "backup.sh", "a real guest"
    sources = ((PAGE, "./backup.sh web-1"), (f"{SCRIPTS}/backup.sh", "# backup.sh"))
    is_running = True

    def __init__(self, scene, folder="backups"):
        super().__init__(scene)
        self.host = host = scene.fixture("qemu_host")
        (home := host.folder / f"scene {scene.folder.name}").mkdir()
        scene.stack.callback(shutil.rmtree, home)
        self.folder = home / folder
        self.folder.mkdir()
        self.folder.chmod(0o777)  # the private daemon is not root, and creates the files
        self.line = self.line.replace("/backups/web-1", shlex.quote(str(self.folder)))
        self.guest = host.conn.defineXML(GUEST.format(name="web-1", disk=self._devices(home)))
        self.vm, self.runs, self.was_killed = self.guest.UUIDString(), 0, False
        scene.stack.callback(self.guest.undefine)
        if self.is_running:
            self.guest.create()
        scene.stack.callback(lambda: self.guest.isActive() and self.guest.destroy())
        scene.variables["LIBVIRT_DEFAULT_URI"] = host.uri
        scene.write("backup.sh", self.texts[1])
        scene.write("bin/virsh", VIRSH.format(virsh=shutil.which("virsh")))
        scene.write("bin/qemu-img", QEMU_IMG.format(qemu_img=shutil.which("qemu-img")))
        scene.write("bin/mkdir", MKDIR)
        scene.write("bin/mv", MV)
        scene.write(
            "bin/stall-copy", f'#!/bin/sh\nexec {sys.executable} {stall_copy.__file__} "$@"\n'
        )

    def _devices(self, home):
        base = create_image(home / "base", "raw", f"90 0 {2 * EXTENTS * BLOCK}")
        # QEMU copies up to 64 extents at a time, before a limit of the bandwidth applies.
        extents = [f"17 {2 * number * BLOCK} {BLOCK}" for number in range(EXTENTS)]
        top = create_image(home / "top", "qcow2", *extents, options=("-b", base, "-F", "raw"))
        second = create_image(home / "größer", "raw", f"34 {BLOCK} {BLOCK}")
        self.disks = {"vda": (top, "qcow2"), "vdb": (second, "raw")}
        devices = [
            DEVICE.format(*disk, "disk", name, "virtio") for name, disk in self.disks.items()
        ]
        iso = create_image(home / "seed disk 1.iso", "raw", f"51 0 {BLOCK}")
        return "".join([*devices, DEVICE.format(iso, "raw", "cdrom", "hdc", "ide")])

    def write_as_guest(self):
        """Change each disk, so that no earlier copy equals it."""
        self.runs += 1
        write = f"write -q -P {self.runs} {8 * BLOCK} {BLOCK}"
        for number, (path, kind) in enumerate(self.disks.values()):
            if self.guest.isActive():
                for command in (write, "flush"):
                    request = f'qemu-io -d virtio-disk{number}/virtio-backend "{command}"'
                    self.scene.run(f"virsh qemu-monitor-command web-1 --hmp '{request}'")
            else:
                subprocess.run(["qemu-io", "-f", kind, "-c", write, path], check=True)

    def backups(self):
        return {each for each in self.folder.glob("*") if each.suffix != ".part"}

    def is_copying(self):
        return bool(self.guest.isActive() and self.guest.jobInfo()[0])

    def start(self, *, time_limit=False):
        self.write_as_guest()
        self.earlier, self.was_killed = self.backups(), False
        (self.scene.folder / "begun").unlink(missing_ok=True)
        return super().start(time_limit=time_limit)

    def interrupt(self, how, process):
        if self.guest.isActive() and self.scene.variables["STOP_AT"].startswith("during"):
            assert self.is_copying() or process.has_exited or "--hold" in process.output
        self.was_killed = how == SIGKILL
        super().interrupt(how, process)

    def is_whole(self):
        assert self.earlier <= self.backups(), "an earlier backup is lost"
        for backup in self.backups() - self.earlier:
            self._compare(backup)
        for xml in (self.guest.XMLDesc(), self.guest.XMLDesc(2)):  # running, and at the next start
            if not all(f"<source file='{path}'" in xml for path, _ in self.disks.values()):
                return False
        # A killed script cannot stop libvirt's copy, which only reads the guest's disks.
        return self.was_killed or not (self.is_copying() or list(self.folder.glob("*.part")))

    def check_that_it_says_so(self, _how, _process):
        raise AssertionError("the backup has left its VM locked")

    def check_result(self):
        assert len(self.backups() - self.earlier) == 1, "there is no new backup"

    def _compare(self, backup):
        assert sorted(each.name for each in backup.iterdir()) == ["vda.qcow2", "vdb.qcow2"]
        for name, (path, kind) in self.disks.items():
            copy = backup / f"{name}.qcow2"
            alone = {"driver": "qcow2", "backing": None, "file": {"filename": str(copy)}}
            compare = ["qemu-img", "compare", "-qU", "-f", kind, path, f"json:{json.dumps(alone)}"]
            assert subprocess.run(compare, check=False).returncode == 0, f"{name} differs"
            assert not copy.stat().st_mode & 0o077, "other users can read the copy"


class BackupOfStoppedGuest(BackupOfRunningGuest):
    name = "backup.sh of a stopped guest"
    is_running = False
