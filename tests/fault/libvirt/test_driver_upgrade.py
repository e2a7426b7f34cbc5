"""A host of the last release works beside this one, and the guests of any release get upgraded.

The agent refuses the lock driver of 0.5.0, which a daemon keeps until it restarts.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, suppress

import pytest

from compat.releases import LAST_RELEASE, WITH_WORKERS, Release
from support import driver_lab
from support.driver_lab import LOST_CALL, LOST_REPLY, OFF, PAUSED, RUNNING, WAIT, Lab
from support.fixtures.hosts import HookedHost
from support.lock_driver import released
from support.wait import until

pytestmark = [pytest.mark.xdist_group("libvirt"), pytest.mark.timeout(600)]
shared_lab, lab = driver_lab.shared_lab, driver_lab.lab

ADVICE = "Run distjob libvirt setup --lock-driver, and restart libvirt's daemon"
Ends = tuple[HookedHost, HookedHost]


@pytest.fixture(scope="module", params=[release.version for release in WITH_WORKERS])
def release(request) -> Release:
    return released(request.param)


@pytest.fixture(scope="class", params=["old-host", "old-driver-with-new-agent"])
def old(request, shared_lab: Lab) -> Iterator[HookedHost]:
    """Provide host b before its upgrade, or in the middle of it."""
    fleet, host, release = shared_lab.fleet, shared_lab.b, released(LAST_RELEASE.version)
    with ExitStack() as stack:
        stack.enter_context(fleet.driver_of(release, host))
        if request.param == "old-host":
            stack.enter_context(fleet.agent_of(release, host))
        yield host


@pytest.fixture(params=["as-source", "as-target"])
def ends(request, lab: Lab, old: HookedHost) -> Ends:
    """Provide a source on which the guest runs, and a target."""
    source, target = (old, lab.a) if request.param == "as-source" else (lab.a, old)
    lab.on(source).create()
    return source, target


class TestMixedHosts:
    def test_a_running_guest_survives_a_lost_call_and_migrates(self, lab: Lab, ends: Ends) -> None:
        source, target = ends
        with lab.refused():
            lab.migrate(source, target, interruption=LOST_CALL)
        until(lambda: lab.states(source, target) == (RUNNING, OFF), WAIT)
        lab.migrate(source, target)
        assert lab.states(source, target) == (OFF, RUNNING)
        lab.on(target).suspend()
        lab.on(target).resume()

    def test_a_paused_guest_migrates_and_resumes(self, lab: Lab, ends: Ends) -> None:
        source, target = ends
        lab.on(source).suspend()
        lab.migrate(source, target)
        lab.on(target).resume()
        assert lab.states(source, target) == (OFF, RUNNING)

    def test_after_a_lost_reply_only_the_target_runs(self, lab: Lab, ends: Ends) -> None:
        source, target = ends
        with lab.refused():
            lab.migrate(source, target, interruption=LOST_REPLY)
        assert lab.states(source, target) == (PAUSED, RUNNING)
        lab.check_cannot_resume(source)
        lab.on(target).destroy()
        lab.check_cannot_resume(source)

    def test_only_one_of_two_paused_copies_runs(self, lab: Lab, ends: Ends) -> None:
        lab.on(ends[0]).suspend()
        with lab.refused():
            lab.migrate(*ends, interruption=LOST_REPLY)
        assert lab.states() == (PAUSED, PAUSED)
        for host in reversed(ends):  # the source would resume without asking
            with lab.patience(3), suppress(lab.libvirt.libvirtError):
                lab.on(host).resume()
        assert sorted(lab.states()) == [PAUSED, RUNNING]
        winner, loser = ends if lab.states(*ends) == (RUNNING, PAUSED) else ends[::-1]
        lab.on(winner).destroy()
        lab.check_cannot_resume(loser)


def test_a_running_guest_needs_no_store_after_its_hosts_upgrade(lab: Lab, release: Release) -> None:
    with lab.fleet.driver_of(release, lab.a), lab.fleet.agent_of(release, lab.a):
        lab.on(lab.a).create()
    with lab.without_store():
        lab.reboot()
        lab.on(lab.a).suspend()
        lab.on(lab.a).resume()
    lab.interrupt()
    assert lab.states() == (PAUSED, RUNNING)


@pytest.mark.parametrize("migrates", [False, True], ids=["in-place", "after-a-migration"])
def test_a_paused_guest_resumes_after_its_hosts_upgrade(
    lab: Lab, release: Release, migrates: bool
) -> None:
    with lab.fleet.driver_of(release, lab.a), lab.fleet.agent_of(release, lab.a):
        lab.on(lab.a).create()
        lab.on(lab.a).suspend()
    lab.sync(lab.a)
    assert lab.states() == (PAUSED, OFF)
    if migrates:
        lab.migrate(lab.a, lab.b)
    guest = lab.on(lab.b if migrates else lab.a)
    guest.resume()
    with lab.without_store():
        guest.suspend()
        guest.resume()


def test_an_outdated_copy_stays_outdated_during_its_hosts_upgrade(
    lab: Lab, release: Release
) -> None:
    with lab.fleet.driver_of(release, lab.a):
        with lab.fleet.agent_of(release, lab.a):
            lab.on(lab.a).create()
            lab.interrupt()
        lab.check_cannot_resume(lab.a)
    lab.check_cannot_resume(lab.a)
    assert lab.states() == (PAUSED, RUNNING)


def test_an_outdated_driver_is_refused_and_its_guest_survives(lab: Lab) -> None:
    release = released("0.5.0")
    with lab.fleet.driver_of(release, lab.a):
        with lab.fleet.agent_of(release, lab.a):
            lab.on(lab.a).create()
            lab.on(lab.a).attachDevice(disk := lab.disk("sda"))
        lab.a.restart()
        lab.on(lab.a).detachDevice(disk)
        with lab.refused(ADVICE):
            lab.on(lab.a).attachDevice(lab.disk("sdb"))
        with lab.refused(ADVICE):
            lab.migrate(lab.a, lab.b)
        assert lab.states() == (RUNNING, OFF)
        lab.on(lab.a).suspend()
        with lab.patience(3, "allow"), lab.refused(ADVICE):
            lab.on(lab.a).resume()
    lab.on(lab.a).resume()
    assert lab.states() == (RUNNING, OFF)


def test_a_host_with_an_outdated_driver_starts_no_guest_and_receives_none(lab: Lab) -> None:
    with lab.fleet.driver_of(released("0.5.0"), lab.b):
        with lab.patience(60, "allow"), lab.refused(ADVICE):
            lab.on(lab.b).create()
        lab.on(lab.a).create()
        with lab.refused(ADVICE):
            lab.migrate(lab.a, lab.b)
        lab.sync_until_alone_on(lab.a)
