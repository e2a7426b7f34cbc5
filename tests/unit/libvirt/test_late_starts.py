"""``sync`` repeats a pending start only while the guest is still wanted, and may start."""

from __future__ import annotations

import socket
import subprocess
import sys
import uuid
from importlib import import_module
from pathlib import Path

import pytest

from distjob import AsyncJob, BackendUnavailable, Client, ConfigError
from distjob.hypervisor import boot, driver_files, kept_off, late_starts, pending
from distjob.hypervisor.outage import OutageMemory
from distjob.hypervisor.settings import HostSettings
from distjob.placement.host import Host
from distjob.placement.saves import Save
from distjob.placement.twins import begin_async_jobs
from distjob.testing import crash
from distjob.testing.memory import MemoryStore
from support.store_requests import raises


@pytest.fixture
def settings(tmp_path):
    return HostSettings({"DISTJOB_HOOK_STATE": str(tmp_path)})


@pytest.fixture
def start(env, tmp_path):
    env.raw.setAutostart(1)
    env.raw.destroy()
    (start := pending.Start(tmp_path, env.vm)).postpone(pending.AUTOSTART)
    return start


@pytest.fixture
def repeat(env, settings, start, tmp_path):
    """Return a function that repeats the starts, and returns what has become of the guest."""

    def repeat(error=None):
        list(late_starts.repeat(settings, tmp_path, env.conn, error or Host(env.jobs, "a")))
        return "running" if env.raw.isActive() else "pending" if start.read() else "off"

    return repeat


def reports(env, settings):
    return [guest.problem for guest in kept_off.find(settings, Host(env.jobs, "a"), env.conn)]


def test_guest_is_reported_and_then_started_once(env, settings, repeat, tmp_path):
    kept_off.note(tmp_path, env.raw.name(), "the store was unreachable")
    (memory := OutageMemory(settings)).note_silence(settings.patience)
    assert (repeat(BackendUnavailable("down")), memory.is_recent()) == ("pending", True)
    assert ["by an outage" in text for text in reports(env, settings)] == [True]
    assert (repeat(), memory.is_recent()) == ("running", False)
    env.raw.destroy()
    assert repeat() == "off"


def test_allow_needs_no_store(settings, repeat):
    settings.allow_without_store = True
    assert repeat(BackendUnavailable("down")) == "running"


def test_allow_does_not_start_a_guest_that_has_waited_for_a_job(env, settings, repeat):
    settings.allow_without_store = True
    env.jobs.begin_async(env.vm, "maintenance").detach()
    assert (repeat(), repeat(BackendUnavailable("down"))) == ("pending", "pending")
    assert ["by a job" in text for text in reports(env, settings)] == [True]
    env.jobs.discard(env.vm)
    assert repeat() == "running"


def test_hook_can_tell_that_a_start_is_repeated(env, start, repeat, monkeypatch):
    seen = []
    monkeypatch.setattr(type(env.raw), "create", lambda _: seen.append(start.is_repeating()))
    repeat()
    assert seen == [True]


def test_hook_decides_after_an_error_that_is_no_outage(repeat):
    assert repeat(ConfigError("wrong store")) == "running"


@pytest.mark.parametrize(
    ("cause", "result"),
    [(pending.AUTOSTART, "off"), (pending.SAVED, "off"), (pending.ONCE, "running")],
)
def test_start_is_cancelled_with_its_cause(env, start, repeat, cause, result):
    start.postpone(cause)
    env.raw.setAutostart(0)
    assert repeat() == result


def test_start_of_an_undefined_guest_is_forgotten(repeat, tmp_path):
    pending.Start(tmp_path, str(uuid.uuid4())).postpone(pending.ONCE)
    assert (repeat(), pending.find(tmp_path)) == ("running", [])


def test_guest_that_was_started_and_stopped_during_the_sync_stays_off(start, repeat, monkeypatch):
    monkeypatch.setattr(late_starts, "find_obstacle", lambda *_: start.forget())
    assert repeat() == "off"


def test_guest_that_another_host_claims_is_forgotten_even_during_a_job(env, repeat):
    Host(env.jobs, "b").start(env.vm, "test")
    with env.jobs.begin(env.vm, "modify"):
        assert repeat() == "off"


@pytest.mark.parametrize(("outdated", "result"), [(False, "off"), (True, "running")])
def test_guest_that_another_host_has_saved_stays_off(env, repeat, outdated, result):
    Host(env.jobs, "b").update_saves(env.vm, lambda _: {"1-1": Save("b", outdated)})
    assert repeat() == result


def test_nothing_starts_during_a_shutdown(settings, repeat, monkeypatch):
    assert late_starts.needs_daemon(settings)
    monkeypatch.setattr(boot, "is_shutting_down", lambda: True)
    assert (repeat(), late_starts.needs_daemon(settings)) == ("pending", False)


def test_start_waits_for_a_change_but_not_for_a_query(env, repeat):
    with env.jobs.begin(env.vm, "modify"):
        assert repeat() == "pending"
    with env.jobs.begin_async(env.vm, "maintenance"), env.jobs.begin(env.vm, "query"):
        assert repeat() == "pending"
    with env.jobs.begin(env.vm, "query"):
        assert repeat() == "running"


@pytest.mark.parametrize(("kind", "result"), [("snapshot", "pending"), ("backup", "running")])
def test_orphan_with_a_phase_delays_the_start_unless_it_is_a_backup(env, repeat, kind, result):
    with Client(MemoryStore(env.server)) as owner:
        lease = owner.begin_async(env.vm, kind)
        lease.set_phase("copy")
        crash(owner)
        assert repeat() == result


@pytest.mark.parametrize("spelling", ["name", "upper case", "digits"])
def test_start_waits_for_a_hold_under_any_name_of_the_guest(env, repeat, spelling):
    names = {"name": env.raw.name(), "upper case": env.vm.upper(), "digits": uuid.UUID(env.vm).hex}
    vm, options = names[spelling], {"orphaning": names.values(), "api": "", "wait": 0}
    # The API refuses upper case for a new job, but a stored hold can have it.
    begin_async_jobs(env.jobs, {vm: {}}, AsyncJob.MAINTENANCE, **options)[vm].detach()
    assert repeat() == "pending"
    env.jobs.discard(names[spelling])
    assert repeat() == "running"


def test_start_waits_while_the_jobs_of_its_guest_are_unreadable(env, repeat):
    store, session = env.jobs._store, env.jobs._state.session.id
    store.commit(env.vm, store.read(env.vm).version, b"garbage", session, ())
    assert repeat() == "pending"


def test_start_that_libvirt_refuses_is_not_repeated(env, settings, repeat, monkeypatch):
    error = import_module("libvirt").libvirtError("no such network")
    monkeypatch.setattr(type(env.raw), "create", raises(error))
    assert repeat() == "off"
    assert ["no such network" in text for text in reports(env, settings)] == [True]


@pytest.mark.parametrize("cause", [pending.AUTOSTART, pending.SAVED, pending.ONCE])
def test_start_that_fails_after_the_hook_is_reported_while_it_is_wanted(
    env, settings, start, repeat, monkeypatch, cause
):
    def fail(_domain):
        start.admit(cause)
        raise import_module("libvirt").libvirtError("no such disk")

    env.raw.create()
    env.raw.managedSave()
    env.raw.setAutostart(cause == pending.AUTOSTART)
    start.postpone(cause)
    with monkeypatch.context() as patch:
        patch.setattr(type(env.raw), "create", fail)
        repeat()
    assert repeat() == "off"
    assert ["no such disk" in text for text in reports(env, settings)] == [True]
    env.raw.setAutostart(0)
    env.raw.managedSaveRemove()
    assert bool(reports(env, settings)) == (cause == pending.ONCE)


@pytest.mark.parametrize("agent", ["absent", "ended", "hanging"])
def test_start_is_not_tried_while_the_agent_does_not_answer(repeat, monkeypatch, tmp_path, agent):
    monkeypatch.chdir(tmp_path)  # the path of a socket must be short
    with (
        monkeypatch.context() as patch,
        socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as own,
    ):
        patch.setattr(driver_files, "_socket_of", lambda _: Path("agent"))
        patch.setattr(driver_files, "_SILENCE_SECONDS", 0.01)
        if agent != "absent":
            own.bind("agent")
        if agent == "hanging":
            own.listen()
        assert repeat() == "pending"
    assert repeat() == "running"


@pytest.mark.parametrize(("is_admitted", "result"), [(True, "pending"), (False, "off")])
def test_admitted_start_stays_pending_if_the_agent_ends_whatever_libvirt_reports(
    env, start, repeat, monkeypatch, is_admitted, result
):
    def fail(_domain):
        if is_admitted:
            start.admit(pending.AUTOSTART)
        else:
            start.forget()
        monkeypatch.setattr(driver_files, "lacks_agent", lambda _: True)
        raise import_module("libvirt").libvirtError("Process exited prior to exec")

    monkeypatch.setattr(type(env.raw), "create", fail)
    assert repeat() == result


def test_guest_without_autostart_is_not_reported_once_it_has_moved(
    env, settings, start, repeat, tmp_path
):
    env.raw.setAutostart(0)
    start.postpone(pending.ONCE)
    kept_off.note(tmp_path, env.raw.name(), "the store was unreachable", pending.ONCE)
    Host(env.jobs, "b").start(env.vm, "test")
    assert (repeat(), reports(env, settings)) == ("off", [])


@pytest.mark.usefixtures("start")
def test_start_that_fails_in_an_outage_stays_in_the_metric(env, settings, monkeypatch, tmp_path):
    command, file = import_module("distjob.cli.libvirt.command"), tmp_path / "distjob.prom"
    settings.allow_without_store = True
    monkeypatch.setattr(type(env.raw), "create", raises(OSError("no such disk")))
    with (
        pytest.raises(BackendUnavailable),
        command._starts_after_a_failure(settings, tmp_path, env.conn, file),
    ):
        raise BackendUnavailable("down")
    assert "\ndistjob_placement_kept_off_guests 1\n" in file.read_text()


def test_new_outage_ends_the_round_and_keeps_the_start(env, start, repeat, monkeypatch):
    calls = []

    def refuse(domain):
        calls.append(domain)
        start.postpone(pending.AUTOSTART)
        raise import_module("libvirt").libvirtError("the hook has failed")

    monkeypatch.setattr(pending, "find", lambda _: [start, start])
    monkeypatch.setattr(type(env.raw), "create", refuse)
    assert (repeat(), len(calls)) == ("pending", 1)


def test_unreadable_folder_causes_no_traceback(env, tmp_path):
    (settings := tmp_path / "distjob.conf").write_text(
        f"DISTJOB_HOOK_STATE={tmp_path}/{'x' * 300}\n"  # even root cannot read this name
        f"DISTJOB_CONFIG=sqlite:///{tmp_path}/jobs.db DISTJOB_HOST=a\n"
    )
    command = [sys.executable, "-m", "distjob", "libvirt", "sync", "--connect", "test:///default"]
    end = subprocess.run([*command, "--hook-settings", settings], capture_output=True, check=False)
    assert end.returncode in (0, 74), end.stderr  # in newer Pythons, glob finds no notes
