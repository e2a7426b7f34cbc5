"""The runbooks find the job of a real guest on a host without the hook."""

import re
import shlex
import shutil
import sys
from pathlib import Path

import pytest

import distjob
from support.runbooks import Runbook, Terminal
from support.under_exec import write_settings

pytestmark = pytest.mark.timeout(300)


@pytest.fixture
def config(tmp_path):
    settings = {"sqlite": {"path": str(tmp_path / "jobs.db")}, "job": {"wait": 1}}
    return write_settings(tmp_path / "distjob.yaml", settings | {"session": {"ttl": 120}})


@pytest.fixture
def terminal(qemu_host, config, tmp_path):
    """Provide a shell like root's: virsh reaches the daemon without LIBVIRT_DEFAULT_URI."""
    virsh = shlex.join([shutil.which("virsh"), "--connect", qemu_host.uri])
    (tmp_path / "virsh").write_text(f'#!/bin/sh\nexec {virsh} "$@"\n')
    (tmp_path / "virsh").chmod(0o755)
    path = f"{tmp_path}:{Path(sys.executable).parent}:/usr/bin:/bin"
    return Terminal(config, has_guests=True, PATH=path, LIBVIRT_AUTOSTART="0")


@pytest.mark.parametrize("state", ["running", "shut off"])
def test_runbook_sees_and_frees_the_job_on_the_uuid(qemu_host, config, terminal, state):
    guest = qemu_host.define()
    guest.rename("web-1")
    if state == "running":
        guest.create()
    book = Runbook("A VM is locked", terminal)
    with distjob.connect(config) as jobs:
        backup = jobs.begin_async(guest.UUIDString(), "backup", on_owner_loss="orphan")

        assert "async backup" in book.run("status")
        book.run("echo ok", codes=(75,))
        assert "async backup" in book.run("status", VM="web-1")
        book.run("echo ok", codes=(75,), VM="web-1")

        backup.detach()
        book.run("discard", TICKET=re.search(r"ticket\s+([\w.-]+)", book.run("status"))[1])
        book.check()
