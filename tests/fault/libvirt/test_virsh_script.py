"""The guide's backup script, with virsh and a real guest."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

import distjob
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
