"""Test the effect of each failure on a guest under the lock driver, on real daemons.

Each failure that is listed in docs/reference/lock-driver.md has a test. For each guest,
QEMU's own events must show that no second copy and no outdated copy has run.
"""

from __future__ import annotations

import fcntl
import itertools
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path

import pytest

from distjob._util import clock
from support import driver_lab
from support.driver_lab import (
    BALLAST,
    LOST_CALL,
    LOST_REPLY,
    OFF,
    PAUSED,
    RUNNING,
    WAIT,
    Lab,
    started_lab,
)
from support.fixtures.hosts import ROOT
from support.libvirt_campaign.migration import FULL_SPEED, Interruption
from support.lock_driver import finish_reboot, has_rebooted, tmpfs
from support.servers.node import wait_for_server
from support.servers.plan import process_plan
from support.servers.redis_one import PERSISTENT, RedisServer, redis_process
from support.wait import until

pytestmark = [pytest.mark.xdist_group("driver_failures"), pytest.mark.timeout(600)]

OUTAGES = ("store", "agent", "replica")
Outage = Callable[[], AbstractContextManager[None]]


@pytest.fixture(scope="module")
def redises(tmp_path_factory) -> Iterator[list[RedisServer]]:
    """Provide a primary and its two replicas. The primary never drops a silent replica."""
    flags = (*PERSISTENT, "--repl-diskless-sync-delay", "0", "--repl-timeout", "3600")
    with ExitStack() as stack:

        def start(*role: str) -> RedisServer:
            folder = tmp_path_factory.mktemp("redis")
            server = redis_process(process_plan("redis"), folder, *flags, *role)
            stack.callback(server.kill)
            server.wait_until_ready()
            return server

        primary = start()
        replicas = [start("--replicaof", primary.host, str(primary.port)) for _ in range(2)]
        wait_for_server(
            lambda: primary.ask("INFO", "replication").count("=online") == 2, "replicas"
        )
        yield [primary, *replicas]


@pytest.fixture(scope="module")
def shared_lab(redises: list[RedisServer]) -> Iterator[Lab]:
    with started_lab(redises[0]) as lab:
        yield lab


lab = driver_lab.lab


@pytest.fixture(scope="module")
def outages(shared_lab: Lab, redises: list[RedisServer]) -> dict[str, Outage]:
    """Provide contexts without the store, without both agents, and with one frozen replica."""
    lab = shared_lab

    @contextmanager
    def without_replica() -> Iterator[None]:
        with lab.patience(1):
            redises[-1].pause()
            try:
                yield
            finally:
                redises[-1].resume()

    return {"store": lab.without_store, "agent": lab.without_agents, "replica": without_replica}


@pytest.fixture(params=OUTAGES)
def outage(request, outages: dict[str, Outage]) -> Outage:
    return outages[request.param]


@contextmanager
def paused_and_resumed(lab: Lab) -> Iterator[None]:
    """Check that the block stops the CPUs on host a, and starts them again."""
    until(lambda: lab.observer.running("web-1"), WAIT)
    began = clock.wall()
    yield
    assert lab.states() == (RUNNING, OFF)
    until(lambda: lab.observer.processes[0].runs[-1].start > began, WAIT)


# -- an outage has no effect on a running guest ----------------------------------------------------


@pytest.fixture(scope="class")
def running(shared_lab: Lab) -> Iterator[Lab]:
    """Provide one guest with a disk on host a for a whole class."""
    with shared_lab.new_guest() as lab:
        lab.on(lab.a).create()
        lab.on(lab.a).attachDevice(lab.disk("sda"))
        yield lab


@pytest.fixture(scope="class", params=OUTAGES)
def in_outage(request, running: Lab, outages: dict[str, Outage]) -> Iterator[Lab]:
    with outages[request.param]():
        yield running


class TestDuringAnOutage:
    @pytest.fixture
    def lab(self, in_outage: Lab) -> Lab:
        return in_outage

    def test_a_paused_guest_resumes(self, lab: Lab) -> None:
        with paused_and_resumed(lab):
            lab.on(lab.a).suspend()
            lab.on(lab.a).resume()

    def test_a_guest_reboots(self, lab: Lab) -> None:
        with paused_and_resumed(lab):
            lab.reboot()

    def test_a_guest_runs_after_a_snapshot(self, lab: Lab) -> None:
        with paused_and_resumed(lab):
            lab.on(lab.a).snapshotCreateXML("<domainsnapshot/>").delete()

    def test_a_guest_runs_after_a_dump(self, lab: Lab) -> None:
        with paused_and_resumed(lab):
            lab.on(lab.a).coreDump(str(lab.disk_file("dump")))

    def test_a_guest_runs_after_a_failed_save(self, lab: Lab) -> None:
        with paused_and_resumed(lab), lab.refused("No such file or directory"):
            lab.on(lab.a).save(str(lab.fleet.folder / "missing/image"))

    def test_a_running_or_paused_guest_gets_a_disk(self, lab: Lab) -> None:
        guest, disks = lab.on(lab.a), (lab.disk("sdb"), lab.disk("sdc"))
        guest.attachDevice(disks[0])
        with paused_and_resumed(lab):
            guest.suspend()
            guest.attachDevice(disks[1])
            guest.resume()
        for disk in disks:
            guest.detachDevice(disk)


def test_a_guest_reboots_during_an_outage_after_a_cancelled_migration(
    lab: Lab, outage: Outage
) -> None:
    lab.define(BALLAST)
    lab.on(lab.a).create()
    with lab.copying() as migration:
        lab.cancel(migration)
    with outage():
        lab.reboot()
    lab.sync_until_alone_on(lab.a)


def test_a_guest_older_than_the_driver_reboots_during_an_outage(lab: Lab, outage: Outage) -> None:
    with lab.without_driver():
        lab.on(lab.a).create()
    with outage():
        lab.reboot()


def test_a_migrating_guest_reboots_during_an_outage(lab: Lab, outage: Outage) -> None:
    """libvirt resets the guest only when the migration has ended, and kills it after 30 s."""
    lab.define(BALLAST)
    lab.on(lab.a).create()
    lab.begin_reboot()
    with lab.copying() as migration, outage():
        finish_reboot(lab.on(lab.a))
        until(lambda: lab.states(lab.a) == (PAUSED,), WAIT)
        lab.cancel(migration)
        until(lambda: has_rebooted(lab.on(lab.a)), WAIT)
    lab.sync_until_alone_on(lab.a)


def test_a_migration_switches_over_during_an_outage(lab: Lab, outage: Outage) -> None:
    lab.define(BALLAST)
    lab.on(lab.a).create()
    with lab.copying() as migration, outage():
        lab.complete(migration)
        assert lab.states() == (OFF, RUNNING)
        lab.on(lab.b).suspend()
        lab.on(lab.b).resume()
    lab.sync_until_alone_on(lab.b)


def test_a_migration_switches_to_post_copy_during_an_outage(lab: Lab, outage: Outage) -> None:
    libvirt, slowly = lab.libvirt, {"bandwidth.postcopy": 1}
    in_post_copy = [libvirt.VIR_DOMAIN_RUNNING, libvirt.VIR_DOMAIN_RUNNING_POSTCOPY]
    lab.define(BALLAST)
    lab.on(lab.a).create()
    with lab.copying(flags=libvirt.VIR_MIGRATE_POSTCOPY, **slowly) as migration, outage():
        lab.on(lab.a).migrateStartPostCopy()
        until(lambda: migration.done() or lab.on(lab.b).state() == in_post_copy, WAIT)
        assert not migration.done(), migration.exception()
        lab.on(lab.a).migrateSetMaxSpeed(FULL_SPEED, libvirt.VIR_DOMAIN_MIGRATE_MAX_SPEED_POSTCOPY)
        migration.result(WAIT)
        assert lab.states() == (OFF, RUNNING)
    lab.sync_until_alone_on(lab.b)


@pytest.mark.parametrize(
    ("outage", "live"), [*((each, True) for each in OUTAGES), ("agent", False)], indirect=["outage"]
)
def test_the_source_runs_if_a_migration_is_cancelled_during_an_outage(
    lab: Lab, outage: Outage, live: bool
) -> None:
    lab.define(BALLAST)
    lab.on(lab.a).create()
    with lab.copying(live=live, peer_to_peer=live) as migration, outage():
        assert lab.states(lab.a) == (RUNNING if live else PAUSED,)
        lab.cancel(migration)
        assert lab.states(lab.a) == (RUNNING,)
        lab.on(lab.a).suspend()
        lab.on(lab.a).resume()
    lab.sync_until_alone_on(lab.a)


# -- an outage refuses to begin something ----------------------------------------------------------


def test_a_start_is_refused_during_an_outage_and_works_afterwards(lab: Lab, outage: Outage) -> None:
    with outage(), lab.refused("distjob"):
        lab.on(lab.a).create()
    assert lab.states() == (OFF, OFF)
    assert not any(process.runs for process in lab.observer.processes)
    lab.on(lab.a).create()
    assert lab.states() == (RUNNING, OFF)


def test_a_revert_is_refused_during_an_outage_and_works_afterwards(lab: Lab) -> None:
    guest = lab.on(lab.a)
    guest.create()
    guest.attachDevice(lab.disk("sda"))
    snapshot = guest.snapshotCreateXML("<domainsnapshot/>")
    with lab.without_store(), lab.refused("distjob"):
        guest.revertToSnapshot(snapshot)
    assert lab.states() == (OFF, OFF)
    guest.revertToSnapshot(snapshot)
    snapshot.delete()
    assert lab.states() == (RUNNING, OFF)


def test_a_migration_is_refused_during_an_outage_and_works_afterwards(
    lab: Lab, outage: Outage
) -> None:
    lab.on(lab.a).create()
    with outage():
        with lab.refused("distjob: "):
            lab.migrate(lab.a, lab.b)
        assert lab.states() == (RUNNING, OFF)
        lab.reboot()
    lab.migrate(lab.a, lab.b)
    assert lab.states() == (OFF, RUNNING)


def test_no_store_allow_refuses_a_target_that_starts_during_an_outage(lab: Lab) -> None:
    lab.on(lab.a).create()
    with ExitStack() as stack:
        begin_outage = partial(stack.enter_context, lab.without_store("allow"))
        with lab.refused("distjob"):
            lab.migrate(
                lab.a,
                lab.b,
                interruption=Interruption("prepare call", cut=False, action=begin_outage),
            )
        assert lab.states() == (RUNNING, OFF)
    lab.sync_until_alone_on(lab.a)
    assert len(lab.observer.processes[0].runs) == 1, "the refusal came after the source's pause"


# -- the switch-over fails -------------------------------------------------------------------------


def test_the_source_runs_again_if_the_target_cannot_start_its_cpus(lab: Lab) -> None:
    lab.on(lab.a).create()
    lab.on(lab.a).attachDevice(lab.disk("sda"))
    xml = lab.xml_with_other_disk("sda", "sdb")
    with paused_and_resumed(lab), lab.disk_file("sdb").open("rb") as disk, lab.refused("'cont'"):
        # QEMU locks a target's disks when it starts the CPUs.
        lock = Interruption(
            "prepare reply", cut=False, action=lambda: fcntl.lockf(disk, fcntl.LOCK_SH)
        )
        lab.migrate(lab.a, lab.b, interruption=lock, destination_xml=xml)


def test_sync_resumes_the_source_of_a_switch_over_that_failed_during_an_outage(
    lab: Lab, outage: Outage
) -> None:
    lab.on(lab.a).create()
    with ExitStack() as stack:
        lab.interrupt(LOST_CALL._replace(action=lambda: stack.enter_context(outage())))
        until(lambda: not lab.on(lab.b).isActive(), WAIT)
        assert lab.states() == (PAUSED, OFF)
    lab.sync_until_alone_on(lab.a)


def test_only_the_target_runs_if_its_reply_is_lost(lab: Lab) -> None:
    lab.define(BALLAST)
    lab.on(lab.a).create()
    with lab.copying(interruption=LOST_REPLY) as migration, lab.without_store():
        with lab.refused():
            lab.complete(migration)
        assert lab.states() == (PAUSED, RUNNING)
        lab.on(lab.b).destroy()  # before the store can learn that it has run
    lab.sync(lab.b)
    until(lambda: lab.placement().outdated == ("host-a",), WAIT)
    lab.sync(lab.a)
    assert "is outdated" in lab.check_cannot_resume(lab.a)


def test_the_source_is_stranded_until_a_dead_target_is_declared_powered_off(lab: Lab) -> None:
    lab.on(lab.a).create()
    with ExitStack() as stack:

        def power_off() -> None:
            stack.enter_context(lab.powered_off(lab.b))
            stack.enter_context(lab.patience(3))

        lab.interrupt(LOST_CALL._replace(action=power_off))
        refusal = lab.check_cannot_resume(lab.a)
        assert "--host host-b --powered-off" in refusal
        assert "destroy" not in refusal.lower()
        assert "stranded" in lab.sync(lab.a)
        assert "stranded" in lab.cli("placement", "ls")
        assert lab.states(lab.a) == (PAUSED,)
        lab.declare_powered_off(lab.b)
        assert "stranded" in lab.sync(lab.a)
        assert lab.states(lab.a) == (PAUSED,), "the target may have written to the disks"
        lab.on(lab.a).resume()
        assert lab.states(lab.a) == (RUNNING,)
        assert "stranded" not in lab.cli("placement", "ls")
    lab.sync_until_alone_on(lab.a)


def test_sync_outdates_the_paused_copy_of_a_host_falsely_declared_powered_off(lab: Lab) -> None:
    lab.on(lab.a).create()
    lab.on(lab.a).suspend()
    lab.declare_powered_off(lab.a)
    lab.on(lab.b).create()
    lab.sync(lab.a)
    lab.check_cannot_resume(lab.a)
    lab.on(lab.b).suspend()
    lab.on(lab.b).resume()
    lab.on(lab.b).destroy()
    lab.check_cannot_resume(lab.a)


# -- the folder of the markers fails ---------------------------------------------------------------


def fill(folder: Path) -> None:
    """Use up the blocks and the inodes of a small file system."""
    with suppress(OSError), (folder / "filler").open("ab", buffering=0) as file:
        while True:
            file.write(bytes(4096))
    with suppress(OSError):
        for number in itertools.count():
            (folder / f"filler-{number}").touch()
    assert os.statvfs(folder).f_bfree == os.statvfs(folder).f_ffree == 0


def check_guest_survives(lab: Lab, damage: Callable[[], None]) -> None:
    """Call ``damage`` before each of several operations on host a."""
    guest = lab.on(lab.a)
    guest.create()
    for operation in (lab.reboot, guest.suspend, guest.resume):
        damage()
        operation()
    damage()
    guest.coreDump(str(lab.disk_file("dump")))
    assert lab.states() == (RUNNING, OFF)
    damage()
    lab.interrupt()  # it may be refused at its start
    if lab.states() != (RUNNING, OFF):
        assert lab.states() == (PAUSED, RUNNING)
        damage()
        lab.check_cannot_resume(lab.a)


def test_a_guest_keeps_running_if_the_folder_of_markers_is_full(lab: Lab) -> None:
    agent = lab.fleet.agents[lab.a]
    with ExitStack() as stack:
        stack.callback(lab.a.restart)
        stack.callback(agent.restart)
        stack.enter_context(tmpfs(agent.state, "size=256k", "nr_inodes=64"))
        agent.restart()
        lab.a.restart()
        stack.callback(lab.a.remove_guests)
        check_guest_survives(lab, partial(fill, agent.state))


def test_a_guest_keeps_running_if_the_folder_of_markers_is_deleted(lab: Lab) -> None:
    agent = lab.fleet.agents[lab.a]
    try:
        check_guest_survives(lab, partial(shutil.rmtree, agent.state, ignore_errors=True))
    finally:
        agent.restart()


# -- paused guests, which libvirt migrates without calling the driver ------------------------------

ORIGINS = ["suspended", "started-paused", "older-than-the-driver"]


def start_paused(lab: Lab, origin: str) -> None:
    with lab.without_driver() if origin == "older-than-the-driver" else nullcontext():
        if origin == "started-paused":
            lab.on(lab.a).createWithFlags(lab.libvirt.VIR_DOMAIN_START_PAUSED)
        else:
            lab.on(lab.a).create()
            lab.on(lab.a).suspend()


@pytest.mark.parametrize(
    ("origin", "migrations"), [*((origin, 1) for origin in ORIGINS), ("suspended", 2)]
)
def test_a_guest_that_was_migrated_while_paused_resumes(
    lab: Lab, origin: str, migrations: int
) -> None:
    start_paused(lab, origin)
    here, there = lab.a, lab.b
    for _ in range(migrations):
        lab.migrate(here, there)
        here, there = there, here
    lab.sync(here)
    assert lab.states(here, there) == (PAUSED, OFF)
    lab.on(here).resume()
    assert lab.states(here, there) == (RUNNING, OFF)


@pytest.mark.parametrize(
    ("origin", "pauses_again"), [*((origin, False) for origin in ORIGINS), ("suspended", True)]
)
def test_a_paused_target_never_runs_after_its_source_has_run_and_ended(
    lab: Lab, origin: str, pauses_again: bool
) -> None:
    start_paused(lab, origin)
    lab.interrupt()
    assert lab.states() == (PAUSED, PAUSED)
    lab.on(lab.a).resume()
    if pauses_again:
        lab.on(lab.a).suspend()
    lab.on(lab.a).destroy()
    lab.sync(lab.b)
    lab.check_cannot_resume(lab.b)


# -- the manual ------------------------------------------------------------------------------------

ROWS = {
    "a pause and a resume": TestDuringAnOutage.test_a_paused_guest_resumes,
    "a reboot": TestDuringAnOutage.test_a_guest_reboots,
    "a snapshot": TestDuringAnOutage.test_a_guest_runs_after_a_snapshot,
    "a dump": TestDuringAnOutage.test_a_guest_runs_after_a_dump,
    "a failed save": TestDuringAnOutage.test_a_guest_runs_after_a_failed_save,
    "a disk's attachment": TestDuringAnOutage.test_a_running_or_paused_guest_gets_a_disk,
    "cancellation": test_the_source_runs_if_a_migration_is_cancelled_during_an_outage,
    "the switch-over": test_a_migration_switches_over_during_an_outage,
    "post-copy": test_a_migration_switches_to_post_copy_during_an_outage,
    "the beginning": test_a_migration_is_refused_during_an_outage_and_works_afterwards,
    "a revert": test_a_revert_is_refused_during_an_outage_and_works_afterwards,
    "cannot start its CPUs": test_the_source_runs_again_if_the_target_cannot_start_its_cpus,
    "switch-over fails": test_sync_resumes_the_source_of_a_switch_over_that_failed_during_an_outage,
    "reply is lost": test_only_the_target_runs_if_its_reply_is_lost,
    "host dies": test_the_source_is_stranded_until_a_dead_target_is_declared_powered_off,
    "falsely declared": test_sync_outdates_the_paused_copy_of_a_host_falsely_declared_powered_off,
    "is full": test_a_guest_keeps_running_if_the_folder_of_markers_is_full,
    "is deleted": test_a_guest_keeps_running_if_the_folder_of_markers_is_deleted,
}


@pytest.mark.second_tier
def test_each_documented_failure_has_a_test() -> None:
    lines = (ROOT / "docs/reference/lock-driver.md").read_text().splitlines()
    [harmless] = [line for line in lines if line.startswith("An outage does not affect")]
    failures = harmless.split(", ")
    failures += [line.split("|")[1] for line in lines if line.startswith("| ")][1:]
    for phrase, failure in zip(ROWS, failures, strict=True):
        assert phrase in failure
