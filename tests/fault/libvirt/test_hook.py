"""deploy/libvirt/distjob-hook, run with the arguments, environment and XML that libvirt passes."""

from __future__ import annotations

import fcntl
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

import distjob
from distjob.config import load, open_backend
from distjob.placement.host import Host
from distjob.placement.rules import PLACEMENT
from distjob.store import ABSENT
from support.cli import invoke
from support.servers import Libvirtd, require_libvirt
from support.wait import until

pytestmark = pytest.mark.xdist_group("libvirt")
HOOK = Path(__file__).parent.parent.parent.parent / "deploy" / "libvirt" / "distjob-hook"


class HookRunner:
    """Installs the hook in ``folder``, and runs it as libvirt would for one guest."""

    def __init__(self, daemon: Libvirtd, folder: Path, **settings: str) -> None:
        guest = require_libvirt().open(daemon.uri("test")).lookupByName("test")
        self.vm = guest.UUIDString()
        self.xml = guest.XMLDesc()
        (folder / "qemu.d").mkdir()
        self._hook = shutil.copy(HOOK, folder / "qemu.d" / "distjob")
        self.definition = folder / "test.xml"
        settings = {
            "DISTJOB": str(Path(sys.executable).parent / "distjob"),
            "DISTJOB_HOST": "host-b",
            "DISTJOB_HOOK_PATIENCE": "50",
            "DISTJOB_HOOK_STATE": str(folder / "state"),
            "DISTJOB_HOOK_DEFINITIONS": str(folder),
        } | settings
        lines = [f"{name}={shlex.quote(value)}\n" for name, value in settings.items()]
        (folder / "distjob.conf").write_text("".join(lines))

    def run(self, operation: str, name: str = "test") -> tuple[int, str]:
        """Run the hook and return its exit status and stderr. Only ``migrate`` may change `xml`."""
        result = subprocess.run(
            [self._hook, name, *operation.split(), "-"],
            input=self.xml,
            env={"LC_ALL": "C", "PATH": "/usr/bin:/bin", "HOME": "/"},
            capture_output=True,
            text=True,
            check=False,
            timeout=60,
        )
        if operation.startswith("migrate"):
            self.xml = result.stdout
        else:
            assert result.stdout == ""
        return result.returncode, result.stderr


def test_a_guest_starts_only_under_a_job(libvirtd: Libvirtd, tmp_path: Path) -> None:
    settings = tmp_path / "distjob.yaml"
    settings.write_text(f"sqlite: {{path: {tmp_path / 'jobs.db'}}}\n")
    hook = HookRunner(libvirtd, tmp_path, DISTJOB_CONFIG=str(settings))
    with distjob.connect(settings) as jobs:
        status, stderr = hook.run("prepare begin")
        assert status == 1
        assert f"no job is held that allows starting test ({hook.vm})" in stderr
        assert hook.run("reconnect begin") == (0, "")
        with jobs.begin_async(hook.vm, "start"):
            assert hook.run("prepare begin") == (0, "")
        with jobs.begin_async(hook.vm, "save"):
            assert hook.run("prepare begin")[0] == 1
        with jobs.begin(hook.vm, "query", agent="modify"):
            assert hook.run("prepare begin")[0] == 1
        with jobs.begin(hook.vm, "modify", agent="modify"):
            assert hook.run("prepare begin") == (0, "")


@pytest.mark.parametrize(("choice", "status"), [("refuse", 1), ("allow", 0)])
def test_unreachable_store_refuses_or_allows_the_start_as_configured(
    libvirtd: Libvirtd, tmp_path: Path, choice: str, status: int
) -> None:
    settings = tmp_path / "distjob.yaml"
    settings.write_text(f"backend: redis\nredis: {{url: 'unix://{tmp_path}/missing.sock'}}\n")
    choices = {"DISTJOB_CONFIG": str(settings), "DISTJOB_HOOK_NO_STORE": choice}
    hook = HookRunner(libvirtd, tmp_path, **choices)
    exit_status, stderr = hook.run("prepare begin")
    assert exit_status == status
    assert f"of test ({hook.vm}) from the store; DISTJOB_HOOK_NO_STORE={choice}" in stderr


@pytest.fixture
def config(tmp_path: Path) -> str:
    file = tmp_path / "distjob.yaml"
    file.write_text(f"sqlite: {{path: {tmp_path / 'jobs.db'}}}\nsession: {{ttl: 60}}\n")
    return str(file)


@pytest.fixture
def jobs(config: str) -> Iterator[distjob.Client]:
    with distjob.connect(config) as client:
        yield client


def test_a_snapshot_job_and_a_hold_allow_a_start(libvirtd, tmp_path, config, jobs) -> None:
    hook = HookRunner(libvirtd, tmp_path, DISTJOB_CONFIG=config)
    with jobs.begin_async(hook.vm, "snapshot"):
        assert hook.run("prepare begin") == (0, "")
    assert invoke("hold", hook.vm, "--reason", "new disk", "--config", config).exit_code == 0
    assert hook.run("prepare begin") == (0, "")


def test_the_advice_does_not_put_the_name_into_a_command(libvirtd, tmp_path, config) -> None:
    hook = HookRunner(libvirtd, tmp_path, DISTJOB_CONFIG=config)
    _, stderr = hook.run("prepare begin", "-web $(date)")
    assert "starting '-web $(date)'" in stderr
    assert stderr.endswith(f"distjob run --async start {hook.vm} -- virsh start {hook.vm}\n")


def test_the_placement_check_can_be_turned_off(libvirtd, tmp_path, config, jobs) -> None:
    hook = HookRunner(libvirtd, tmp_path, DISTJOB_CONFIG=config, DISTJOB_HOOK_PLACEMENT="no")
    Host(jobs, "host-a").start(hook.vm, "test")
    with jobs.begin(hook.vm, "modify"):
        assert hook.run("prepare begin") == (0, "")
    assert jobs.placement(hook.vm).hosts == ("host-a",)


@pytest.mark.parametrize("between", ["failed", "saved", "released", "other thread", "11 s"])
def test_a_start_that_only_follows_a_migration_is_refused(
    libvirtd, tmp_path, config, jobs, between
) -> None:
    """Real daemons admit live migrations in test_placement.py."""
    settings = {"DISTJOB_HOOK_REQUIRE_JOB": "no", "DISTJOB_HOOK_NO_STORE": "allow"}
    hook = HookRunner(libvirtd, tmp_path, DISTJOB_CONFIG=config, **settings)
    Host(jobs, "host-a").start(hook.vm, "test")
    definition = hook.xml
    with ThreadPoolExecutor(1) as pool:
        if between == "other thread":
            assert pool.submit(hook.run, "migrate begin").result() == (0, "")
        else:
            assert hook.run("migrate begin") == (0, "")
        if between == "failed":
            hook.xml = definition
        elif between == "saved":
            hook.definition.touch()
        elif between == "released":
            assert hook.run("release end") == (0, "")
        elif between == "11 s":
            state = tmp_path / "state" / hook.vm
            time, context = state.read_text().split(" ", 1)
            state.write_text(f"{int(time) - 11} {context}")
        status, stderr = hook.run("prepare begin")
    assert (status, "is on host 'host-a'" in stderr) == (1, True)


@pytest.mark.parametrize(
    "settings",
    [{"DISTJOB": "/bin/false"}, {"DISTJOB_HOOK_PLACEMENT": "maybe"}, {"if (": ""}],
    ids=["broken command", "invalid value", "syntax error"],
)
def test_a_broken_installation_refuses_starts_but_never_a_reconnect(
    libvirtd, tmp_path, config, settings
) -> None:
    hook = HookRunner(libvirtd, tmp_path, DISTJOB_CONFIG=config, **settings)
    assert hook.run("prepare begin")[0] != 0
    assert hook.run("reconnect begin")[0] == 0


def test_a_migration_is_refused_without_the_folder_of_definitions(libvirtd, tmp_path, config):
    settings = {"DISTJOB_HOOK_DEFINITIONS": str(tmp_path / "typo"), "DISTJOB_CONFIG": config}
    hook = HookRunner(libvirtd, tmp_path, DISTJOB_HOOK_REQUIRE_JOB="no", **settings)
    for operation in "prepare begin", "reconnect begin", "release end":
        assert hook.run(operation) == (0, "")
    status, stderr = hook.run("migrate begin")
    assert (status, "set DISTJOB_HOOK_DEFINITIONS" in stderr) == (1, True)


@pytest.mark.parametrize(
    ("name", "value", "advice"),
    [
        ("DISTJOB", "/missing/distjob", "check DISTJOB "),
        ("DISTJOB_HOOK_PATIENCE", "ten", "DISTJOB_HOOK_PATIENCE"),
        ("DISTJOB_CONFIG", "/missing/distjob.yaml", "check DISTJOB_CONFIG"),
        ("DISTJOB_CONFIG", "", "DISTJOB_CONFIG is empty"),
    ],
)
def test_a_wrong_setting_does_not_pass_for_an_unreachable_store(
    libvirtd, tmp_path, config, name, value, advice
) -> None:
    settings = {"DISTJOB_CONFIG": config, "DISTJOB_HOOK_REQUIRE_JOB": "no", name: value}
    hook = HookRunner(libvirtd, tmp_path, DISTJOB_HOOK_NO_STORE="allow", **settings)
    status, stderr = hook.run("prepare begin")
    assert (status, advice in stderr) == (1, True)
    assert hook.run("reconnect begin")[0] == 0


def test_an_unreadable_placement_does_not_pass_for_an_unreachable_store(
    libvirtd, tmp_path, config
) -> None:
    settings = {"DISTJOB_HOOK_REQUIRE_JOB": "no", "DISTJOB_HOOK_NO_STORE": "allow"}
    hook = HookRunner(libvirtd, tmp_path, DISTJOB_CONFIG=config, **settings)
    with closing(open_backend(load(config))) as store:
        session = store.open_session(60, "test")
        store.commit_range(PLACEMENT.range, hook.vm, ABSENT, b"garbage", session)
    assert (hook.run("prepare begin")[0], hook.run("reconnect begin")[0]) == (1, 0)


def test_a_start_waits_for_an_earlier_call_for_the_guest(libvirtd, tmp_path, config, jobs) -> None:
    """The earlier call could be a release that has outlived its daemon."""
    hook = HookRunner(libvirtd, tmp_path, DISTJOB_CONFIG=config, DISTJOB_HOOK_REQUIRE_JOB="no")
    assert hook.run("release end") == (0, "")
    state = tmp_path / "state" / hook.vm
    waiter = re.compile(rf"-> FLOCK .*:{state.stat().st_ino} ")
    with ThreadPoolExecutor() as pool, state.open() as earlier_call:
        fcntl.flock(earlier_call, fcntl.LOCK_EX)
        start = pool.submit(hook.run, "prepare begin")
        until(lambda: start.done() or waiter.search(Path("/proc/locks").read_text()), 60)
        assert jobs.placements() == []
    assert start.result() == (0, "")
    assert jobs.placement(hook.vm).hosts == ("host-b",)


def test_sync_uses_the_hooks_settings_and_warns_about_a_local_store(
    libvirtd, tmp_path, config, jobs, monkeypatch
) -> None:
    monkeypatch.delenv("DISTJOB_CONFIG", raising=False)
    hook = HookRunner(libvirtd, tmp_path, DISTJOB_CONFIG=config)
    options = ("--connect", libvirtd.uri("test"), "--hook-settings", tmp_path / "distjob.conf")
    result = invoke("libvirt", "sync", *options)
    assert (result.exit_code, "other hosts cannot see the claims" in result.stderr) == (0, True)
    assert jobs.placement(hook.vm).hosts == ("host-b",)


def test_sync_releases_nothing_if_libvirt_is_unreachable(tmp_path, config, jobs) -> None:
    require_libvirt()
    Host(jobs, "host-b").start("vm", "web-1")
    (settings := tmp_path / "distjob.conf").write_text("DISTJOB_HOST=host-b\n")
    options = ("--connect", f"test://{tmp_path}/missing.xml", "--hook-settings", settings)
    assert invoke("libvirt", "sync", *options, "--config", config).exit_code == 75
    assert jobs.placement("vm").hosts == ("host-b",)
