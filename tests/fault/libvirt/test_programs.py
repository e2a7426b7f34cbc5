"""Programs of other projects, unmodified, change real guests under ``distjob libvirt exec``.

`make programs` installs those from PyPI, and distjob for Debian's Python. virtinst and
virtnbdbackup are Debian's packages.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import distjob
from support.plugins.processes import started
from support.servers import free_port, require_libvirt
from support.servers.plan import skip_missing_libvirt
from support.under_exec import (
    QemuHost,
    environment,
    exec_command,
    set_title,
    started_host,
    title_of,
    write_settings,
)
from support.wait import until

pytestmark = [pytest.mark.xdist_group("programs"), pytest.mark.timeout(600)]
ROOT = Path(__file__).parents[3]
PROGRAMS = ROOT / "build" / "programs"
KEEPALIVE = (5, 5)
NETWORK_BOOT, DISK_BOOT = "<boot dev='network'/>", "<boot dev='hd'/>"


class Outcome(NamedTuple):
    succeeded: bool
    output: str


class Programs:
    """Runs the programs. The action "edit" changes a guest's boot device, and "power" its state."""

    def __init__(self, host: QemuHost, folder: Path, wait: float, keepalive=None) -> None:
        self._uri, self._folder = host.uri, folder
        settings = {"sqlite": {"path": "jobs.db"}, "session": {"ttl": 63}, "job": {"wait": wait}}
        self.config = write_settings(folder / f"wait-{wait}.yaml", settings | {"history": True})
        self._exec = exec_command(self.config, keepalive)
        self._env = environment(HOME=folder, TMPDIR=folder, XDG_CACHE_HOME=folder, LC_ALL="C.UTF-8")

    def _run(self, *command: object, **variables: str) -> Outcome:
        done = subprocess.run(
            [*self._exec, *map(str, command)],
            env=self._env | variables, cwd=self._folder, text=True, check=False,
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )  # fmt: skip
        return Outcome(done.returncode == 0, done.stdout)

    def from_debian(self, name: str, *arguments: object) -> Outcome:
        if shutil.which(name) is None:
            skip_missing_libvirt(f"no {name}: install Debian's virtinst and virtnbdbackup")
        path = (ROOT, ROOT / "backends", PROGRAMS / "debian")  # this checkout before the copy
        return self._run(
            name, *arguments, PYTHONPATH=os.pathsep.join(map(str, path)), PATH="/usr/bin:/bin"
        )

    def virtinst(self, guest: Any, action: str) -> Outcome:
        edit = ("--connect", self._uri, guest.name(), "--edit", "--boot", "hd")
        more = () if action == "edit" else ("--no-define", "--start")
        return self.from_debian("virt-xml", *edit, *more)

    def ansible(self, guest: Any, action: str) -> Outcome:
        xml = guest.XMLDesc().replace(NETWORK_BOOT, DISK_BOOT)
        task = {"command": "define", "xml": xml} if action == "edit" else {"state": "destroyed"}
        return self._run(
            *(PROGRAMS / "bin/ansible", "localhost", "-c", "local", "-m", "community.libvirt.virt"),
            *("-a", json.dumps(task | {"uri": self._uri, "name": guest.name()})),
            ANSIBLE_HOME=str(self._folder),
            ANSIBLE_REMOTE_TMP=str(self._folder),
        )

    def nova(self, guest: Any, action: str) -> Outcome:
        script = ROOT / "tests/scripts/nova_host.py"
        return self._run(PROGRAMS / "bin/python", script, self._uri, guest.UUIDString(), action)

    def sushy(self, guest: Any, action: str) -> Outcome:
        port = free_port()
        server = [PROGRAMS / "bin/sushy-emulator", "-i", "127.0.0.1", "-p", str(port)]
        url = f"http://127.0.0.1:{port}/redfish/v1/"
        system = f"{url}Systems/{guest.UUIDString()}"
        with started([*self._exec, *server, "--libvirt-uri", self._uri], env=self._env):
            until(lambda: _request("GET", url).succeeded, 120)
            if action == "edit":
                return _request("PATCH", system, {"Boot": {"BootSourceOverrideTarget": "Hdd"}})
            reset = f"{system}/Actions/ComputerSystem.Reset"
            return _request("POST", reset, {"ResetType": "ForceOff"})


def _request(method: str, url: str, body: object = None) -> Outcome:
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"Content-Type": "application/json"}, method=method)
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as reply:
            return Outcome(succeeded=True, output=reply.read().decode())
    except urllib.error.HTTPError as error:
        with error:
            return Outcome(succeeded=False, output=error.read().decode())
    except OSError as error:
        return Outcome(succeeded=False, output=str(error))


@pytest.fixture(scope="module")
def host() -> Iterator[QemuHost]:
    if not (PROGRAMS / "debian").exists():
        skip_missing_libvirt("the programs are not installed: run make programs")
    with started_host(KEEPALIVE) as running:
        yield running


@pytest.fixture
def guest(host) -> Iterator[Any]:
    yield (guest := host.define(disk=True))
    with suppress(require_libvirt().libvirtError):  # it is not running
        guest.destroy()


@pytest.fixture
def programs(host, tmp_path) -> Programs:
    return Programs(host, tmp_path, wait=300, keepalive=KEEPALIVE)


@pytest.fixture
def jobs(programs) -> Iterator[distjob.Client]:
    with distjob.connect(programs.config) as client:
        yield client


each_program = pytest.mark.parametrize("name", ["virtinst", "ansible", "sushy", "nova"])


@each_program
def test_guest_is_untouched_beside_a_job_and_changed_without(
    name, host, guest, jobs, tmp_path
) -> None:
    run = getattr(Programs(host, tmp_path, wait=0.2), name)
    if name != "virtinst":  # virt-xml can start a guest, but not stop it
        guest.create()
    before = guest.state()
    with jobs.begin(guest.UUIDString(), "modify", api="other"):
        refused = run(guest, "power")
    assert not refused.succeeded
    assert "held by" in refused.output
    assert guest.state() == before

    done = run(guest, "power")
    assert done.succeeded, done.output
    assert guest.isActive() == (name == "virtinst")
    assert not jobs.list()


@each_program
def test_edit_that_races_with_a_holder_keeps_the_holders_change(
    name, programs, guest, jobs
) -> None:
    run, vm = getattr(programs, name), guest.UUIDString()
    with ThreadPoolExecutor() as pool, jobs.begin(vm, "modify"):
        edit = pool.submit(run, guest, "edit")
        until(lambda: edit.done() or jobs.status(vm).waiters, 300)
        set_title(guest, "the holder's")
    assert not edit.result().succeeded
    assert "has changed the definition since" in edit.result().output
    assert (title_of(guest), NETWORK_BOOT in guest.XMLDesc()) == ("the holder's", True)

    again = run(guest, "edit")
    assert again.succeeded, again.output
    assert (title_of(guest), NETWORK_BOOT in guest.XMLDesc()) == ("the holder's", False)


def test_virt_install_creates_a_guest_under_jobs(host, programs, jobs) -> None:
    done = programs.from_debian(
        *("virt-install", "--connect", host.uri, "--name", "new", "--memory", "32", "--import"),
        *("--osinfo", "generic", "--disk", "none", "--network", "none", "--graphics", "none"),
        *("--virt-type", "qemu", "--noautoconsole"),
    )
    assert done.succeeded, done.output
    guest = host.conn.lookupByName("new")
    assert guest.isActive()
    guest.destroy()
    assert {entry.job for entry in jobs.history(guest.UUIDString()).entries} >= {
        "modify",
        "async start",
    }


def test_virtnbdbackup_reads_a_pull_backup_under_its_job(host, programs, guest, jobs, tmp_path):
    guest.create()
    done = programs.from_debian(
        *(
            "virtnbdbackup",
            "-U",
            host.uri.replace("+unix", ""),  # it asks for a password after "qemu+"
            "-d",
            guest.name(),
            "-l",
            "full",
            "-o",
            tmp_path / "out",
        ),
        *("-S", host.folder, "-f", host.folder / "nbd"),
    )
    assert done.succeeded, done.output
    assert (tmp_path / "out" / "vda.full.data").exists()
    assert "async backup" in {entry.job for entry in jobs.history(guest.UUIDString()).entries}
    assert not jobs.list()
