"""The checks of ``distjob libvirt setup`` that need no host."""

from __future__ import annotations

import uuid
from unittest.mock import Mock

import pytest

from distjob import ConfigError
from distjob.backend.findings import danger
from distjob.config import load
from distjob.hypervisor import plan, setup
from distjob.hypervisor.setup import Setup, may_be_private
from distjob.placement.host import Host
from distjob.placement.machines import Identity


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ("redis://localhost", True),
        ("redis://user:secret@[::1]:6379/0", True),
        ("unix:///run/redis.sock", True),
        ("redis://localhost:secret@store", False),
        ({"redis": {"url": "redis://127.0.0.1"}, "store_id": str(uuid.UUID(int=1))}, False),
        ({"redis": {"sentinel": {"hosts": ["localhost", "store"]}}}, False),
        ({"redis": {"cluster": {"hosts": ["127.0.0.1:7000"]}}}, True),
        ({"etcd": {"endpoints": ["http://127.0.0.1:2379"]}}, True),
        ({"etcd": {"endpoints": ["localhost:2379", "store:2379"]}}, False),
        ({"zookeeper": {"hosts": "localhost:1,127.0.0.1:2/chroot"}}, True),
        ({"zookeeper": {"hosts": "store"}}, False),
    ],
)
def test_a_store_on_loopback_counts_as_shared_only_with_an_identity(settings, expected) -> None:
    assert may_be_private(load(settings)) is expected


@pytest.mark.parametrize(
    ("path", "text", "error"),
    [
        ("distjob/distjob.yaml", "backend: memory", "other hosts cannot see the claims"),
        ("libvirt/hooks/distjob.conf", "DISTJOB_HOOK_PLACEMENT=no", "the lock driver needs"),
        ("libvirt/qemu.conf", 'lock_manager = "sanlock"', "selects the lock manager 'sanlock'"),
    ],
)
@pytest.mark.usefixtures("libvirt_folder")
def test_a_host_that_would_be_unprotected_is_refused(tmp_path, path, text, error):
    (file := tmp_path / "etc" / path).parent.mkdir(parents=True)
    file.write_text(text)
    with pytest.raises(ConfigError, match=error):
        Setup(tmp_path, print, dry_run=True).install(None, lock_driver=True)


@pytest.fixture
def dry_run(tmp_path, monkeypatch, connect, libvirt_folder):
    """Provide a function that checks a new installation on a live host named ``a``."""
    (hooks := tmp_path / "etc/libvirt/hooks").mkdir(parents=True)
    (hooks / "distjob.conf").write_text("DISTJOB_HOST=a\n")
    monkeypatch.setattr(setup, "connect", connect)
    monkeypatch.setattr(setup, "fingerprint", lambda: "os:2")
    monkeypatch.setattr(plan.Plan, "_check_paths", Mock())
    run = Setup(tmp_path, print, dry_run=True)
    run._tree.is_live, run._daemons = True, dict
    run._load_store = lambda _: load({"backend": "memory"})
    return lambda: run.install(None, lock_driver=False)


@pytest.mark.parametrize("machine", ["os:1", ""])
def test_only_a_new_installation_refuses_the_name_of_another_machine(
    dry_run, jobs, tmp_path, machine
):
    Host(jobs, Identity("a", machine)).start("vm", "web")
    with pytest.raises(ConfigError, match="another machine named 'a' claims guest 'web'"):
        dry_run()
    (folder := tmp_path / "etc/libvirt/hooks/qemu.d").mkdir()
    (folder / "distjob").touch()
    assert dry_run() == 0


def test_claim_of_0_5_0_on_a_running_guest_is_recognized_without_the_daemon(
    dry_run, jobs, tmp_path
):
    Host(jobs, "a").start(vm := str(uuid.UUID(int=1)), "web")
    (folder := tmp_path / "run/libvirt/qemu").mkdir(parents=True)
    (folder / "web.xml").write_text(f"<domstatus><domain><uuid>{vm}</uuid></domain></domstatus>")
    assert dry_run() == 0


def test_dry_run_refuses_the_selinux_mode_that_setup_refuses(dry_run, monkeypatch):
    monkeypatch.setattr(setup.selinux, "check_mode", lambda: [danger("SELinux is permissive")])
    with pytest.raises(ConfigError, match="permissive"):
        dry_run()
