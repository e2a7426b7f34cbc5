"""``sync`` makes a host's claims agree with libvirt, also while guests start and stop."""

from __future__ import annotations

from importlib import import_module
from types import SimpleNamespace

import pytest

from distjob import BadRequest
from distjob.hypervisor import kept_off
from distjob.hypervisor.processes import Process
from distjob.hypervisor.settings import HostSettings
from distjob.placement.host import Host
from distjob.placement.machines import Identity
from support.libvirt_guest import RUNNING, STOPPED, STRANDED, place
from support.placement import corrupt


@pytest.fixture
def host(env):
    return Host(env.jobs, "a", "system")


@pytest.fixture
def sync(env, guest, host, monkeypatch):
    """Return a function that syncs host a, and returns the names of the report's findings.

    Each of its arguments runs after one listing of the active domains, and ``in_delay`` in place
    of the wait for another host's hook.
    """
    module = import_module("distjob.libvirt._sync.placement")

    def sync(*after_listing, in_delay=lambda: None, is_own=None, processes=tuple):
        steps = iter(after_listing)

        def list_domains(flags):
            domains = [guest.raw for _ in env.conn.listAllDomains(flags)]
            if step := next(steps, None):
                step()
            return domains

        monkeypatch.setattr(module, "time", SimpleNamespace(sleep=lambda _: in_delay()))
        conn = SimpleNamespace(
            listAllDomains=list_domains,
            lookupByUUIDString=lambda vm: guest.raw if vm == env.vm else env.conn.lookupByName(vm),
        )
        report = module.sync(host, conn, None, is_own, processes)
        return [name for name, found in vars(report).items() for _ in found]

    return sync


def hosts(env):
    return "".join(env.jobs.placement(env.vm).hosts)


def test_claim_follows_the_guest(env, sync):
    assert (sync(), sync(), hosts(env)) == (["claimed"], [], "a")
    env.raw.destroy()
    assert (sync(), sync(), hosts(env)) == (["released"], [], "")


def test_stale_claim_that_a_concurrent_start_renews_is_kept(env, host, sync):
    host.start(env.vm, "test")
    env.raw.destroy()
    del env.raw.create  # use the test driver's method
    assert (sync(lambda: env.raw.create() or host.start(env.vm, "test")), hosts(env)) == ([], "a")


def test_release_is_repeated_after_a_concurrent_change(env, host, sync):
    host.start(env.vm, "test")
    env.raw.destroy()
    assert (sync(lambda: place(env, "ab")), hosts(env)) == (["released"], "b")


def test_guest_that_stops_before_its_claim_is_added_keeps_none(env, sync):
    assert (sync(None, env.raw.destroy), hosts(env)) == (["claimed", "released"], "")


def test_claim_is_not_added_after_the_guest_has_moved(env, sync):
    assert (sync(None, lambda: env.raw.destroy() or place(env, "b")), hosts(env)) == ([], "b")


def test_guest_that_another_host_claims_is_claimed_and_reported(env, sync):
    place(env, "b")
    assert (sync(), hosts(env)) == (["claimed", "duplicated"], "ba")


def test_claim_of_another_daemon_is_reported_and_never_changed(env, sync):
    Host(env.jobs, "a", "session").start(env.vm, "test")
    before = env.jobs.placement(env.vm)
    assert sync() == ["duplicated"]
    env.raw.destroy()
    assert (sync(), env.jobs.placement(env.vm)) == ([], before)


@pytest.mark.parametrize(("daemon", "incoming"), [(None, False), ("system", True)])
def test_claim_gets_its_daemon_and_loses_a_past_migration(env, sync, daemon, incoming):
    Host(env.jobs, "a", daemon).start(env.vm, "test", incoming=incoming)
    assert sync() == []
    [claim] = env.jobs.placement(env.vm).claims
    assert (claim.daemon, claim.migrating) == ("system", False)


def test_unreadable_placement_is_reported(env, host, sync):
    host.start(env.vm, "test")
    corrupt(env.jobs, env.vm)
    assert sync() == ["unreadable"]


@pytest.fixture
def living(env, host):
    """Provide a list with the process of a claimed guest that is inactive in libvirt."""
    host.start(env.vm, "test")
    env.raw.destroy()
    return [Process(7, env.vm, "test")]


def test_claim_of_an_ended_guest_is_released_although_its_name_is_in_use(env, host, sync):
    host.start("ended", "test")
    assert sync(processes=lambda: [Process(7, env.vm, "test")]) == ["claimed", "released"]


def test_process_of_an_active_guest_is_not_reported(env, sync):
    assert sync(processes=lambda: [Process(7, env.vm, "test")]) == ["claimed"]


@pytest.mark.parametrize("change", [{}, {"name": "former"}, {"vm": ""}])
def test_claim_of_a_forgotten_guest_is_unchanged_and_reported(env, host, sync, living, change):
    before = env.jobs.placement(env.vm)
    host.start("ended", "db")
    assert sync(processes=lambda: [living[0]._replace(**change)]) == ["released", "errors"]
    assert env.jobs.placements() == [before]


@pytest.mark.parametrize("others", ["", "b"])
def test_lost_claim_of_a_forgotten_guest_is_added(env, host, sync, living, others):
    host.release(env.vm)
    for other in others:
        Host(env.jobs, other).start(env.vm, "test")
    assert (sync(processes=living.copy), hosts(env)) == (["claimed", "errors"], f"{others}a")


def test_unreadable_placement_of_a_forgotten_guest_is_reported(env, sync, living):
    corrupt(env.jobs, env.vm)
    assert sync(processes=living.copy) == ["unreadable", "errors"]


def test_process_that_ends_in_a_moment_is_not_reported(sync, living):
    assert sync(processes=living.copy, in_delay=living.clear) == ["released"]


def test_guest_that_stops_during_the_listing_is_not_claimed_again(env, host, sync, living):
    place(env, "b")
    host.confirm_if_unchanged = lambda *_, **__: pytest.fail("claimed an ended guest")
    assert sync(processes=iter([living, []]).__next__) == []


def test_process_that_starts_after_the_listing_keeps_its_claim_unreported(env, sync, living):
    assert (sync(processes=iter([[], living]).__next__), hosts(env)) == ([], "a")


def test_claim_stays_if_the_processes_become_invisible(env, sync, living):
    assert (sync(processes=iter([living, None]).__next__), hosts(env)) == ([], "a")


@pytest.mark.parametrize(
    ("state", "finding"),
    [([5, 0], "errors"), ([5, 6], "errors"), (RUNNING, "errors"), ([5, 2], "released")],
    ids=["unknown", "failed", "started", "destroyed"],
)
@pytest.mark.usefixtures("living")
def test_remote_sync_releases_only_after_an_end_that_libvirt_saw(guest, sync, state, finding):
    guest.state = state
    assert sync(processes=lambda: None) == [finding]


def test_remote_sync_keeps_the_claim_of_an_undefined_guest(host, sync):
    host.start("transient", "db")
    assert sync(processes=lambda: None) == ["claimed", "errors"]


@pytest.fixture
def migration(env, host):
    host.start(env.vm, "test")
    Host(env.jobs, "b").start(env.vm, "test", incoming=True)
    return env.jobs.placement(env.vm)


@pytest.mark.parametrize(
    "sign",
    [
        {"working": "migrate3"},
        {"connected": False},
        *({"state": state} for state in (STRANDED, STOPPED, [3, 11], [3, 12], [3, 13], [3, 14])),
        *({"state": [1, reason]} for reason in (10, 11)),  # the target in post-copy
    ],
)
def test_claims_of_a_possible_migration_are_unchanged(env, guest, sync, migration, sign):
    vars(guest).update(sign)
    assert (sync(), env.jobs.placement(env.vm)) == ([], migration)


def test_migration_that_ends_between_two_queries_is_not_reported(env, guest, sync, migration):
    env.raw.jobStats = lambda: guest.finish(STOPPED) or {}
    assert (sync(), env.jobs.placement(env.vm)) == ([], migration)


@pytest.mark.parametrize("state", [RUNNING, [3, 1]])
def test_leftover_claim_is_reported_unless_its_host_releases_it(env, guest, sync, migration, state):
    guest.state = state
    assert (sync(), hosts(env)) == (["leftover"], "ab")
    assert sync(in_delay=lambda: Host(env.jobs, "b").release(env.vm)) == []


def test_index_of_the_hosts_claims_is_repaired(env, host, sync):
    repaired = []
    host.repair_index = repaired.extend
    sync()
    assert repaired == [env.jobs.placement(env.vm)]


def test_claim_without_a_fingerprint_gets_one(env, host, sync):
    host.start(env.vm, "test")
    host.identity = Identity("a", "os:1")
    assert (sync(), env.jobs.placement(env.vm).claims[0].machine) == ([], "os:1")


def test_machine_with_the_same_name_is_reported_and_keeps_its_claim(env, host, sync):
    Host(env.jobs, Identity("a", "os:1"), "system").start(env.vm, "test")
    host.identity = Identity("a", "os:2")
    assert sync() == ["duplicated", "errors"]
    env.raw.destroy()
    assert (sync(), hosts(env)) == (["errors"], "a")


def test_guest_that_a_machine_with_the_same_name_keeps_off_is_a_fault(env, host, tmp_path):
    Host(env.jobs, Identity("a", "os:1"), "system").start(env.vm, "test")
    host.identity = Identity("a", "os:2")
    env.raw.setAutostart(1)
    env.raw.destroy()
    kept_off.note(tmp_path, env.raw.name(), "refused")
    settings = HostSettings({"DISTJOB_HOOK_STATE": str(tmp_path)})
    assert [guest.is_fault for guest in kept_off.find(settings, host, env.conn)] == [True]


def test_remote_sync_of_an_unrecognised_machine_adds_claims_but_releases_none(env, sync):
    Host(env.jobs, Identity("a", "os:1"), "system").start("stopped", "db")
    Host(env.jobs, Identity("a", "os:1"), "session").start("other", "web")
    assert sync(is_own=lambda *_: False) == ["claimed", "errors"]
    assert sync(is_own=lambda *_: True) == ["released"]


def test_remote_sync_releases_a_claim_without_a_fingerprint(env, host, sync):
    host.start("stopped", "db")
    assert sync(is_own=lambda *_: False) == ["claimed", "released"]


def test_remote_sync_counts_only_a_guest_that_the_machine_has_claimed(env, sync):
    (machine := Host(env.jobs, Identity("a", "os:1"), "system")).start("stopped", "db")
    assert sync(is_own=lambda _, has_guest: has_guest) == ["claimed", "errors"]
    machine.confirm(env.vm, "test")
    assert sync(is_own=lambda _, has_guest: has_guest) == ["released"]
    assert sync(is_own=lambda *_: False) == []


def test_remote_sync_refuses_a_name_that_two_machines_use(env, sync):
    for vm in env.vm, "other":
        Host(env.jobs, Identity("a", f"os:{vm}")).start(vm, "test")
    with pytest.raises(BadRequest, match="several machines"):
        sync()
    assert len(env.jobs.placements()) == 2


def test_sync_without_a_daemon_keeps_the_count_of_kept_off_guests(env, tmp_path):
    command, file = import_module("distjob.cli.libvirt.command"), tmp_path / "distjob.prom"
    file.write_text("distjob_placement_kept_off_guests 2\n")
    with pytest.raises(SystemExit):
        command._sync_stopped(None, None, file)
    assert "\ndistjob_placement_kept_off_guests 2\n" in file.read_text()
