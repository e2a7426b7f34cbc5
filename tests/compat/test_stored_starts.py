"""An upgraded host repeats the pending starts of its earlier release, and reports the failed."""

from __future__ import annotations

import os
from contextlib import closing

import pytest

import distjob
from compat.data.controller import STARTS
from compat.data.support import load_recording
from compat.test_stored_data import assert_same, with_cleanups, with_steps
from distjob.hypervisor import boot, kept_off, late_starts, pending
from distjob.hypervisor.settings import HostSettings
from distjob.placement.host import Host
from support.fixtures.stores import plain_settings_of
from support.servers import require_libvirt


@pytest.fixture
def conn(tmp_path):
    """Provide a host of libvirt's test driver, on which the guests of `STARTS` are off."""
    (node := tmp_path / "node.xml").write_text("<node/>")
    with closing(require_libvirt().open(f"test://{node}")) as conn:
        for name, vm in STARTS.items():
            domain = conn.defineXML(
                f"<domain type='test'><name>{name}</name><uuid>{vm}</uuid>"
                "<memory>1024</memory><os><type>hvm</type></os></domain>"
            )
            domain.setAutostart(name in ("autostart", "moved", "held", "admitted"))
            if name == "saved":
                domain.create()
                domain.managedSave()
        yield conn


def restore_files(state, files):
    """Write the recorded files of a host, each with a later time than the one before."""
    for time, (name, text) in enumerate(files.items()):
        (file := state / name).parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        os.utime(file, (time, time))


@with_steps
def test_recorded_starts_are_repeated_in_order_unless_cancelled_moved_or_held(
    release, store, conn, request, tmp_path, fresh_namespace, monkeypatch
):
    monkeypatch.setattr(boot, "is_shutting_down", lambda: False)
    settings, state = (
        plain_settings_of(store, request, tmp_path, fresh_namespace),
        tmp_path / "state",
    )
    recorded = load_recording(release.version, settings, tmp_path / "guard.db", "starts")
    restore_files(state, recorded["files"])
    starts = {name: pending.Start(state, vm) for name, vm in STARTS.items()}
    assert_same(recorded["refusals"], {name: start.read() for name, start in starts.items()})
    assert all(kept_off.has_note(state, name) for name in STARTS)

    def repeat():
        host_settings = HostSettings({"DISTJOB_HOOK_STATE": str(state)})
        results = late_starts.repeat(host_settings, state, conn, Host(client, "host-a"))
        return [result.name for result in results if not result.problem]

    with distjob.connect(settings) as client:
        assert repeat() == ["once", "saved", "autostart"]
        client.discard(STARTS["held"])
        starts["admitted"].postpone_admitted()  # as the agent does in an outage
        assert repeat() == ["held", "admitted"]
    off = {domain.name() for domain in conn.listAllDomains() if not domain.isActive()}
    assert (off, pending.find(state)) == ({"disabled", "unsaved", "moved"}, [])


@with_cleanups
def test_recorded_failed_starts_are_reported_while_their_cause_remains(
    release, store, conn, request, tmp_path, fresh_namespace
):
    settings, state = (
        plain_settings_of(store, request, tmp_path, fresh_namespace),
        tmp_path / "state",
    )
    recorded = load_recording(release.version, settings, tmp_path / "guard.db", "notes")
    restore_files(state, recorded["files"])
    for name in ("moved", "held"):  # autostart would report a note whatever its cause
        conn.lookupByName(name).setAutostart(False)
    with distjob.connect(settings) as client:
        guests = kept_off.find_in(state, Host(client, "host-a"), conn)
        assert {text: is_fault for text, _, is_fault in guests} == {
            "guest 'once' was kept off (its disk is missing)": True,
            "guest 'saved' was kept off (its disk is missing)": True,
            "autostart guest 'autostart' was kept off (its disk is missing)": True,
            "guest 'moved' was not started, because it is on host 'host-b'": False,
        }
