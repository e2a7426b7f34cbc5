"""``setup`` upgrades and removes the lock driver, and ``doctor --host`` checks its library."""

from __future__ import annotations

import subprocess
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from compat.releases import ROOT, WITH_FEATURES, WITH_WORKERS
from distjob import ConfigError
from distjob.hypervisor import doctor, driver_files, files, plan, probe, setup, units
from support.lock_driver import SETTING, SOURCE, compile_c

OLD, NEW = "outdated", driver_files.STATUS_CHECK
ACTIVE = "LoadState=loaded\nActiveState=active"
STATUS = "<domstatus state='running' reason='booted' pid='7'>\n<domain type='qemu'>\n"


@pytest.fixture
def host(tmp_path, monkeypatch):
    """Provide a tree with the driver. Its daemon, its systemd and its compiler are fakes."""

    def write(path, text):
        (file := tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        file.chmod(0o644)
        return file

    def new_setup(*, dry_run=False):
        run = setup.Setup(tmp_path, host.said.append, dry_run=dry_run)
        run._tree.is_live, run._load_store = True, lambda _: None
        run._daemons, run._reload, run._await_agent = lambda: {0: "libvirtd"}, Mock(), host.agent
        return run

    write("usr/lib/libvirt/connection-driver/qemu.so", "")
    write("etc/libvirt/qemu-distjob.conf", 'socket = "/run/distjob-agent/socket"\n')
    host = SimpleNamespace(
        library=write("usr/lib/libvirt/lock-driver/distjob.so", NEW),
        conf=write("etc/libvirt/qemu.conf", SETTING),
        marker=write("run/distjob-agent/socket.state/vm_boot_1_2.marker", "pause.1"),
        loaded=True,
        replaced=False,
        systemd=True,
        said=[],
        agent=Mock(),
        write=write,
        setup=new_setup,
        check=lambda: [one.what for one in doctor._check_library(files.Tree(tmp_path), {0: ""})],
    )
    monkeypatch.setattr(driver_files, "_compile", NEW.encode)
    monkeypatch.setattr(driver_files, "is_loaded", lambda _: host.loaded)
    monkeypatch.setattr(driver_files, "is_replaced", lambda _: host.replaced)
    monkeypatch.setattr(units, "has_systemd", lambda: host.systemd)
    monkeypatch.setattr(units, "systemctl", lambda *_: Mock(returncode=0, stdout=ACTIVE))
    monkeypatch.setattr(plan.Plan, "_check_paths", Mock())
    monkeypatch.setattr(setup, "check_mounts", Mock())
    monkeypatch.setattr(probe, "run_hook", Mock())
    monkeypatch.setattr(probe, "system_daemon", nullcontext)
    return host


def install(host):
    host.said.clear()
    host.setup().install(None, lock_driver=True)
    return "\n".join(host.said)


def test_library_is_replaced_only_after_the_agent_has_restarted(host):
    host.library.write_text(OLD)
    seen = []
    host.agent.side_effect = lambda: seen.append(host.library.read_text())
    assert "the new lock driver takes effect when you restart" in install(host)
    assert (seen, host.library.read_text()) == ([OLD], NEW)


def test_setup_warns_while_the_daemon_has_a_driver_that_the_agent_refuses(host):
    host.library.write_text(OLD)
    assert "the new agent refuses it" in install(host)
    assert "the new agent refuses it" not in install(host)


def test_first_library_is_written_with_the_line_that_selects_it(host):
    host.library.unlink()
    host.agent.side_effect = host.library.stat
    install(host)
    host.agent.assert_called_once()


def test_library_is_kept_if_the_agent_fails(host):
    host.library.write_text(OLD)
    host.agent.side_effect = ConfigError("no agent")
    with pytest.raises(ConfigError, match="no agent"):
        install(host)
    assert host.library.read_text() == OLD


def test_restart_is_advised_while_the_daemon_has_a_replaced_library(host):
    assert "restart " not in install(host)
    host.replaced = True
    assert install(host).count("restart ") == 1
    host.systemd = False
    assert "restart distjob libvirt agent before" in install(host)


def test_markers_are_removed_once_the_daemon_has_unloaded_the_driver(host):
    assert (host.setup().remove(), host.marker.exists()) == (False, True)
    host.loaded = False
    assert (host.setup(dry_run=True).remove(), host.marker.exists()) == (True, True)
    assert (host.setup().remove(), host.marker.exists()) == (True, False)


@pytest.mark.parametrize(
    ("library", "conf", "daemon", "is_kept"),
    [
        (NEW, SETTING, {"loaded": False}, True),
        (NEW, "", {}, True),
        (NEW, "", {"loaded": False}, False),
        (OLD, SETTING, {}, False),
        (OLD, SETTING, {"replaced": True}, True),
    ],
)
def test_installation_removes_only_markers_that_no_driver_keeps(
    host, library, conf, daemon, is_kept
):
    host.library.write_text(library)
    host.conf.write_text(conf)
    vars(host).update(daemon)
    install(host)
    assert host.marker.exists() == is_kept


@pytest.mark.second_tier
@pytest.mark.parametrize("release", WITH_WORKERS, ids=lambda release: release.version)
def test_units_of_a_release_do_not_count_as_edited(release):
    if not release.is_in_clone():
        pytest.skip("the clone lacks the release")
    newer = [] if release.version == "0.5.0" else [files.POWEROFF]
    for unit in files.LAUNCHER, files.SERVICE, files.TIMER, files.AGENT, *newer:
        name = "distjob-hook" if unit == files.LAUNCHER else unit.name
        command = ["git", "show", f"{release.commit}:distjob/hypervisor/data/{name}"]
        assert not files.is_edited(unit, subprocess.check_output(command, cwd=ROOT))


@pytest.mark.second_tier
@pytest.mark.parametrize("release", WITH_FEATURES[:2], ids=lambda release: release.version)
def test_files_of_a_manual_installation_do_not_count_as_edited(release):
    if not release.is_in_clone():
        pytest.skip("the clone lacks the release")
    for unit in files.LAUNCHER, files.SERVICE, files.TIMER:
        name = "libvirt/distjob-hook" if unit == files.LAUNCHER else f"systemd/{unit.name}"
        command = ["git", "show", f"{release.commit}:deploy/{name}"]
        assert not files.is_edited(unit, subprocess.check_output(command, cwd=ROOT))


def test_doctor_reports_a_replaced_or_broken_library_only_if_it_is_selected(host):
    host.replaced = True
    replaced, broken = host.check()
    assert ("has been replaced" in replaced, "cannot be loaded" in broken) == (True, True)
    host.conf.write_text("")
    assert host.check() == []


@pytest.mark.second_tier
def test_doctor_reports_a_library_without_the_check(host):
    compile_c("-shared", "-fPIC", "-o", host.library, host.write("old.c", "int driver;\n"))
    [finding] = host.check()
    assert "is outdated, so no guest can start" in finding


@pytest.mark.second_tier
def test_doctor_reports_bad_status_files_unless_the_guest_starts_or_stops(host, monkeypatch):
    def save(name, text=STATUS):
        host.write(Path("run/libvirt/qemu", f"{name}.xml"), text)
        host.write(Path("run/libvirt/qemu", f"{name}.pid"), "7\n")

    compile_c("-shared", "-fPIC", "-o", host.library, SOURCE)
    save("fine")
    save("odd", STATUS.replace("'", '"'))
    names = ["fine", "lost", "odd", "starts", "stops"]
    monkeypatch.setattr(probe, "system_daemon", lambda: nullcontext("connection"))
    monkeypatch.setattr(probe, "running_guests", lambda _: {name: name for name in names})
    monkeypatch.setattr(doctor, "time", Mock(sleep=lambda _: (save("starts"), names.pop())))
    lost, odd = host.check()
    assert ("lost.xml is missing" in lost, "odd.xml has an unknown form" in odd) == (True, True)
