"""Orphans on hosts with the hook: real processes, a store with a server, and the real commands."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from unittest.mock import AsyncMock

import pytest

import distjob
from support.cli import invoke
from support.fixtures.hosts import guest_xml
from support.fixtures.stores import settings_of
from support.wait import until
from support.wrappers import Controller

pytestmark = [pytest.mark.xdist_group("drain"), pytest.mark.timeout(400)]
TIMEOUT = 120
CONTROLLER = """
import sys, libvirt, distjob
from distjob.libvirt import Domains
config, source, target, socket = sys.argv[1:]
dom = Domains(distjob.connect(config)).domain(libvirt.open(source).lookupByName("web-1"))
flags = libvirt.VIR_MIGRATE_LIVE | libvirt.VIR_MIGRATE_PEER2PEER
dom.migrateToURI3(target, {"migrate_uri": socket, "bandwidth": 1}, flags)
"""


@pytest.fixture
def config(hooked_hosts, request, tmp_path, fresh_namespace):
    store = settings_of("redis", request, tmp_path, fresh_namespace)
    for host in hooked_hosts:
        host.configure(store)
    (file := tmp_path / "distjob.json").write_text(json.dumps(store))
    yield file
    for host in hooked_hosts:
        host.remove_guests()


@pytest.fixture
def guest(hooked_hosts, config):
    a, _ = hooked_hosts
    guest = a.conn.defineXML(guest_xml("web-1", ballast=a.ballast(120)))
    guest.create()
    return guest


@contextmanager
def migrating(guest, *command, **options):
    """Run ``command``, and yield its process when the guest's memory is being copied."""
    with subprocess.Popen(
        [sys.executable, *command], stdin=subprocess.DEVNULL, **options
    ) as process:
        try:
            until(lambda: guest.jobStats().get("data_processed"), TIMEOUT)
            yield process
        finally:
            process.kill()


@pytest.mark.parametrize("ender", ["sync", "call"])
def test_targets_sync_or_a_waiting_call_ends_the_orphan_of_a_killed_controller(
    hooked_hosts, config, guest, monkeypatch, ender
):
    if ender == "sync":
        monkeypatch.setattr("distjob.libvirt.runner.reconcile_vm", AsyncMock(return_value=False))
    (a, b), vm = hooked_hosts, guest.UUIDString()
    short_ttl = config.with_name("short-ttl.json")
    short_ttl.write_text(json.dumps(json.loads(config.read_text()) | {"session": {"ttl": 10}}))
    with (
        distjob.connect(config) as jobs,
        closing(Controller("asyncio", config)) as waiter,
        ThreadPoolExecutor() as pool,
    ):
        with migrating(guest, "-c", CONTROLLER, short_ttl, a.uri, b.uri, b.migration_uri()):
            until(lambda: jobs.status(vm).long.labels["target"] == "host-b", TIMEOUT)
        until(jobs.orphans, TIMEOUT)
        assert jobs.status(vm).long.labels["source"] == "host-a"
        assert f"kept async migration out of 'web-1' ({vm})" in b.sync().stdout
        waiting = pool.submit(lambda: waiter.do(waiter.domains.domain(guest).setMemory(40_000)))
        until(lambda: jobs.status(vm).waiters, TIMEOUT)
        guest.migrateSetMaxSpeed(10_000)
        until(lambda: not guest.isActive(), TIMEOUT)
        until(lambda: jobs.placement(vm).hosts == ("host-b",), TIMEOUT)
        if ender == "sync":
            sync = b.sync()
            assert f"ended async migration out of 'web-1' ({vm})" in sync.stdout
            assert "evicted" not in sync.stderr
        with pytest.raises(distjob.WrongHost, match="migrated to host host-b") as caught:
            waiting.result(TIMEOUT)
        assert caught.value.hosts == ("host-b",)


def test_sync_forwards_the_abort_of_run_to_a_peer_to_peer_migration(hooked_hosts, config, guest):
    (a, b), vm = hooked_hosts, guest.UUIDString()
    run = ("-m", "distjob", "run", vm, "--async", "migration-out", "--config", config, "--")
    virsh = ("virsh", "-c", a.uri, "migrate", "--live", "--p2p", "--bandwidth", "1", "web-1")
    with distjob.connect(config) as jobs:
        with migrating(guest, *run, *virsh, b.uri, b.migration_uri()) as process:
            jobs.begin(vm, "migration operation", wait=0).end()
            jobs.abort(vm)
            assert process.wait(TIMEOUT) == 70
        assert guest.jobInfo()[0]  # libvirt continues without virsh
        assert jobs.status(vm).long.left == "detached"
        assert a.sync().returncode == 0
        until(lambda: not guest.jobInfo()[0], TIMEOUT)
        until(lambda: jobs.placement(vm).hosts == ("host-a",), TIMEOUT)
        assert a.sync().returncode == 0
        assert jobs.status(vm).idle


@pytest.mark.parametrize("adviser", ["run", "abort"])
def test_printed_command_stops_the_migration_of_an_aborted_run(
    hooked_hosts, config, guest, adviser
):
    a, b = hooked_hosts
    run = ("-m", "distjob", "run", "web-1", "--async", "migration-out", "--config", config, "--")
    virsh = ("virsh", "-c", a.uri, "migrate", "--live", "--p2p", "--bandwidth", "1", "web-1")
    command = (*run, *virsh, b.uri, b.migration_uri())
    with migrating(guest, *command, stderr=subprocess.PIPE, text=True) as process:
        of_abort = invoke("abort", "web-1", "--config", config).stderr
        _, of_run = process.communicate(timeout=TIMEOUT)
    assert guest.jobInfo()[0]
    if adviser == "run":  # this command has the URI, so it works on any host
        host, [printed] = b, re.findall(r"To stop it, run: (.*)", of_run)
    else:
        host, [printed] = a, re.findall(r"To stop it, run on host-a: (.*)", of_abort)
    environment = {"PATH": os.environ["PATH"], "VIRSH_DEFAULT_CONNECT_URI": host.uri}
    subprocess.run(["sh", "-c", printed], env=environment, check=True, timeout=TIMEOUT)
    until(lambda: not guest.jobInfo()[0], TIMEOUT)
    assert guest.isActive()
    with distjob.connect(config) as jobs:
        until(lambda: jobs.placement(guest.UUIDString()).hosts == ("host-a",), TIMEOUT)
        assert a.sync().returncode == 0
        assert jobs.status(guest.UUIDString()).idle


def test_run_keeps_the_job_of_a_failed_virsh_until_sync_ends_it_without_placement(
    hooked_hosts, config, monkeypatch
):
    a, b = hooked_hosts
    for host in hooked_hosts:
        host.configure(json.loads(config.read_text()), DISTJOB_HOOK_PLACEMENT="no")
    guest = a.conn.createXML(guest_xml("web-1", ballast=a.ballast(120)))
    vm, pid_file = guest.UUIDString(), config.with_name("virsh.pid")
    monkeypatch.setenv("LIBVIRT_DEFAULT_URI", a.uri)
    run = ("-m", "distjob", "run", vm, "--async", "migration-out", "--config", config, "--")
    # The shell exits with 1 when virsh is killed, as virsh does when its connection breaks.
    script = 'virsh migrate --live --p2p --bandwidth 1 web-1 "$@" & echo $! >"$0"; wait $!; exit 1'
    with distjob.connect(config) as jobs:
        assert subprocess.run([sys.executable, *run, "false"], check=False).returncode == 1
        assert jobs.status(vm).idle  # libvirt has confirmed that nothing continues
        with migrating(guest, *run, "sh", "-c", script, pid_file, b.uri, b.migration_uri()) as cli:
            until(lambda: pid_file.exists() and pid_file.read_text(), TIMEOUT)
            os.kill(int(pid_file.read_text()), signal.SIGKILL)
            assert cli.wait(TIMEOUT) == 1
        assert (jobs.status(vm).long.left, jobs.placement(vm).hosts) == ("detached", ())
        guest.abortJob()
        until(lambda: not guest.jobInfo()[0], TIMEOUT)
        assert a.sync().returncode == 0
        assert jobs.status(vm).idle
