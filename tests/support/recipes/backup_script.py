"""The rows for the guide's backup script, with virsh and a real guest."""

from __future__ import annotations

import json
import re
import shutil
import subprocess

import distjob
from support.recipes.command import Command
from support.recipes.examples import find

PAGE = "docs/howto/libvirt.md"
BLOCK = 64 * 1024
VIRSH = """#!/bin/sh
case $1 in
    domblklist) echo >>lists; point "before disk list $(wc -l <lists)" && exec {virsh} "$@" ;;
    domstate) point "before the state" && exec {virsh} "$@" ;;
    snapshot-create-as)
        point "before the snapshot" && {virsh} "$@" && guest-write && point "after the snapshot" ;;
    blockcommit)  # the client can also die while its block job is open
        point "before the merge" && {virsh} blockcommit "$2" vda --shallow --active --wait &&
            point "during the merge" && {virsh} blockjob "$2" vda --abort &&
            {virsh} "$@" && point "after the merge" ;;
    *) exec {virsh} "$@" ;;
esac
"""
CP = """#!/bin/sh
head -c 1000 "$1" >"$2" && point "during the copy" && command -p cp "$@" && point "after the copy"
"""
GUEST_WRITE = f"""#!/bin/sh -e
# Write a further block as the guest, and then count it. Each block is filled with its number.
block=$(wc -l <written)
write="write -P $((block + 1)) $((block * {BLOCK})) {BLOCK}"
virsh qemu-monitor-command web-1 --hmp "qemu-io -d virtio-disk0/virtio-backend \\"$write\\""
virsh qemu-monitor-command web-1 --hmp "qemu-io -d virtio-disk0/virtio-backend flush"
echo >>written
"""


def blocks_in(image):
    """Return how many of the guest's blocks the file has, without the help of a backing file."""
    options = {"driver": "qcow2", "backing": None, "file": {"filename": str(image)}}
    raw = image.with_name(f"{image.name}.raw")
    convert = ["qemu-img", "convert", "-U", f"json:{json.dumps(options)}", raw]
    assert subprocess.run(convert, check=False).returncode == 0, f"{image.name} is damaged"
    data, count = raw.read_bytes(), 0
    while data[count * BLOCK : (count + 1) * BLOCK] == bytes([count + 1]) * BLOCK:
        count += 1
    return count


class BackupOfRunningGuest(Command):
    name, platform = "backup.sh", "a real guest"
    sources = ((PAGE, "./backup.sh web-1"), (PAGE, "# backup.sh"))

    def __init__(self, scene):
        super().__init__(scene)
        host = scene.fixture("qemu_host")
        self.guest = host.define(disk=True)
        self.vm, self.disk = self.guest.UUIDString(), host.folder / f"{self.guest.name()}.qcow2"
        self.copy = scene.folder / "web-1.qcow2"
        self.guest.rename("web-1")
        scene.stack.callback(self.guest.undefineFlags, 2)  # with the metadata of snapshots
        self.guest.create()
        scene.stack.callback(lambda: self.guest.isActive() and self.guest.destroy())
        scene.variables["LIBVIRT_DEFAULT_URI"] = host.uri
        scene.write(re.search(r"\w+\.sh", self.line)[0], self.texts[1])
        scene.write("bin/virsh", VIRSH.format(virsh=shutil.which("virsh")))
        scene.write("bin/cp", CP)
        scene.write("bin/guest-write", GUEST_WRITE)
        scene.write("written", "")
        scene.run("guest-write")
        shutil.copy(self.disk, self.copy)  # the backup of the night before
        scene.run("guest-write")

    def written(self):
        return len((self.scene.folder / "written").read_text())

    def start(self, *, time_limit=False):
        self.written_before = self.written()
        return super().start(time_limit=time_limit)

    def is_whole(self):
        assert blocks_in(self.copy), "the earlier backup is lost"
        for xml in (self.guest.XMLDesc(), self.guest.XMLDesc(2)):  # running, and at the next start
            if re.findall("<source file='(.*?)'", xml) != [str(self.disk)] or "<mirror" in xml:
                return False
        return blocks_in(self.disk) >= self.written()

    def follow_advice(self):
        self.scene.write("merge.sh", find(PAGE, "# merge.sh").text)
        self.scene.run(find(PAGE, "./merge.sh web-1").text)

    def check_result(self):
        assert blocks_in(self.copy) >= self.written_before, "the backup lacks the guest's data"
        assert not list(self.disk.parent.glob(f"{self.disk.name}.top*")), "an overlay is left"


class BackupOfStoppedGuest(BackupOfRunningGuest):
    name = "backup.sh of a stopped guest"

    def __init__(self, scene):
        super().__init__(scene)
        self.guest.destroy()


class Merge(BackupOfRunningGuest):
    name = "merge.sh"
    sources = ((PAGE, "./merge.sh web-1"), (PAGE, "# merge.sh"))

    def start(self, *, time_limit=False):
        """Leave the guest as a killed backup does, and start the cleanup."""
        with distjob.connect(self.scene.config) as backup:
            lease = backup.begin_async(self.vm, "maintenance", on_owner_loss="orphan")
            overlay = f"--disk-only --no-metadata --diskspec vda,file={self.disk}.top"
            self.scene.run(f"{shutil.which('virsh')} snapshot-create-as web-1 {overlay}")
            self.scene.run("guest-write")
        assert lease.lost
        return super().start(time_limit=time_limit)

    def check_result(self):
        assert not list(self.disk.parent.glob(f"{self.disk.name}.top*")), "an overlay is left"
