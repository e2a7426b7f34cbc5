"""Beside many busy VMs, a host's sync reads its own guests, and the orphans that name it."""

from __future__ import annotations

from importlib import import_module
from unittest.mock import Mock

import pytest

from distjob import BackendUnavailable
from distjob._util import clock
from distjob.placement import listings
from support.libvirt_guest import GONE, STOPPED, crash_in_call, job_state


@pytest.fixture
def others(env):
    return [env.jobs.begin(f"busy-{number}", "modify") for number in range(listings.SHORT + 1)]


@pytest.fixture
def sync(env, monkeypatch):
    """Provide ``sync(host, late=)``, which returns whether it has listed the busy VMs."""
    orphans, env.server.scan = (
        import_module("distjob.libvirt._long.orphans"),
        Mock(wraps=env.server.scan),
    )

    def sync(host, *, late=False):
        monkeypatch.setattr(listings, "INTERVAL", 0 if late else 600)
        host.conn.listAllDomains = lambda: [] if host.state == GONE else [host.raw]
        env.server.scan.reset_mock()
        orphans.reconcile_host(env.domains._settings, host.conn)
        return env.server.scan.called

    return sync


def stored(env):
    return [e for name in ("meta", "orphans") for e in env.server.list_range(name, "", 9).entries]


def test_beside_few_busy_vms_each_sync_lists_them_and_stores_nothing(env, guest, sync):
    assert sync(guest)
    crash_in_call(env, guest, "dump", "coreDump")
    guest.state = GONE
    assert sync(guest)
    assert (job_state(env), stored(env)) == ("ended", [])


@pytest.mark.usefixtures("others")
def test_orphan_of_an_own_guest_ends_without_a_listing(env, guest, copy, sync):
    assert sync(copy)
    crash_in_call(env, guest, "dump", "coreDump")
    assert not sync(guest)
    assert job_state(env) == "ended"


def test_orphan_of_a_vanished_guest_ends_after_any_hosts_listing(env, guest, copy, sync, others):
    sync(copy)
    crash_in_call(env, guest, "dump", "coreDump")
    guest.state = GONE
    assert (sync(copy, late=True), job_state(env)) == (True, "orphaned")
    assert (sync(guest), job_state(env)) == (False, "ended")
    others[0].end()
    sync(copy, late=True)
    assert stored(env) == []


@pytest.mark.usefixtures("others")
def test_target_without_the_guest_ends_a_migration(env, guest, copy, sync):
    crash_in_call(env, guest, "migration out", "migrate3", copy.conn)
    guest.state = STOPPED
    assert (sync(guest), job_state(env)) == (True, "detached")
    assert (sync(copy), job_state(env)) == (False, "ended")


@pytest.mark.usefixtures("others")
@pytest.mark.parametrize("fault", ["clock ahead", "damage", "full store"])
def test_fault_of_the_timestamp_does_not_stop_the_listings(env, guest, sync, fault):
    sync(guest)
    value = {"clock ahead": b"%f" % (clock.wall() + 1e6), "damage": b"\xff", "full store": b"0"}
    version = env.server.read_range("meta", "orphans").version
    env.server.commit_range("meta", "orphans", version, value[fault], env.jobs._state.session.id)
    crash_in_call(env, guest, "dump", "coreDump")
    if fault == "full store":
        env.server.commit_range = Mock(side_effect=BackendUnavailable("no space", full=True))
    guest.state = GONE
    assert (sync(guest), job_state(env)) == (True, "ended")
