"""The guide's backup script, with a real guest. test_interrupted_recipes.py has more cases."""

from __future__ import annotations

import os
import signal

import pytest

import distjob
from support.production import blocks_of
from support.recipes.backup_script import BackupOfRunningGuest, BackupOfStoppedGuest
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
@pytest.mark.parametrize("how", ["Ctrl-C", "Ctrl-C held down", "hangup", "SIGKILL of run"])
def test_copy_has_stopped_when_the_next_job_begins(backup, how) -> None:
    process = start_endless_copy(backup)
    assert backup.is_locked()

    if how == "SIGKILL of run":
        process.popen.kill()
        until(lambda: not list(backup.folder.iterdir()), TIMEOUT)  # long before the TTL ends
        backup.finish(process)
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
