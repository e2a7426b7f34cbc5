"""The guide's backup script, with a real guest. test_interrupted_recipes.py interrupts it."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

import distjob
from support.recipes.backup_script import PAGE, BackupOfRunningGuest
from support.recipes.examples import find
from support.recipes.recipe import run_undisturbed
from support.recipes.scene import new_scene
from support.under_exec import environment, started_host, write_settings
from support.wait import until

GUIDE = Path(__file__).parents[3] / "docs/howto/libvirt.md"
PAUSING_CP = '#!/bin/sh\necho copying; read line; command -p cp "$@"\n'


def test_one_job_covers_all_steps_of_the_backup_script(tmp_path, start) -> None:
    script, command = re.findall(r"```sh\n([^`]*backup\.sh[^`]*)```", GUIDE.read_text())
    for name, text in (("backup.sh", script), ("cp", PAUSING_CP)):
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
    settings = {"sqlite": {"path": "jobs.db"}, "session": {"ttl": 120}}
    config = write_settings(tmp_path / "distjob.yaml", settings)
    path = f"{tmp_path}:{Path(sys.executable).parent}:{os.environ['PATH']}"
    with started_host((5, 5)) as host, distjob.connect(config) as jobs:
        guest = host.define(disk=True)
        vm, disk = guest.UUIDString(), host.folder / f"{guest.name()}.qcow2"
        guest.rename("web-1")
        guest.create()
        with jobs.begin(vm, "modify"):
            backup = start(
                ["sh", "-c", command], cwd=tmp_path, text=True,
                env=environment(DISTJOB_CONFIG=config, LIBVIRT_DEFAULT_URI=host.uri, PATH=path),
                stdin=subprocess.PIPE, stdout=subprocess.PIPE,
            )  # fmt: skip
            until(lambda: jobs.status(vm).waiters, 100)
            assert "<backingStore type" not in guest.XMLDesc()

        assert "copying\n" in backup.stdout
        assert "<backingStore type" in guest.XMLDesc()
        with pytest.raises(distjob.JobTimeout):
            jobs.begin(vm, "modify", wait=0)

        backup.communicate("\n")
        assert backup.returncode == 0
        assert re.findall("<source file='(.*?)'", guest.XMLDesc()) == [str(disk)]
        subprocess.run(["qemu-img", "check", "-q", tmp_path / "web-1.qcow2"], check=True)
        assert not jobs.list()
        guest.destroy()


@pytest.fixture
def backup(tmp_path, request):
    """Provide the recipe with its process, which stands in the middle of its copy."""
    with new_scene(tmp_path / "scene", request) as scene:
        recipe = BackupOfRunningGuest(scene)
        scene.variables["STOP_AT"] = "during the copy"
        assert scene.await_point(recipe.start())
        yield recipe


@pytest.mark.second_tier
def test_backup_refuses_a_leftover_overlay_after_the_job_was_discarded(backup) -> None:
    backup.process.kill_all()
    backup.scene.go_on()
    backup.finish(backup.process)
    backup.discard()
    earlier_copy = backup.copy.read_bytes()

    assert not backup.finish(backup.start())

    assert backup.copy.read_bytes() == earlier_copy
    assert backup.is_locked()
    overlay = f"vda,file={backup.disk}.top.top"  # 0.8.0's script could leave several
    options = f"--disk-only --no-metadata --diskspec {overlay}"
    backup.scene.run(f"virsh snapshot-create-as web-1 {options}")
    backup.scene.write("merge.sh", find(PAGE, "# merge.sh").text)
    backup.scene.run(re.search(r"still on an overlay\. Run: (.*)", backup.process.output)[1])
    run_undisturbed(backup)


@pytest.mark.second_tier
@pytest.mark.parametrize("unfit", ["backing file", "second disk", "folder"])
def test_backup_that_cannot_be_complete_fails_and_changes_nothing(tmp_path, request, unfit) -> None:
    with new_scene(tmp_path / "scene", request) as scene:
        backup = BackupOfRunningGuest(scene)
        earlier_copy, other = backup.copy.read_bytes(), backup.disk.with_name("other.img")
        if unfit == "backing file":
            scene.run("virsh snapshot-create-as web-1 own --disk-only")
        elif unfit == "second disk":
            other.write_bytes(bytes(4096))
            other.chmod(0o666)
            scene.run(f"virsh attach-disk web-1 {other} vdb --config")
            backup.guest.destroy()
            backup.guest.create()
        else:
            (scene.folder / "backups").mkdir()
            backup.line = backup.line.replace("web-1.qcow2", "backups")
        files = scene.run("virsh domblklist web-1")

        assert not backup.finish(backup.start())

        assert scene.run("virsh domblklist web-1") == files
        assert backup.copy.read_bytes() == earlier_copy


def test_guest_that_is_powered_off_during_the_backup_stays_locked_until_the_merge(backup) -> None:
    with backup.scene.jobs.begin(backup.vm, "destroy"):
        backup.guest.destroy()
    backup.scene.go_on()

    assert not backup.finish(backup.process)

    assert backup.is_locked()
    backup.scene.run(re.search(r"start it first with `(.*?)`", GUIDE.read_text())[1])
    backup.follow_advice()
    run_undisturbed(backup)
