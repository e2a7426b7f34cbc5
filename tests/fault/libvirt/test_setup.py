"""``distjob libvirt setup`` and ``distjob doctor --host``, from the wheel, on a system daemon."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from urllib.parse import urlsplit

import pytest
import redis

import distjob
from distjob.placement.host import Host
from support.fixtures.hosts import guest_xml, released_hook
from support.fixtures.stores import create_namespace
from support.servers.plan import process_plan
from support.servers.redis_one import redis_process
from support.system_host import ROOT, SystemHost, started_system_host
from support.wait import until

pytestmark = [pytest.mark.xdist_group("programs"), pytest.mark.timeout(400)]
SETUP = "distjob libvirt setup --config /etc/distjob/distjob.yaml"
HOOK = "/etc/libvirt/hooks/qemu.d/distjob"
LOCKD = """echo 'lock_manager = "lockd"' >qemu.conf"""
FILES = "find /etc/libvirt /etc/systemd/system ! -type d -printf '%p %i %m\\n' | sort"


@pytest.fixture(scope="module")
def url(tmp_path_factory) -> Iterator[str]:
    folder = tmp_path_factory.mktemp("redis")
    (options := folder / "redis.conf").touch()
    server = redis_process(
        process_plan("redis"),
        folder,
        "--appendonly",
        "yes",
        "--appendfsync",
        "always",
        config=options,
    )
    try:
        server.wait_until_ready()
        yield create_namespace(server.url)
    finally:
        server.kill()


@pytest.fixture(scope="module")
def machine(url) -> Iterator[SystemHost]:
    with started_system_host() as host:
        host.run(f"mkdir -p /etc/distjob; echo 'redis: {{url: {url}}}' >/etc/distjob/distjob.yaml")
        host.restart_daemon()
        host.run(create(guest_xml("old")))
        yield host


@pytest.fixture
def host(machine) -> SystemHost:
    """Provide a host without the hook, on which the guest ``old`` runs."""
    machine.run("rm -rf /etc/libvirt/hooks /etc/systemd/system/*")
    return machine


def create(xml: str) -> str:
    return f"echo {shlex.quote(xml)} | virsh create /dev/stdin"


def guest_of_another_host(url: str) -> str:
    xml = guest_xml("elsewhere")
    with distjob.connect(url) as jobs:
        Host(jobs, "host-b").start(re.search("<uuid>(.*?)<", xml)[1], "elsewhere")
    return xml


@pytest.mark.second_tier
def test_the_guides_command_protects_a_host_without_a_restart(host, url) -> None:
    assert SETUP in (ROOT / "docs/howto/placement.md").read_text()
    before, pid = host.run(FILES).stdout, host.run("cat /run/libvirtd.pid").stdout
    assert host.run("distjob doctor --host", check=False).returncode == 78
    assert f"would write {HOOK}" in host.run(f"{SETUP} --dry-run").stdout
    assert host.run(FILES).stdout == before

    output = host.run(SETUP).stdout
    for part in "reloaded libvirtd", "executes the hook", "keepalive_interval = ", "a loopback":
        assert part in output
    assert host.run("cat /run/libvirtd.pid").stdout == pid
    with distjob.connect(url) as jobs:
        assert [one.name for one in jobs.placements(host="host-a")] == ["old"]
    refused = host.run(create(xml := guest_of_another_host(url)), check=False)
    assert "is on host 'host-b'" in refused.stdout
    assert "claims on 1 of its 1 running guests" in host.run("distjob doctor --host").stdout

    installed = host.run(FILES).stdout
    assert "reloaded" not in host.run("distjob libvirt setup").stdout
    assert host.run(FILES).stdout == installed

    host.run("distjob libvirt setup --remove")
    host.run(f"rm -r /etc/libvirt/hooks/distjob.*; {create(xml)}; virsh destroy elsewhere")
    assert host.run(FILES).stdout == before


@pytest.mark.parametrize("form", ["file", "url"])
def test_emptied_store_refuses_a_start(host, url, form) -> None:
    url = create_namespace(urlsplit(url)._replace(path="/1").geturl())  # the others keep their data
    host.run(f"echo 'redis: {{url: {url}}}' >/etc/distjob/own.yaml")
    option = "--config /etc/distjob/own.yaml" if form == "file" else f"--store {url}"
    host.run(f"distjob libvirt setup {option}")
    xml = guest_of_another_host(url)
    with redis.Redis.from_url(url) as server:
        server.flushdb()
    refused = host.run(create(xml), check=False)
    assert (refused.returncode, "has no identity" in refused.stdout) == (1, True), refused.stdout
    host.run("distjob libvirt setup --remove")


@pytest.mark.second_tier
def test_disposable_store_is_refused_before_any_file_is_written(host, url) -> None:
    before = host.run(FILES).stdout
    host.run(f"echo '{{disposable: true, redis: {{url: {url}}}}}' >/etc/distjob/own.yaml")
    refused = host.run("distjob libvirt setup --config /etc/distjob/own.yaml", check=False)
    assert (refused.returncode, "the store is disposable" in refused.stdout) == (78, True)
    assert host.run(FILES).stdout == before


@pytest.mark.parametrize(
    "mounts",
    ["mount -o remount,bind,noexec /etc/libvirt", "mount --bind /dev/null /bin/sh"],
    ids=["noexec", "only the daemon can tell"],
)
def test_setup_refuses_a_host_that_cannot_execute_the_hook(host, mounts) -> None:
    host.restart_daemon(mounts)
    try:
        before = host.run(FILES).stdout
        result = host.run(SETUP, check=False)
        assert (result.returncode, "cannot execute" in result.stdout) == (78, True), result.stdout
        assert host.run(FILES).stdout == before
        host.restart_daemon(mounts)
        assert (
            host.run("virsh suspend old; virsh resume old; virsh domstate old").stdout.split()[-1]
            == "running"
        )
    finally:
        host.restart_daemon()


@pytest.mark.parametrize("version", ["0.3.0", "0.4.0", "0.5.0"])
def test_an_outdated_hook_refuses_starts_until_setup_replaces_it(host, url, version) -> None:
    launcher = released_hook(version)
    settings = "DISTJOB=/usr/local/bin/distjob\nDISTJOB_CONFIG=/etc/distjob/distjob.yaml\n"
    settings += "DISTJOB_HOOK_REQUIRE_JOB=no\nDISTJOB_HOOK_PATIENCE=60\n"
    host.run(
        f"mkdir -p /etc/libvirt/hooks/qemu.d; printf %s {shlex.quote(launcher)} >{HOOK};"
        f" chmod 755 {HOOK}; printf %s '{settings}' >/etc/libvirt/hooks/distjob.conf"
    )
    host.restart_daemon()
    start = create(guest_of_another_host(url))
    assert "run distjob libvirt setup" in host.run(start, check=False).stdout
    report = " ".join(host.run("distjob doctor --host", check=False).stdout.split())
    assert f"{HOOK} is outdated" in report
    assert f"wrote {HOOK}" in host.run("distjob libvirt setup").stdout
    assert "'host-b'" in host.run(start, check=False).stdout
    assert host.run("cat /etc/libvirt/hooks/distjob.conf").stdout == settings
    host.run(f"echo '# mine' >>{HOOK}")
    assert f"kept {HOOK}" in host.run("distjob libvirt setup").stdout
    assert host.run(f"tail -n1 {HOOK}").stdout == "# mine\n"


@pytest.mark.parametrize(
    ("prepare", "options", "code", "cause"),
    [
        ("true", "--store sqlite:///run/jobs.db", 78, "other hosts cannot see"),
        ("touch /run/empty.yaml", "--config /run/empty.yaml", 78, "no store is named"),
        (
            "echo \"redis: {url: 'unix:///run/missing'}\" >/run/down.yaml",
            "--config /run/down.yaml", 75, "/run/missing",
        ),
        (
            "mkdir -p /run/root/etc/libvirt; cd /run/root/etc/libvirt; " + LOCKD,
            "--lock-driver --root /run/root", 78, "selects the lock manager 'lockd'",
        ),
        (
            "mkdir -p /run/b/etc/libvirt; echo 'socket = /a' >/run/b/etc/libvirt/qemu-distjob.conf",
            "--lock-driver --root /run/b", 78, "daemon would not start",
        ),
    ],
    ids=["local store", "no store", "store down", "other lock manager", "no socket"],
)  # fmt: skip
def test_setup_refuses_before_it_writes(host, prepare, options, code, cause) -> None:
    before = host.run(f"{prepare}; {FILES}").stdout
    result = host.run(f"distjob libvirt setup {options}", check=False)
    assert (result.returncode, cause in result.stdout) == (code, True), result.stdout
    assert host.run(f"{FILES}; test ! -e /run/root{HOOK}").stdout == before


def test_the_lock_driver_is_loaded_and_removed_by_the_operators_restarts(host) -> None:
    pid, conf = (
        host.run(f"cat {file}").stdout for file in ("/run/libvirtd.pid", "/etc/libvirt/qemu.conf")
    )
    assert "takes effect when you restart" in host.run(f"{SETUP} --lock-driver").stdout
    assert host.run("cat /run/libvirtd.pid").stdout == pid
    assert "cannot reach its agent" in host.run("distjob doctor --host", check=False).stdout
    host.run(
        "mkdir -p /run/distjob-agent; $(sed -n s/^ExecStart=//p"
        " /etc/systemd/system/distjob-libvirt-agent.service) >/run/agent.log 2>&1 &"
    )
    until(lambda: "listens on" in host.run("cat /run/agent.log", check=False).stdout, 60)
    host.restart_daemon()
    host.run("virsh suspend old; virsh resume old")
    findings = host.run("distjob doctor --host").stdout
    assert "the lock driver is loaded, and" in findings
    assert ("cannot read the status" in findings, "replaced" in findings) == (False, False)
    assert "the new lock driver takes effect" in host.run(f"CC='cc -g' {SETUP}").stdout
    host.run("rm /run/libvirt/qemu/old.xml")
    findings = " ".join(host.run("distjob doctor --host").stdout.split())
    assert ("old.xml is missing" in findings, "has been replaced" in findings) == (True, True)
    host.run("virsh suspend old; virsh resume old; ls /run/distjob-agent/socket.state/*.marker")

    assert host.run("distjob libvirt setup --remove", check=False).returncode == 75
    host.run(f"test -x {HOOK}")
    host.restart_daemon()
    assert "distjob.so" in host.run("distjob libvirt setup --remove").stdout
    assert host.run("cat /etc/libvirt/qemu.conf").stdout == conf
    assert ".marker" not in host.run("ls /run/distjob-agent/socket.state").stdout


@contextmanager
def reconnecting(host: SystemHost) -> Iterator[None]:
    """Restart the daemon, and keep it in a hook that precedes distjob's while /run/gate exists."""
    hook = "/etc/libvirt/hooks/qemu.d/another"
    script = """#!/bin/sh
    [ $2 = reconnect ] || exit 0
    echo entered >/run/gate
    while [ -e /run/gate ]; do sleep 0.1; done"""
    host.run(f"echo {shlex.quote(script)} | install -D /dev/stdin {hook}")
    try:
        host.restart_daemon(until_works="test -e /run/gate")
        yield
    finally:
        host.run("rm -f /run/gate")


def run_through_wait(host: SystemHost, command: str, meanwhile: str) -> None:
    """Run a command that must wait for the daemon, and succeed after the script ``meanwhile``."""
    # The sleep gives a command that only announces its wait the time to change the files.
    reader = f"grep -m 1 '^waiting for libvirtd'; sleep 1; {meanwhile}; cat"
    host.run(shlex.join(["bash", "-eo", "pipefail", "-c", f"{command} | {{ {reader}; }}"]))


@pytest.mark.second_tier
def test_removal_waits_for_a_daemon_that_reconnects_to_its_guests(host) -> None:
    host.run(SETUP)
    with reconnecting(host):
        run_through_wait(host, "distjob libvirt setup --remove", f"test -x {HOOK}; rm /run/gate")
    host.run(f"virsh suspend old; virsh resume old; test ! -e {HOOK}")


def test_removal_changes_nothing_if_the_daemon_does_not_finish_reconnecting(host) -> None:
    host.run(SETUP)
    with reconnecting(host):
        before = host.run(FILES).stdout
        result = host.run("distjob libvirt setup --remove", check=False)
        assert host.run(FILES).stdout == before
    assert result.returncode == 78
    assert "a guest whose name begins with 'old'" in " ".join(result.stdout.split())
    host.run("distjob libvirt setup --remove; virsh suspend old; virsh resume old")


def test_new_hook_is_not_written_while_the_daemon_reconnects(host) -> None:
    """QEMU is stopped, so the daemon answers calls, and has not listed the hooks yet."""
    qemu = host.run("cat /run/libvirt/qemu/old.pid").stdout
    host.run(f"kill -STOP {qemu}")
    try:
        host.restart_daemon()
        run_through_wait(host, SETUP, f"test ! -e {HOOK}; kill -CONT {qemu}")
    finally:
        host.run(f"kill -CONT {qemu}")
    host.run(f"virsh suspend old; virsh resume old; test -x {HOOK}")


def test_removal_waits_for_a_daemon_that_has_not_begun_to_reconnect(host) -> None:
    """The daemon blocks while it opens its qemu.conf, which is a pipe in its own mounts."""
    host.run(f"{SETUP}; mkfifo /run/pipe")
    try:
        mounts = "mount --bind /run/pipe /etc/libvirt/qemu.conf"
        host.restart_daemon(mounts, until_works="grep -q daemon-init /proc/*/task/*/comm")
        meanwhile = f"test -x {HOOK}; cat /etc/libvirt/qemu.conf >/run/pipe"
        run_through_wait(host, "distjob libvirt setup --remove", meanwhile)
    finally:
        host.restart_daemon()
    host.run(f"virsh suspend old; virsh resume old; test ! -e {HOOK}")


def test_sync_keeps_the_claims_of_the_hosts_other_daemons(host, url) -> None:
    with distjob.connect({"redis": {"url": url}}) as jobs:
        Host(jobs, "host-a", "/run/user/1234/libvirt").start("of a session", "a")
        Host(jobs, "host-a", "system").start("stale", "b")
        Host(jobs, "host-a").start("without a daemon", "c")
        host.run(SETUP)
        claims = {one.name: one.claims[0].daemon for one in jobs.placements(host="host-a")}
        assert claims == {"a": "/run/user/1234/libvirt", "old": "system"}
        Host(jobs, "host-a").release("of a session")
