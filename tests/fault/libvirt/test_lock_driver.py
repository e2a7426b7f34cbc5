"""The lock driver and its agent on real daemons. QEMU's own events show which copies have run.

`make libvirt-newest` runs this file on the newest libvirt that Debian has.
"""

from __future__ import annotations

import json
import signal
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from importlib import import_module
from typing import Any

import pytest

import distjob
from compat.releases import RELEASES
from distjob.testing.tcp_proxy import Proxy
from support.cli import invoke
from support.fixtures.hosts import HookedHost
from support.libvirt_campaign.migration import Interruption, migrate
from support.lock_driver import Fleet, frozen, started_fleet
from support.servers import require_libvirt
from support.wait import until

pytestmark = [pytest.mark.xdist_group("libvirt"), pytest.mark.timeout(600)]

LOST_REPLY = Interruption("finish reply")
RUNNING, PAUSED, OFF = "running", "paused", "off"
WAIT = 120


class Lab:
    """Two hosts, whose hooks and agents reach the store through ``link``, and one guest."""

    def __init__(self, fleet: Fleet, link: Proxy, store: Any, client: Any) -> None:
        self.fleet, self.link, self.store, self.client = fleet, link, store, client
        self.a, self.b = fleet.hosts
        self.libvirt = require_libvirt()
        self.observer: Any = None
        self.vm = ""

    def on(self, host: HookedHost) -> Any:
        return host.conn.lookupByUUIDString(self.vm)

    def states(self) -> tuple[str, ...]:
        """Return the state of the guest on each host, according to QEMU."""
        return tuple(map(self._state, self.fleet.hosts))

    def _state(self, host: HookedHost) -> str:
        command = import_module("libvirt_qemu").qemuMonitorCommand
        with suppress(self.libvirt.libvirtError):  # there is no process
            reply = json.loads(command(self.on(host), '{"execute": "query-status"}', 0))
            return RUNNING if reply["return"]["running"] else PAUSED
        return OFF

    def migrate(self, source: HookedHost, target: HookedHost, **options: Any) -> None:
        migrate(self.vm, source, target, **options)

    def interrupt(self, interruption: Interruption = LOST_REPLY) -> str:
        """Let a migration from host a to host b fail, and return libvirt's message."""
        with self.refused("") as caught:
            migrate(self.vm, self.a, self.b, interruption)
        return str(caught.value)

    def refused(self, message: str) -> Any:
        return pytest.raises(self.libvirt.libvirtError, match=message or None)

    def placement(self) -> distjob.Placement:
        return self.client.placement(self.vm)

    def cli(self, *arguments: str) -> str:
        (config := self.fleet.folder / "distjob.yaml").write_text(json.dumps(self.store))
        result = invoke(*arguments, "--config", config)
        assert result.exit_code == 0, result.output
        return result.stdout

    def configure(self, **variables: str) -> None:
        self.fleet.configure(self.store, **variables)

    @contextmanager
    def outage(self, no_store: str = "refuse") -> Iterator[None]:
        self.configure(DISTJOB_HOOK_PATIENCE="1", DISTJOB_HOOK_NO_STORE=no_store)
        self.link.stall()
        try:
            yield
        finally:
            self.link.flow()
            self.configure()

    def disk(self, name: str) -> str:
        file = self.fleet.folder / f"{self.vm}-{name}"
        subprocess.run(["qemu-img", "create", "-q", "-f", "qcow2", file, "1M"], check=True)
        file.chmod(0o666)
        return (
            f"<disk type='file'><driver type='qcow2'/><source file='{file}'/>"
            f"<target dev='{name}' bus='scsi'/></disk>"
        )


@pytest.fixture(scope="module")
def shared_lab(redis_server) -> Iterator[Lab]:
    with ExitStack() as stack:
        fleet = stack.enter_context(started_fleet(2))
        link = stack.enter_context(Proxy((redis_server.host, redis_server.port)))
        common = {"namespace": f"driver-{link.port}", "session": {"ttl": 120}}
        store = common | {"redis": {"url": f"redis://127.0.0.1:{link.port}"}, "backend": "redis"}
        direct = store | {"redis": {"url": f"redis://{redis_server.address}"}}
        client = stack.enter_context(distjob.connect(direct))
        fleet.use_store(store)
        yield Lab(fleet, link, store, client)


@pytest.fixture
def lab(shared_lab: Lab) -> Iterator[Lab]:
    """Provide the lab with the driver on both hosts, and with a new guest that is not running."""
    lab, fleet = shared_lab, shared_lab.fleet
    fleet.use_driver(*fleet.hosts)
    with fleet.observed() as lab.observer:
        scsi = "<controller type='scsi' model='virtio-scsi'/>"
        lab.vm = fleet.define("web-1", lab.observer, devices=scsi)
        yield lab
    assert lab.observer.second_copies() == []
    assert lab.placement() == distjob.Placement(vm=lab.vm), "the token has outlived the claims"


@pytest.mark.second_tier
def test_after_a_lost_reply_only_the_target_runs_and_the_source_never_again(lab: Lab) -> None:
    lab.on(lab.a).create()
    lab.interrupt()
    assert lab.states() == (PAUSED, RUNNING)
    rows = [line.split("\t") for line in lab.cli("placement", "show", "web-1").splitlines()[1:]]
    assert [(row[2], row[4]) for row in rows] == [("host-a", "outdated"), ("host-b", "migrating")]
    for change in (lab.fleet.agents[lab.a].restart, lab.on(lab.b).suspend, lab.on(lab.b).destroy):
        change()
        with lab.refused("'web-1' is outdated, because host 'host-b' has resumed"):
            lab.on(lab.a).resume()
    lab.on(lab.a).destroy()
    lab.on(lab.a).create()
    assert lab.states() == (RUNNING, OFF)
    assert lab.observer.outdated_runs() == []


def test_without_the_driver_a_lost_reply_runs_both_copies(shared_lab: Lab) -> None:
    lab, fleet = shared_lab, shared_lab.fleet
    fleet.use_driver()
    with fleet.observed() as observer:
        lab.vm = fleet.define("web-1", observer)
        lab.on(lab.a).create()
        lab.interrupt()
        assert lab.states() == (RUNNING, RUNNING)
        until(observer.second_copies, WAIT)


@pytest.mark.second_tier
@pytest.mark.parametrize("first", ["source", "target", "both"])
def test_of_two_paused_copies_only_the_first_to_resume_runs(lab: Lab, first: str) -> None:
    lab.on(lab.a).create()
    lab.on(lab.a).suspend()
    lab.interrupt()
    assert lab.states() == (PAUSED, PAUSED)
    copies = [lab.on(lab.a), lab.on(lab.b)][:: -1 if first == "target" else 1]
    with ThreadPoolExecutor(2 if first == "both" else 1) as pool:
        errors = [each.exception() for each in [pool.submit(copy.resume) for copy in copies]]
    assert sorted(lab.states()) == [PAUSED, RUNNING]
    assert first == "both" or errors[0] is None
    assert "is outdated" in str(errors[0] or errors[1])


def test_the_source_stays_paused_if_the_targets_daemon_dies_after_the_resume(lab: Lab) -> None:
    lab.on(lab.a).create()
    lab.interrupt(LOST_REPLY._replace(action=lambda: lab.b.daemon.send_signal(signal.SIGKILL)))
    lab.b.restart()
    until(lambda: lab.states() == (PAUSED, RUNNING), WAIT)


def test_the_source_resumes_if_the_last_call_does_not_reach_the_target(lab: Lab) -> None:
    lab.on(lab.a).create()
    lab.interrupt(Interruption("finish call"))
    until(lambda: lab.states() == (RUNNING, OFF), WAIT)


def test_releasing_a_powered_off_target_lets_the_source_resume(lab: Lab) -> None:
    lab.on(lab.a).create()
    lab.interrupt()
    with frozen(lab.b.daemon):
        [copy] = (each for each in lab.observer.processes if each.host == "host-b")
        copy.must_quit = True
        until(lambda: not copy.alive, WAIT)
        with lab.refused(f"distjob placement release {lab.vm} --host host-b --powered-off"):
            lab.on(lab.a).resume()
        lab.cli("placement", "release", "web-1", "--host", "host-b", "--powered-off")
        lab.on(lab.a).resume()
    until(lambda: lab.states() == (RUNNING, OFF), WAIT)
    assert lab.placement().token.host == "host-a"


@pytest.mark.second_tier
def test_a_boot_that_the_hook_takes_for_a_migration_does_not_run(lab: Lab) -> None:
    """The aborted migration leaves the current token with the target's daemon."""
    lab.on(lab.a).create()
    lab.interrupt(Interruption("prepare reply"))
    until(lambda: lab.placement().hosts == ("host-a",) and lab.states() == (RUNNING, OFF), WAIT)
    admit = f'[ "$2" != prepare ] || {lab.b.command} libvirt hook incoming {lab.vm} web-1 >&2'
    conf = f"set -a; . {lab.b.hook_settings}"
    with lab.b.hook_file(f"#!/bin/sh\n{conf}\n{admit}\n"), lab.refused("is also on host 'host-a'"):
        lab.on(lab.b).create()
    assert lab.b.sync().returncode == 0
    assert lab.states() == (RUNNING, OFF)


def test_everyday_operations_work(lab: Lab) -> None:
    libvirt, a, b = lab.libvirt, lab.a, lab.b
    offline = libvirt.VIR_MIGRATE_OFFLINE | libvirt.VIR_MIGRATE_PERSIST_DEST
    lab.on(a).migrate3(b.conn, {}, offline)
    lab.on(a).create()
    lab.on(a).migrate3(b.conn, {}, offline)
    lab.on(a).attachDevice(disk := lab.disk("sda"))
    lab.on(a).revertToSnapshot(lab.on(a).snapshotCreateXML("<domainsnapshot/>"))
    lab.on(a).snapshotCurrent().delete()
    lab.on(a).detachDevice(disk)
    lab.on(a).managedSave()
    lab.on(a).create()
    lab.on(a).suspend()
    a.restart()
    lab.on(a).resume()
    assert lab.states() == (RUNNING, OFF)
    lab.migrate(a, b, peer_to_peer=False)
    lab.migrate(b, a, flags=libvirt.VIR_MIGRATE_PAUSED)
    lab.migrate(a, b)
    lab.on(b).resume()
    assert lab.states() == (OFF, RUNNING)
    lab.on(b).destroy()
    lab.on(a).create()
    assert (lab.placement().token.host, lab.placement().outdated) == ("host-a", ())


def test_a_migration_that_copies_a_disk_resumes_the_target(lab: Lab) -> None:
    """The driver would outdate the target if libvirt reported the mirror as an attached disk."""
    lab.on(lab.a).create()
    lab.on(lab.a).attachDevice(lab.disk("sda"))
    lab.disk("sdb")
    xml = lab.on(lab.a).XMLDesc(lab.libvirt.VIR_DOMAIN_XML_MIGRATABLE)
    options = {
        "destination_xml": xml.replace(f"{lab.vm}-sda", f"{lab.vm}-sdb"),
        "migrate_uri": lab.b.migration_uri(),
        "disks_uri": lab.b.migration_uri(),
    }
    flags = lab.libvirt.VIR_MIGRATE_LIVE | lab.libvirt.VIR_MIGRATE_NON_SHARED_DISK
    lab.on(lab.a).migrate3(lab.b.conn, options, flags)
    assert lab.states() == (OFF, RUNNING)


def test_a_guest_that_is_paused_without_its_agent_is_still_checked(lab: Lab) -> None:
    agent = lab.fleet.agents[lab.a]
    lab.on(lab.a).create()
    agent.close()
    lab.on(lab.a).suspend()
    with ThreadPoolExecutor() as pool:
        before, resuming = lab.placement().token, pool.submit(lab.on(lab.a).resume)
        agent.restart()
        if resuming.exception():  # the machine is too busy to start the agent in 10 s
            lab.on(lab.a).resume()
    assert lab.placement().token != before
    with frozen(agent):
        lab.on(lab.a).suspend()
    lab.migrate(lab.a, lab.b)
    lab.on(lab.b).resume()
    assert lab.states() == (OFF, RUNNING)


@pytest.mark.second_tier
def test_an_outage_refuses_resumes_and_migrations_but_not_a_running_guest(lab: Lab) -> None:
    lab.on(lab.a).create()
    cause = r"distjob: cannot check guest 'web-1' .*: the store did not answer in 1 s .*=refuse"
    with lab.outage():
        lab.on(lab.a).attachDevice(lab.disk("sda"))
        with lab.refused(cause):
            lab.migrate(lab.a, lab.b)
        assert lab.states() == (RUNNING, OFF)
        lab.on(lab.a).suspend()
        with lab.refused(cause):
            lab.on(lab.a).resume()
        assert lab.states() == (PAUSED, OFF)
    lab.on(lab.a).resume()
    assert lab.states() == (RUNNING, OFF)


def test_no_store_allow_passes_every_resume_except_those_of_a_migration(lab: Lab) -> None:
    with lab.outage("allow"):
        lab.on(lab.a).create()
        lab.on(lab.a).managedSave()
        lab.on(lab.a).create()
        lab.on(lab.a).suspend()
        lab.on(lab.a).resume()
    until(lambda: lab.placement().token, WAIT)  # the agent catches up
    lab.interrupt()
    with lab.outage("allow"), lab.refused("allow does not apply to a migration"):
        lab.on(lab.a).resume()
    assert lab.states() == (PAUSED, RUNNING)


def test_hosts_get_the_driver_one_at_a_time_while_guests_run(lab: Lab) -> None:
    lab.fleet.use_driver()
    lab.on(lab.a).create()
    lab.fleet.use_driver(lab.a)
    lab.migrate(lab.a, lab.b)
    assert lab.placement().token is None
    lab.migrate(lab.b, lab.a)
    lab.migrate(lab.a, lab.b)
    lab.on(lab.b).suspend()
    lab.fleet.use_driver(lab.a, lab.b)
    lab.migrate(lab.b, lab.a)
    lab.on(lab.a).resume()
    lab.interrupt()
    assert lab.states() == (PAUSED, RUNNING)


def test_a_guest_that_was_started_without_the_driver_is_protected(lab: Lab) -> None:
    lab.fleet.use_driver(lab.b)
    lab.on(lab.a).create()
    lab.fleet.use_driver(lab.a, lab.b)
    lab.interrupt()
    assert lab.states() == (PAUSED, RUNNING)


@pytest.mark.parametrize("driver_beside_it", [False, True])
def test_a_host_with_the_hook_of_0_4_0_shares_guests(lab: Lab, driver_beside_it: bool) -> None:
    [release] = (each for each in RELEASES if each.version == "0.4.0")
    if not release.is_in_clone():
        pytest.skip("needs the git history")
    lab.fleet.use_driver(lab.a, *[lab.b] * driver_beside_it)
    with lab.b.running(release):
        lab.on(lab.a).create()
        with lab.refused("is on host 'host-a'"):
            lab.on(lab.b).create()
        lab.migrate(lab.a, lab.b)
        lab.migrate(lab.b, lab.a)
        assert lab.placement().hosts == ("host-a",)
        lab.interrupt()
        assert lab.states() == (PAUSED, RUNNING)
