"""The guide's backup script, with a real guest. test_interrupted_recipes.py has more cases."""

from __future__ import annotations

import os
import re
import shutil
import signal

import pytest

import distjob
from support.production import blocks_of
from support.recipes.backup_script import (
    BLOCK,
    DEVICE,
    BackupOfRunningGuest,
    BackupOfStoppedGuest,
    create_image,
)
from support.recipes.recipe import run_undisturbed
from support.recipes.scene import TIMEOUT, new_scene
from support.wait import until

pytestmark = pytest.mark.timeout(300)
both_states = pytest.mark.parametrize("row", [BackupOfRunningGuest, BackupOfStoppedGuest])


@pytest.fixture
def scene(qemu_host, tmp_path, request):  # the host must outlive the scene
    with new_scene(tmp_path / "scene", request) as scene:
        yield scene
        print(scene.transcript())


@pytest.fixture
def backup(scene):
    return BackupOfRunningGuest(scene)


def start_endless_copy(backup):
    """Return the process of ``run`` once the script polls a copy that never ends by itself."""
    backup.scene.variables["STOP_AT"] = "during the copy"
    process = backup.start()
    assert backup.scene.await_point(process)
    backup.scene.go_on()
    assert backup.is_copying()
    return process


def kill_script(backup):
    os.kill(int((backup.scene.folder / "script.pid").read_text()), signal.SIGKILL)


def assert_has_failed_without_a_trace(backup, process):
    assert not backup.finish(process)
    assert not backup.is_locked()
    assert backup.is_whole()
    assert backup.backups() == backup.earlier


@pytest.mark.second_tier
@pytest.mark.parametrize("how", ["Ctrl-C", "Ctrl-C held down", "hangup", "abort", "SIGKILL of run"])
def test_copy_has_stopped_when_the_next_job_begins(backup, how) -> None:
    process = start_endless_copy(backup)
    assert backup.is_locked()

    if how == "SIGKILL of run":
        process.popen.kill()
        until(lambda: not list(backup.folder.iterdir()), TIMEOUT)  # long before the TTL ends
        backup.finish(process)
    elif how == "abort":
        backup.scene.jobs.abort(backup.vm)
    elif how == "Ctrl-C held down":
        until(lambda: process.has_exited or os.killpg(process.popen.pid, signal.SIGINT), TIMEOUT)
    else:
        os.killpg(process.popen.pid, signal.SIGINT if how == "Ctrl-C" else signal.SIGHUP)

    with backup.scene.jobs.begin(backup.vm, "modify", wait=TIMEOUT):
        assert not backup.is_copying()
    assert_has_failed_without_a_trace(backup, process)
    run_undisturbed(backup)


@pytest.mark.second_tier
def test_next_backup_replaces_the_copy_of_a_killed_script(backup) -> None:
    process = start_endless_copy(backup)
    kill_script(backup)

    assert not backup.finish(process)

    assert (backup.is_copying(), backup.is_locked(), backup.backups()) == (True, False, set())
    run_undisturbed(backup)


def test_libvirt_refuses_a_snapshot_during_the_copy_of_a_killed_script(backup) -> None:
    process = start_endless_copy(backup)
    kill_script(backup)
    backup.finish(process)

    snapshot = backup.scene.start("virsh snapshot-create-as web-1 --disk-only --no-metadata")

    assert snapshot.wait() == 1
    assert "cannot acquire state change lock" in snapshot.output


@pytest.mark.parametrize("fault", ["failed poll", "power-off", "restart"])
def test_result_of_an_earlier_backup_does_not_count(backup, scene, fault) -> None:
    target = f"<target file='{backup.folder.parent}/other'/>"
    backup.folder.parent.chmod(0o777)
    disks = f"<disks><disk name='vdb' type='file'>{target}</disk></disks>"
    backup.guest.backupBegin(f"<domainbackup>{disks}</domainbackup>", None)
    until(lambda: not backup.is_copying(), TIMEOUT)
    scene.variables["STOP_AT"] = "during the copy"
    process = backup.start()
    assert scene.await_point(process)

    if fault != "failed poll":
        backup.guest.destroy()
    if fault == "restart":
        backup.guest.create()
    scene.go_on(fail=fault == "failed poll")

    assert_has_failed_without_a_trace(backup, process)


@pytest.mark.parametrize("command", ["domjobabort", "destroy"])
def test_copy_that_libvirt_has_ended_early_is_no_backup(backup, command) -> None:
    process = start_endless_copy(backup)

    backup.scene.run(f"virsh {command} web-1")

    assert_has_failed_without_a_trace(backup, process)
    run_undisturbed(backup)


@pytest.mark.second_tier
@both_states
def test_backup_succeeds_again_once_its_folder_is_back(scene, row) -> None:
    backup = row(scene)
    away = backup.folder.rename(backup.folder.with_name("away"))

    assert_has_failed_without_a_trace(backup, backup.start())

    away.rename(backup.folder)
    run_undisturbed(backup)


def test_backup_succeeds_again_once_qemu_can_use_its_folder(backup) -> None:
    backup.folder.chmod(0o500)

    assert_has_failed_without_a_trace(backup, backup.start())

    assert "Permission denied" in backup.process.output
    backup.folder.chmod(0o777)
    run_undisturbed(backup)


@both_states
def test_backup_into_a_folder_with_special_characters_prints_nothing(scene, row) -> None:
    run_undisturbed(backup := row(scene, """Eve's "R&D" <ü>, a\\n $b *"""))

    assert backup.process.output.splitlines()[1:] == []  # so cron sends no mail


SCSI = "<controller type='scsi' model='virtio-scsi'/>"
LUN = """<disk type='block' device='lun'><driver name='qemu' type='raw'/><source dev='{}'/>
<target dev='sda' bus='scsi'/></disk>"""
FLOPPY = """<disk type='file' device='floppy'><driver name='qemu' type='raw'/><source file='{}'/>
<target dev='fda'/></disk><disk type='file' device='floppy'><target dev='fdb'/></disk>"""
READ_ONLY = DEVICE.format("{}", "raw", "disk", "vdc", "virtio").replace("</d", "<readonly/></d")
VOLUME = """<disk type='volume' device='disk'><driver name='qemu' type='raw'/>
<source pool='default' volume='backup.sh'/><target dev='vdc'/></disk>"""
"""The volume has the name of a file in the script's working directory."""
NETWORK = """<disk type='network' device='disk'><driver name='qemu' type='raw'/>
<source protocol='nbd'><host transport='unix' socket='{}'/></source><target dev='vdc'/></disk>"""
HOST_DEVICE = """<hostdev mode='subsystem' type='scsi'><source><adapter name='scsi_host99'/>
<address bus='0' target='0' unit='0'/></source></hostdev>"""
UNNAMED_BACKING_FILE = """<disk type='file' device='disk'><driver name='qemu' type='qcow2'/>
<source file='{0}'/><target dev='vdc'/>
<backingStore type='file'><format type='raw'/><source file='{0}.base'/></backingStore></disk>"""


def new_image(backup, kind="raw"):
    return create_image(backup.folder.with_name("third"), kind, f"68 0 {BLOCK}")


def redefine(backup, change):
    """Change the XML of the guest's definition, and restart the guest if it runs."""
    backup.host.conn.defineXML(change(backup.guest.XMLDesc(2)))
    if backup.guest.isActive():
        backup.guest.destroy()
        backup.guest.create()


def add_devices(backup, devices):
    redefine(backup, lambda xml: xml.replace("</devices>", f"{devices}</devices>"))


def assert_is_refused(backup, reason):
    process = backup.scene.start(backup.line)
    assert not backup.finish(process)
    assert reason in process.output
    assert not backup.is_locked()
    assert not list(backup.folder.iterdir())


@pytest.mark.second_tier
@pytest.mark.parametrize(
    ("row", "target", "devices"),
    [
        pytest.param(BackupOfStoppedGuest, "sda", SCSI + LUN, id="LUN"),
        pytest.param(BackupOfStoppedGuest, "fda", FLOPPY, id="floppy-stopped"),
        pytest.param(BackupOfRunningGuest, "fda", FLOPPY, id="floppy-running"),
        pytest.param(BackupOfRunningGuest, "vdc", READ_ONLY, id="read-only"),
    ],
)
def test_other_kind_of_disk_is_copied(scene, row, target, devices) -> None:
    backup = row(scene)
    add_devices(backup, devices.format(image := new_image(backup)))

    scene.run(backup.line)

    [folder] = backup.backups()
    assert {copy.stem for copy in folder.iterdir()} == {"vda", "vdb", target}
    scene.run(f"{shutil.which('qemu-img')} compare -U '{image}' '{folder}/{target}.qcow2'")


@pytest.mark.second_tier
@pytest.mark.parametrize(
    ("devices", "reason"),
    [
        pytest.param(VOLUME, "vdc is a volume disk", id="volume"),
        pytest.param(SCSI + HOST_DEVICE, "SCSI host device", id="host device"),
        pytest.param(UNNAMED_BACKING_FILE, "does not name its backing file", id="backing file"),
    ],
)
def test_stopped_guest_with_a_disk_that_cannot_be_copied_is_refused(scene, devices, reason) -> None:
    backup = BackupOfStoppedGuest(scene)
    add_devices(backup, devices.format(new_image(backup, "qcow2")))

    assert_is_refused(backup, reason)


@pytest.mark.parametrize("kind", ["volume", "network", "backing file"])
def test_refused_disk_is_copied_once_the_guest_runs(scene, kind) -> None:
    backup = BackupOfStoppedGuest(scene)
    image = new_image(backup)
    if kind == "volume":
        target = f"<target><path>{image.parent}</path></target>"
        pool = backup.host.conn.storagePoolCreateXML(
            f"<pool type='dir'><name>p</name>{target}</pool>"
        )
        scene.stack.callback(pool.destroy)
        devices = VOLUME.replace("default", "p").replace("backup.sh", image.name)
    elif kind == "network":
        socket = backup.host.folder / "nbd"
        scene.start(f"qemu-nbd --persistent -f raw --socket '{socket}' '{image}'")
        until(socket.exists, TIMEOUT)
        socket.chmod(0o666)
        devices = NETWORK.format(socket)
    else:
        top, image = image, image.rename(f"{image}.base")
        devices = UNNAMED_BACKING_FILE.format(create_image(top, "qcow2", f"0 {BLOCK} {BLOCK}"))
    add_devices(backup, devices)
    assert_is_refused(backup, "start the guest first")

    backup.guest.create()
    scene.run(backup.line)

    [folder] = backup.backups()
    scene.run(f"qemu-io -r -c 'read -P 68 0 {BLOCK}' '{folder}/vdc.qcow2'")


def test_backing_file_that_both_the_image_and_the_definition_name_is_copied(scene) -> None:
    backup = BackupOfRunningGuest(scene)
    with_chain = backup.guest.XMLDesc()
    backup.guest.destroy()
    backup.host.conn.defineXML(with_chain)
    assert "<backingStore type=" in backup.guest.XMLDesc()

    run_undisturbed(backup)


@pytest.mark.second_tier
@both_states
def test_guest_without_a_disk_is_refused(scene, row) -> None:
    backup = row(scene)
    redefine(backup, lambda xml: re.sub(r"(?s)<disk type='file' device='disk'.*?</disk>", "", xml))

    assert_is_refused(backup, "it has no disk")


@pytest.mark.second_tier
def test_running_guest_with_a_lun_is_refused(backup, scene) -> None:
    """QEMU starts only with a real SCSI device, so virsh reports an ordinary disk as a LUN."""
    relabel = "sed -E 's/ disk( +vdb)/ lun\\1/'"
    scene.write("bin/virsh", f'#!/bin/sh\n{shutil.which("virsh")} "$@" | {relabel}\n')

    assert_is_refused(backup, "vdb is a LUN")


@pytest.mark.second_tier
@pytest.mark.parametrize("has_other_disks", [False, True])
def test_saved_guest_is_refused_only_if_its_definition_lacks_a_disk(
    backup, scene, has_other_disks
) -> None:
    if has_other_disks:
        scene.run("virsh detach-disk web-1 vdb --config")
    backup.guest.managedSave()
    scene.stack.callback(
        lambda: backup.guest.hasManagedSaveImage() and backup.guest.managedSaveRemove()
    )

    if has_other_disks:
        assert_is_refused(backup, "its saved state has other disks")
        backup.guest.create()
        scene.run(backup.line)
        assert {copy.stem for copy in backup.folder.glob("*/*")} == {"vda", "vdb"}
    else:
        run_undisturbed(backup)


@pytest.mark.second_tier
@both_states
def test_copies_are_flushed_before_the_rename_and_the_rename_before_the_end(scene, row) -> None:
    backup = row(scene)
    for name in "sync", "mv":
        log = f'for each; do echo "{name} ${{each##*/}}"; done >>calls'
        scene.write(f"bin/{name}", f'#!/bin/sh\n{log}\ncommand -p {name} "$@"\n')

    run_undisturbed(backup)

    calls = (scene.folder / "calls").read_text().splitlines()
    assert calls[:4] == ["sync vda.qcow2", "sync vdb.qcow2", "sync web-1.part", "mv -T"]
    assert calls[-1] == "sync backups"


@pytest.mark.second_tier
def test_copy_that_cannot_be_flushed_is_no_backup(backup, scene) -> None:
    scene.write("bin/sync", '#!/bin/sh\n[ "${1##*/}" != vda.qcow2 ]\n')

    assert_has_failed_without_a_trace(backup, backup.start())


def test_backups_in_quick_succession_are_all_kept(scene) -> None:
    backup = BackupOfStoppedGuest(scene)
    script = backup.line.partition(" -- ")[2]

    scene.run(f'sh -ec "for run in 1 2 3 4 5; do {script}; done"')

    assert len(backup.backups()) == 5


def test_paused_guest_is_copied_and_stays_paused(backup) -> None:
    backup.guest.suspend()
    state = backup.guest.state()

    run_undisturbed(backup)

    assert backup.guest.state() == state


@pytest.mark.parametrize("release", ["0.8.0", "0.9.0"])
def test_upgrade_steps_clean_up_after_the_old_script(backup, scene, release) -> None:
    hold, merge, discard = blocks_of("../CHANGELOG.md", "Clean up after the old backup script")
    disk, _ = backup.disks["vda"]
    disk.parent.chmod(0o777)
    for overlay in (f"{disk}.top", f"{disk}.top.top"):
        specs = f"--diskspec 'vda,file={overlay}' --diskspec vdb,snapshot=no"
        scene.run(f"virsh snapshot-create-as web-1 --disk-only --no-metadata {specs}")
    backup.write_as_guest()
    scene.run("virsh blockcommit web-1 vda --shallow --active --wait")  # an interrupted merge
    if release == "0.9.0":
        with distjob.connect(scene.config) as old:
            lease = old.begin_async(backup.vm, "maintenance", on_owner_loss="orphan")
        assert lease.lost
        assert backup.vm in scene.run("distjob ls --orphans")
    else:
        scene.run(hold)
    scene.write("merge", f"#!/bin/sh\n{merge}")

    scene.run("./merge")
    assert backup.is_locked()
    scene.run(discard)

    assert ".top" not in scene.run("virsh domblklist web-1")
    scene.run(f"qemu-io -rU -c 'read -P 1 512k 64k' '{disk}'")  # the write into the overlay
    run_undisturbed(backup)
