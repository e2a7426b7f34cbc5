"""An upgraded host obeys the claims, managed saves and markers of its earlier release."""

from __future__ import annotations

import json
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

import distjob
from compat.data.controller import GUESTS, DriverHost, Machine
from compat.data.support import load_recording
from compat.releases import WITH_MARKERS
from compat.test_stored_data import CHANGING, assert_same, each_release, with_markers
from distjob.hypervisor.copies import Copies
from support.driver_calls import Caller
from support.fixtures.stores import plain_settings_of


@pytest.fixture
def settings(store, request, tmp_path, fresh_namespace):
    return plain_settings_of(store, request, tmp_path, fresh_namespace)


@pytest.fixture
def machines(release, settings, tmp_path):
    """Load what `Controller.write_machines` left. Provide a client, host-a and the recording."""
    recorded = load_recording(release.version, settings, tmp_path / "guard.db", "machines")
    (machine := Machine(tmp_path, "a")).restore(recorded["files"])
    for vm in ("saved", "outdated", "noted"):
        machine.save(vm)
    with distjob.connect(settings) as client:
        yield client, machine, recorded


@with_markers
def test_recorded_claims_refuse_a_namesake_and_follow_a_rename(machines, tmp_path):
    client, machine, recorded = machines
    namesake = Machine(tmp_path, "c").host(client, "host-a")
    with pytest.raises(distjob.WrongHost, match="another machine named 'host-a'"):
        namesake.start("running", "running")
    namesake.release("running")
    assert_same(recorded["placements"], client.placements(), CHANGING)

    renamed = machine.host(client, "new-a")
    claims = {vm: one.claim_of("new-a") for vm, one in renamed.placements(()).items()}
    assert {vm: one.stranded for vm, one in claims.items()} == {"running": False, "stranded": True}
    assert {one.machine for one in claims.values()} == {renamed.identity.machine}
    assert client.placements(host="host-a") == []


@with_markers
def test_recorded_save_is_restored_unless_the_guest_may_have_run_since(machines):
    client, machine, recorded = machines
    host = machine.host(client, "host-a")
    assert_same(recorded["saves"], {vm: host.update_saves(vm, dict) for vm in recorded["saves"]})
    with pytest.raises(distjob.WrongHost, match="host 'host-b' has started it"):
        machine.start(host, "outdated")
    with pytest.raises(distjob.WrongHost, match="another host may have run it"):
        machine.start(host, "noted")
    machine.start(host, "saved")
    assert (client.placement("saved").hosts, host.update_saves("saved", dict)) == (("host-a",), {})


@each_release(WITH_MARKERS)
def test_start_on_another_host_outdates_a_recorded_save(machines, tmp_path):
    client, machine, _ = machines
    other = Machine(tmp_path, "c")
    other.start(host := other.host(client, "host-c"), "saved")
    host.release("saved")
    with pytest.raises(distjob.WrongHost, match="host 'host-c' has started it"):
        machine.start(machine.host(client, "host-a"), "saved")


@pytest.fixture(scope="session")
def callers():
    """Build the working tree's driver for each host. A socket needs a short path."""
    with tempfile.TemporaryDirectory() as source, tempfile.TemporaryDirectory() as target:
        yield {"source": Caller(Path(source)), "target": Caller(Path(target))}


def check_files(host, recorded):
    """Check that the agent reads each marker and each of its own files whole."""
    assert host.markers() == recorded["markers"][host.name]
    with closing(Copies(host.caller.markers, pytest.fail)) as copies:
        for file in host.state.glob("*.json"):
            assert_same(json.loads(file.read_text()), copies.get(file.stem))


@with_markers
def test_placements_of_the_recorded_markers_are_read_whole(release, settings, tmp_path):
    recorded = load_recording(release.version, settings, tmp_path / "guard.db", "markers")
    with distjob.connect(settings) as client:
        assert_same(recorded["placements"], client.placements(), CHANGING)


@each_release(WITH_MARKERS)
def test_recorded_markers_let_only_one_copy_run(release, settings, callers, tmp_path):
    recorded = load_recording(release.version, settings, tmp_path / "guard.db", "markers")
    texts = [text for host in recorded["markers"].values() for text in host.values() if text]
    kinds = {text.partition(".")[0] for text in texts}
    assert kinds >= {"new", "offer", "run", "pause", "source", "ask"}
    with ExitStack() as stack:
        source, target = hosts = [DriverHost(stack, *item) for item in callers.items()]
        for host in hosts:
            host.restore_state(recorded["agents"][host.name])
            check_files(host, recorded)

        # No agent runs yet, so only the markers can allow these resumes.
        source.drive("acquire", "paused", "paused", recorded["states"]["paused"])
        source.drive("acquire", "migrating", "copying", "unknown")
        target.drive("acquire", "migrating", "arriving", recorded["states"]["migrating"])
        for host, guest in (source, "running"), (target, "switched"):
            host.drive("acquire", guest, "paused", host.drive("release", guest, "paused"))

        for host in hosts:
            host.start_agent(settings)
        source.drive("acquire", "starting", "starting")
        source.drive("acquire", "missed pause", "paused", "unknown")
        for guest in GUESTS:
            with pytest.raises(PermissionError, match="is outdated"):
                source.drive("acquire", guest, "paused", "unknown")
