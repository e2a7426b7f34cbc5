"""deploy/libvirt/distjob-hook, run with the arguments, environment and XML that libvirt passes.

unit/hypervisor/test_hook.py has the verdicts for each kind of job and each order of calls.
"""

from __future__ import annotations

import copy
import fcntl
import json
import re
import shlex
import shutil
import socket
import subprocess
import sys
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
import redis

import distjob
from compat.releases import LAST_RELEASE
from distjob.config import load, open_backend
from distjob.placement.host import Host
from distjob.placement.rules import PLACEMENT
from distjob.store import ABSENT
from support.cli import invoke
from support.fixtures.hosts import HOOK, released_hook
from support.fixtures.stores import create_namespace
from support.plugins.processes import started
from support.servers import Libvirtd, require_libvirt
from support.servers.plan import process_plan
from support.servers.redis_one import redis_process
from support.wait import until

pytestmark = pytest.mark.xdist_group("libvirt")
COMMAND = Path(sys.executable).parent / "distjob"
UNCHECKED = {"DISTJOB_HOOK_REQUIRE_JOB": "no", "DISTJOB_HOOK_NO_STORE": "allow"}
BRIEF = {"DISTJOB_HOOK_PATIENCE": "3"}


class HookRunner:
    """Installs the hook in ``folder``, and runs it as libvirt would for one guest."""

    def __init__(self, daemon: Libvirtd, folder: Path, **settings: str) -> None:
        guest = require_libvirt().open(daemon.uri("test")).lookupByName("test")
        self.vm = guest.UUIDString()
        self.xml = guest.XMLDesc()
        (folder / "qemu.d").mkdir()
        self.file = Path(shutil.copy(HOOK, folder / "qemu.d" / "distjob"))
        self.definition = folder / "test.xml"
        settings = {
            "DISTJOB": str(COMMAND),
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
            [self.file, name, *operation.split(), "-"],
            input=self.xml,
            env={"LC_ALL": "C", "PATH": "/usr/bin:/bin", "HOME": "/"},
            capture_output=True,
            text=True,
            check=False,
            timeout=120,
        )
        if operation.startswith("migrate"):
            self.xml = result.stdout
        else:
            assert result.stdout == ""
        return result.returncode, result.stderr

    def age_migration(self, seconds: int) -> None:
        """Move the time of the last ``migrate`` call into the past."""
        state = self.file.parents[1] / "state" / self.vm
        milliseconds, context = state.read_text().split(" ", 1)
        state.write_text(f"{int(milliseconds) - 1000 * seconds} {context}")


def script(file: Path, text: str) -> str:
    file.write_text(text)
    file.chmod(0o755)
    return str(file)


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


@pytest.mark.parametrize(("choice", "status"), [("refuse", 1), ("allow", 0)])
def test_unreachable_store_refuses_or_allows_the_start_as_configured(
    libvirtd: Libvirtd, tmp_path: Path, choice: str, status: int
) -> None:
    settings = tmp_path / "distjob.yaml"
    settings.write_text(f"backend: redis\nredis: {{url: 'unix://{tmp_path}/missing.sock'}}\n")
    choices = {"DISTJOB_CONFIG": str(settings), "DISTJOB_HOOK_NO_STORE": choice}
    hook = HookRunner(libvirtd, tmp_path, DISTJOB_HOOK_PATIENCE="0.5", **choices)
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


@pytest.mark.parametrize(
    ("between", "cause"),
    [
        ("failed", "that migration has failed"),
        ("saved", "the guest was defined here"),
        ("released", "Stop or migrate it there"),
        ("other thread", "another request"),
        ("11 s", "DISTJOB_HOOK_MIGRATION_TIMEOUT is 10 s"),
        ("failed long ago", "Stop or migrate it there"),
        ("tried by another thread", "Stop or migrate it there"),
        ("third host", "cannot add a third host"),
    ],
)
def test_a_start_that_only_follows_a_migration_is_refused(
    libvirtd, tmp_path, config, jobs, between, cause
) -> None:
    """Real daemons admit live migrations in test_placement.py."""
    timeout = {"DISTJOB_HOOK_MIGRATION_TIMEOUT": "" if between == "11 s" else "600"}
    hook = HookRunner(libvirtd, tmp_path, DISTJOB_CONFIG=config, **UNCHECKED, **timeout)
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
            hook.age_migration(11)
        elif between == "failed long ago":
            hook.xml = definition
            hook.age_migration(601)
        elif between == "tried by another thread":
            assert pool.submit(hook.run, "prepare begin").result()[0] == 1
        elif between == "third host":
            Host(jobs, "host-c").start(hook.vm, "test", incoming=True)
        status, stderr = hook.run("prepare begin")
    assert (status, "is on host 'host-a'" in stderr, cause in stderr) == (1, True, True)
    assert ("placement release" in stderr) == cause.startswith("Stop")


def test_a_slow_migration_is_admitted_within_the_timeout(libvirtd, tmp_path, config, jobs) -> None:
    settings = {"DISTJOB_CONFIG": config, "DISTJOB_HOOK_MIGRATION_TIMEOUT": "2m"}
    hook = HookRunner(libvirtd, tmp_path, **settings, **UNCHECKED)
    Host(jobs, "host-a").start(hook.vm, "test")
    assert hook.run("migrate begin") == (0, "")
    hook.age_migration(60)
    assert hook.run("prepare begin") == (0, "")
    assert jobs.placement(hook.vm).hosts == ("host-a", "host-b")


@pytest.mark.third_tier
def test_the_hooks_own_slowness_does_not_time_a_migration_out(libvirtd, tmp_path, config, jobs):
    text = f'#!/bin/sh\ncase $* in *prepare) sleep 11; esac\nexec {COMMAND} "$@"\n'
    slow = script(tmp_path / "slow", text)
    hook = HookRunner(libvirtd, tmp_path, DISTJOB_CONFIG=config, DISTJOB=slow, **UNCHECKED)
    Host(jobs, "host-a").start(hook.vm, "test")
    assert (hook.run("migrate begin"), hook.run("prepare begin")) == ((0, ""), (0, ""))


@pytest.mark.parametrize(
    ("command", "cause"),
    [
        ("#!/missing/python\n", "exited with 127"),
        (f"#!{sys.executable}\nimport missing\n", "ModuleNotFoundError"),
        (f"#!{sys.executable}\nimport os\nos.abort()\n", "exited with 134"),
        (f"#!{sys.executable}\nimport signal\nsignal.pause()\n", "hung for 20 s"),
        ("", "exited with 0"),
    ],
    ids=["no interpreter", "import error", "crash", "hang", "empty file"],
)
def test_a_failure_of_python_refuses_a_start_but_never_a_reconnect(
    libvirtd, tmp_path, command, cause
) -> None:
    settings = {"DISTJOB": script(tmp_path / "command", command), "DISTJOB_HOOK_PATIENCE": "0.1"}
    hook = HookRunner(libvirtd, tmp_path, **settings, **UNCHECKED)
    with ThreadPoolExecutor() as pool:
        start, reconnect = pool.map(hook.run, ("prepare begin", "reconnect begin"))
    assert (start[0], cause in start[1], reconnect[0]) == (1, True, 0)


@pytest.mark.parametrize(
    ("placement", "job", "calls"),
    [
        ("yes", "no", ["migrate", "prepare", "reconnect", "release"]),
        ("no", "yes", ["prepare"]),
        ("no", "no", []),
    ],
)
def test_only_the_operations_that_need_python_start_it(libvirtd, tmp_path, placement, job, calls):
    (log := tmp_path / "log").touch()
    hook = HookRunner(
        libvirtd,
        tmp_path,
        DISTJOB=script(tmp_path / "command", f'#!/bin/sh\necho "$8" >>{log}\nexit 10\n'),
        DISTJOB_HOOK_PLACEMENT=placement,
        DISTJOB_HOOK_REQUIRE_JOB=job,
    )
    others = "restore", "start", "started", "stopped"
    for operation in "migrate", "prepare", "reconnect", "release", *others:
        assert hook.run(f"{operation} begin") == (0, "")
    assert log.read_text().split() == calls


def test_a_start_imports_no_click_and_a_migrate_call_no_client(libvirtd, tmp_path, config) -> None:
    settings = {"DISTJOB_CONFIG": config, "PYTHONPROFILEIMPORTTIME": "1"}
    hook = HookRunner(libvirtd, tmp_path, **settings, **UNCHECKED)
    for operation, expected in ("migrate", set()), ("prepare", {"distjob.sync.client", "msgspec"}):
        status, stderr = hook.run(f"{operation} begin")
        imported = {line.rpartition("|")[2].strip() for line in stderr.splitlines()}
        assert (status, imported & {"distjob.sync.client", "msgspec", "click"}) == (0, expected)


@pytest.mark.parametrize(("choice", "status"), [("refuse", 1), ("allow", 0)])
def test_a_silent_store_is_unreachable(libvirtd, tmp_path, choice, status) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"redis://127.0.0.1:{silent.getsockname()[1]}"
        (config := tmp_path / "distjob.yaml").write_text(f"redis: {{url: '{url}'}}\n")
        settings = {"DISTJOB_HOOK_PATIENCE": "0.5", "DISTJOB_HOOK_NO_STORE": choice}
        hook = HookRunner(libvirtd, tmp_path, DISTJOB_CONFIG=str(config), **settings)
        result = hook.run("prepare begin")
    assert (result[0], "did not answer in 0.5 s" in result[1]) == (status, True)


@pytest.fixture
def own_redis(tmp_path: Path) -> Iterator[tuple[str, redis.Redis]]:
    """Provide the settings file of a new Redis with a namespace, and a connection to it."""
    (options := tmp_path / "redis.conf").touch()
    server = redis_process(process_plan("redis"), tmp_path, "--save", "", config=options)
    try:
        server.wait_until_ready()
        (config := tmp_path / "distjob.yaml").write_text(f"redis: {{url: '{server.url}'}}\n")
        create_namespace(config)
        with redis.Redis.from_url(server.url) as admin:
            yield str(config), admin
    finally:
        server.kill()


@pytest.mark.parametrize("cause", ["has format 99", "is full", "a host's name"])
def test_a_refusal_does_not_pass_for_an_unreachable_store(
    libvirtd, tmp_path, own_redis, cause
) -> None:
    config, admin = own_redis
    host = {"DISTJOB_HOST": "a" * 5000 if cause == "a host's name" else "a"}
    hook = HookRunner(libvirtd, tmp_path, DISTJOB_CONFIG=config, **UNCHECKED, **host)
    if cause == "has format 99":
        admin.set(*admin.keys("*:format"), 99)
    elif cause == "is full":
        admin.config_set("maxmemory", 1)
    status, stderr = hook.run("prepare begin")
    assert (status, "NO_STORE" in stderr, cause in stderr) == (1, False, True), stderr


@pytest.mark.parametrize("version", ["0.3.0", "0.4.0", "0.5.0"])
def test_outdated_hook_refuses_every_start_and_kills_no_guest(
    libvirtd, tmp_path, config, jobs, version
) -> None:
    hook = HookRunner(libvirtd, tmp_path, DISTJOB_CONFIG=config, **UNCHECKED)
    hook.file.write_text(released_hook(version))
    status, stderr = hook.run("prepare begin")
    assert (status, "run distjob libvirt setup" in stderr, jobs.placements()) == (1, True, [])
    assert hook.run("reconnect begin")[0] == 0


def test_launcher_of_the_last_release_works(libvirtd, tmp_path, config, jobs) -> None:
    hook = HookRunner(libvirtd, tmp_path, DISTJOB_CONFIG=config, **UNCHECKED)
    hook.file.write_text(released_hook(LAST_RELEASE.version))
    assert (hook.run("prepare begin"), jobs.placement(hook.vm).hosts) == ((0, ""), ("host-b",))
    assert (hook.run("release end"), jobs.placements()) == ((0, ""), [])


def test_settings_from_a_windows_editor_work(libvirtd, tmp_path, config, jobs, monkeypatch) -> None:
    monkeypatch.delenv("DISTJOB_CONFIG", raising=False)
    hook = HookRunner(libvirtd, tmp_path, DISTJOB_CONFIG=config, **UNCHECKED)
    file = tmp_path / "distjob.conf"
    file.write_text(file.read_text(), encoding="utf-8-sig", newline="\r\n")
    result = invoke("libvirt", "sync", "--connect", libvirtd.uri("test"), "--hook-settings", file)
    assert (result.exit_code, jobs.placement(hook.vm).hosts) == (0, ("host-b",))
    assert (hook.run("release end"), jobs.placements()) == ((0, ""), [])


def test_a_line_of_the_settings_that_fails_is_not_skipped(libvirtd, tmp_path, config) -> None:
    hook = HookRunner(libvirtd, tmp_path, DISTJOB_CONFIG=config, **UNCHECKED)
    file = tmp_path / "distjob.conf"
    file.write_text(file.read_text().replace("DISTJOB_HOST=", "DISTJOB_HOST: "))
    status, stderr = hook.run("prepare begin")
    assert (status != 0, "DISTJOB_HOST" in stderr) == (True, True)
    assert hook.run("reconnect begin")[0] == 0
    result = invoke("libvirt", "sync", "--connect", libvirtd.uri("test"), "--hook-settings", file)
    assert result.exit_code == 78


def test_a_release_whose_daemon_has_ended_keeps_the_claim(libvirtd, tmp_path, config, jobs) -> None:
    """The next daemon has started the guest before the Python of that release is ready."""
    waiting, proceed = tmp_path / "waiting", tmp_path / "proceed"
    text = f'touch {waiting}; until [ -e {proceed} ]; do sleep 0.1; done; exec {COMMAND} "$@"'
    command = script(tmp_path / "command", f"#!/bin/sh\n{text}\n")
    hook = HookRunner(libvirtd, tmp_path, DISTJOB_CONFIG=config, DISTJOB=command)
    call = ["sh", "-c", 'echo "$1" | "$0" test release end -; exit', hook.file, hook.xml]
    with started(call, stderr=subprocess.PIPE, text=True) as daemon:
        until(waiting.exists, 60)
        daemon.kill()
        daemon.wait()
        Host(jobs, "host-b").start(hook.vm, "test")
        proceed.touch()
        assert "the process that called the hook has ended" in daemon.stderr.read()
    assert jobs.placement(hook.vm).hosts == ("host-b",)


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
        ("DISTJOB_HOOK_MIGRATION_TIMEOUT", "nan", "DISTJOB_HOOK_MIGRATION_TIMEOUT"),
        ("DISTJOB_HOOK_STATE", "/dev/null/state", "set DISTJOB_HOOK_STATE"),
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


def test_sync_reports_a_guest_that_another_host_claims(
    libvirtd, tmp_path, config, jobs, monkeypatch
):
    hook, metrics = HookRunner(libvirtd, tmp_path, DISTJOB_CONFIG=config), tmp_path / "distjob.prom"
    Host(jobs, "host-a").start(hook.vm, "test")
    options = ("--connect", libvirtd.uri("test"), "--hook-settings", tmp_path / "distjob.conf")
    # The test driver has no statistics, like the target of a migration.
    monkeypatch.setattr(require_libvirt().virDomain, "jobStats", lambda _: {})
    result = invoke("libvirt", "sync", *options, "--metrics-file", metrics)
    assert (result.exit_code, "on the hosts 'host-a' and 'host-b'" in result.stderr) == (3, True)
    assert "\ndistjob_placement_duplicated_guests 1\n" in metrics.read_text()


def test_sync_releases_nothing_if_libvirt_is_unreachable(tmp_path, config, jobs) -> None:
    require_libvirt()
    Host(jobs, "host-b").start("vm", "web-1")
    (settings := tmp_path / "distjob.conf").write_text("DISTJOB_HOST=host-b\n")
    options = ("--connect", f"test://{tmp_path}/missing.xml", "--hook-settings", settings)
    assert invoke("libvirt", "sync", *options, "--config", config).exit_code == 75
    assert jobs.placement("vm").hosts == ("host-b",)


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("#DISTJOB_CONFIG={config}", "DISTJOB_CONFIG is not set"),
        ("distjob_config={config}", "did you mean DISTJOB_CONFIG?"),
        ("DISTJOB_CONFIG=/dev/null", "no store is named"),
        ("DISTJOB_CONFIG={config}.redis", "names none. Add redis.url"),
        ("DISTJOB_CONFIG={config}\nDISTJOB_HOOK_NO_STORE=alow", "must be allow or refuse"),
        ("DISTJOB_CONFIG={config}\nDISTJOB_HOOK_HOST=a", "did you mean DISTJOB_HOST?"),
    ],
)
def test_a_typo_stops_the_hook_and_sync(libvirtd, tmp_path, config, monkeypatch, line, cause):
    monkeypatch.delenv("DISTJOB_CONFIG", raising=False)
    Path(f"{config}.redis").write_text("redis:\n  timeout: 1\n  #url: redis://store\n")
    hook = HookRunner(libvirtd, tmp_path, **UNCHECKED)
    with (file := tmp_path / "distjob.conf").open("a") as settings:
        print(line.format(config=config), file=settings)
    status, stderr = hook.run("prepare begin")
    assert (status, cause in stderr) == (1, True), stderr
    result = invoke("libvirt", "sync", "--connect", libvirtd.uri("test"), "--hook-settings", file)
    assert (result.exit_code, cause in result.stderr) == (78, True)


def test_ordinary_spellings_of_the_settings_work(libvirtd, tmp_path, jobs, config) -> None:
    hook = HookRunner(libvirtd, tmp_path)
    with (tmp_path / "distjob.conf").open("a") as settings:
        settings.write(
            f"DISTJOB_CONFIG_DIR={tmp_path}\nDISTJOB_CONFIG = $DISTJOB_CONFIG_DIR/distjob.yaml\n"
            "DISTJOB_HOOK_REQUIRE_JOB= False\nDISTJOB_HOOK_NO_STORE=Allow\n"
            "DISTJOB_HOOK_PLACEMENT= # the default\n"
            "export DISTJOB_HOOK_PATIENCE = '2 Min'\nDISTJOB_HOOK_MIGRATION_TIMEOUT=500ms\n"
        )
    assert hook.run("prepare begin") == (0, "")
    assert jobs.placement(hook.vm).hosts == ("host-b",)


@pytest.mark.parametrize(
    "command", ["CONFIG SET min-replicas-to-write 1", "CONFIG SET maxclients 1"]
)
def test_a_redis_that_refuses_is_not_unreachable(libvirtd, tmp_path, own_redis, command) -> None:
    config, admin = own_redis
    hook = HookRunner(libvirtd, tmp_path, DISTJOB_CONFIG=config, **UNCHECKED, **BRIEF)
    admin.execute_command(*command.split())
    status, stderr = hook.run("prepare begin")
    assert (status, "NO_STORE" in stderr) == (1, False), stderr


@pytest.fixture
def refusing_store(kind, cause, request, tmp_path) -> dict:
    """Return the settings of a store with a namespace that answers requests with an error."""
    if kind == "sqlite":
        distjob.connect(store := {"sqlite": {"path": str(file := tmp_path / "jobs.db")}}).close()
        file.write_bytes(file.read_bytes()[:100].ljust(file.stat().st_size, b"\xff"))
    elif kind == "zookeeper":
        node = request.getfixturevalue("spawn_zookeeper")(jvm="-Dzookeeper.enforceQuota=true")
        distjob.connect(store := {"zookeeper": {"hosts": node.hosts}, "disposable": True}).close()
        node.cli("setquota", "-N", "1", "/distjob/default")
    else:
        node = request.getfixturevalue("spawn_etcd")("--quota-backend-bytes=200000")
        distjob.connect(
            store := {"etcd": {"endpoints": node.endpoints}, "disposable": True}
        ).close()
        if cause == "user":
            node.cli("user", "add", "root:secret")
            node.cli("auth", "enable")
        else:
            with distjob.connect(store) as jobs, pytest.raises(distjob.DistjobError, match=cause):  # noqa: PT012
                for number in range(10_000):
                    Host(jobs, "host-a").start(str(number), "x" * 200)
    return store


@pytest.mark.third_tier
@pytest.mark.parametrize(
    ("kind", "cause"),
    [("sqlite", "damaged"), ("zookeeper", "quota"), ("etcd", "space"), ("etcd", "user")],
)
def test_allow_does_not_apply_to_a_store_that_answers_with_an_error(
    libvirtd, tmp_path, refusing_store, cause
) -> None:
    (config := tmp_path / "distjob.yaml").write_text(json.dumps(refusing_store))
    hook = HookRunner(libvirtd, tmp_path, DISTJOB_CONFIG=str(config), **UNCHECKED, **BRIEF)
    status, stderr = hook.run("prepare begin")
    assert (status, "NO_STORE" in stderr, cause in stderr) == (1, False, True), stderr


def test_a_claim_of_another_daemon_stays_and_one_without_a_daemon_is_released(
    libvirtd, tmp_path, config, jobs
) -> None:
    hook = HookRunner(libvirtd, tmp_path, DISTJOB_CONFIG=config, **UNCHECKED)
    other = Host(jobs, "host-b", "/run/user/1234/libvirt")
    other.start(hook.vm, "test")
    status, stderr = hook.run("prepare begin")
    assert (status, "under another libvirt daemon" in stderr) == (1, True)
    assert (hook.run("release end"), jobs.placement(hook.vm).hosts) == ((0, ""), ("host-b",))
    Host(jobs, "host-b").start(hook.vm, "test")
    assert (hook.run("release end"), jobs.placements()) == ((0, ""), [])


def test_200_reconnects_run_one_python_at_a_time(libvirtd, tmp_path, config, jobs) -> None:
    queue, log = tmp_path / "state/reconnect", tmp_path / "log"
    command = script(tmp_path / "command", f'#!/bin/sh\necho >>{log}\nexec {COMMAND} "$@"\n')
    hook = HookRunner(libvirtd, tmp_path, DISTJOB_CONFIG=config, DISTJOB=command)
    guests = [copy.copy(hook) for _ in range(200)]
    for guest in guests:
        guest.vm = str(uuid.uuid4())
        guest.xml = hook.xml.replace(hook.vm, guest.vm)
    queue.mkdir(parents=True)
    with ThreadPoolExecutor(len(guests)) as pool, (queue / "lock").open("w") as first_call:
        fcntl.flock(first_call, fcntl.LOCK_EX)
        calls = [pool.submit(guest.run, "reconnect begin") for guest in guests]
        until(lambda: len(list(queue.glob("*.xml"))) == len(guests), 60)
        assert not log.exists()
    assert {call.result() for call in calls} == {(0, "")}
    assert {one.vm for one in jobs.placements()} == {guest.vm for guest in guests}
    assert len(log.read_text()) < 10
