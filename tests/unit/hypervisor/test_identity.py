"""A machine's fingerprint and its names, from a folder that stands for its root."""

from __future__ import annotations

import shutil
import socket
from types import SimpleNamespace

import pytest

from distjob import ConfigError
from distjob.hypervisor.identity import NAMES, check_name, fingerprint, identify, is_machine_of
from distjob.hypervisor.settings import SETTINGS_FILE, HostSettings
from distjob.placement.host import Host
from distjob.placement.machines import Identity, differ

ID, BOARD, NIC = "etc/machine-id", "sys/class/dmi/id/product_uuid", "sys/class/net/eth0/"


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{text}\n")


@pytest.fixture
def root(tmp_path):
    root = tmp_path / "root"
    write(root, {ID: "secret", BOARD: 1})
    write(root / NIC, {"address": 1, "addr_assign_type": 0, "device/vendor": 1})
    (root / NAMES.relative_to("/")).mkdir(parents=True)
    return root


@pytest.fixture
def named(root, monkeypatch):
    def named(name, root=root, option=None, **variables):
        monkeypatch.setattr(socket, "gethostname", lambda: name)
        return identify(HostSettings({"settings": str(SETTINGS_FILE)} | variables), option, root)

    return named


@pytest.mark.parametrize(
    ("changes", "is_other"),
    [
        ({ID: 2}, True),
        ({BOARD: 2}, True),
        ({NIC + "address": 2}, True),
        ({NIC + "addr_assign_type": 3, NIC + "bonding_slave/perm_hwaddr": 2}, True),
        ({NIC + "address": 2, NIC + "addr_assign_type": 3}, False),
        ({NIC + "address": 2, NIC + "device/physfn": 1}, False),
        ({ID: "", BOARD: "0000-0000"}, False),
    ],
)
def test_only_permanent_ids_tell_machines_apart(root, changes, is_other):
    before = fingerprint(root)
    write(root, changes)
    assert differ(before, fingerprint(root)) is is_other
    assert "secret" not in before


def test_machine_id_of_one_boot_is_ignored(root):
    (root / "run").mkdir()
    (root / "run/machine-id").hardlink_to(root / ID)
    assert "os:" not in fingerprint(root)


def test_copy_of_a_container_is_another_machine(root, tmp_path):
    write(root, {"run/systemd/container": "lxc"})
    assert differ(fingerprint(root), fingerprint(shutil.copytree(root, tmp_path / "copy")))


def test_machine_remembers_each_name(named):
    named("a"), named("b"), named("b", DISTJOB_HOST="c", lines="A=1\nDISTJOB_HOST='c' # rack 4\n")
    assert named("d").former == {"a", "b", "c"}


def test_machine_without_a_name_keeps_its_recorded_one(named):
    with pytest.raises(ConfigError, match="not unique"):
        named("localhost")
    assert named("a") == named("localhost")


@pytest.mark.parametrize(
    "variables", [{"DISTJOB_HOST": "b", "lines": "DISTJOB_HOST=$(hostname)"}, {"settings": "/b"}]
)
def test_daemons_that_share_the_folder_do_not_get_each_others_names(named, variables):
    named("a")
    assert not named("b", **variables).former
    assert not named("a").former


def test_containers_that_share_the_folder_do_not_get_each_others_host_names(root, named):
    (root / ".dockerenv").touch()
    named("a")
    assert not named("b").former


def test_clone_knows_that_its_name_is_inherited(root, named):
    assert not named("a").is_name_inherited
    write(root, {BOARD: 2})
    assert named("b")[2:] == (frozenset(), False)
    assert named("a").is_name_inherited


def test_copied_names_are_no_former_names(root, named, tmp_path):
    named("a")
    assert not named("b", shutil.copytree(root, tmp_path / "copy")).former


def test_damaged_record_is_written_again(root, named):
    named("a")
    next(root.rglob("*.json")).write_bytes(b"\xff" * 999)
    named("a")
    assert named("b").former == {"a"}


def test_name_of_another_host_gets_no_fingerprint(named):
    assert (named("a", option="b"), named("a", option="a")) == (Identity("b"), named("a"))


@pytest.mark.parametrize("machine", ["os:1", ""])
def test_new_installation_does_not_take_a_name_that_has_claims(jobs, machine):
    Host(jobs, Identity("a", machine)).start("vm", "web")
    with pytest.raises(ConfigError, match=r"release --host a --machine \w+ --all --powered-off$"):
        check_name(jobs, Identity("a", "os:2"), is_new=True)
    check_name(jobs, Identity("a", "os:2"), is_new=False)
    check_name(jobs, Identity("a", "os:1"), is_new=True, running=["vm"])


@pytest.mark.parametrize("has_guest", [False, True])
def test_remote_daemon_is_recognised_by_its_board_or_else_by_a_guest(root, has_guest):
    def is_own(board):
        conn = SimpleNamespace(getCapabilities=lambda: f"<host><uuid>{board}</uuid></host>")
        return is_machine_of(conn, "remote", fingerprint(root), has_guest)

    assert (is_own(1), is_own(2)) == (True, False)
    write(root, {"run/systemd/container": "lxc"})
    assert is_own(1) is has_guest


def test_daemon_on_loopback_is_recognised_only_as_this_machine(monkeypatch):
    monkeypatch.setattr("distjob.hypervisor.identity.fingerprint", lambda: "os:1")
    assert is_machine_of(None, "localhost", "os:1", has_guest=False)
    assert not is_machine_of(None, "localhost", "os:2", has_guest=False)
    assert not is_machine_of(None, "remote", "os:1", has_guest=False)
