"""The hook and ``sync`` derive the same name for a daemon, and different names for two daemons."""

from __future__ import annotations

import mmap
import os
import subprocess
from pathlib import Path

import pytest

from distjob.hypervisor import daemons


@pytest.mark.parametrize(
    ("uri", "name"),
    [
        ("qemu:///system", "system"),
        ("qemu+unix:///session", "/run/user/7/libvirt"),
        ("qemu+ssh://remote/session", ""),
        ("qemu:///session?socket=missing", ""),
        ("qemu:///embed", ""),
        ("lxc:///system", ""),
    ],
)
def test_uri_has_a_name_only_if_its_daemon_is_known(tmp_path, monkeypatch, uri, name):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "geteuid", lambda: 7)
    monkeypatch.setenv("XDG_RUNTIME_DIR", "/run/user/7")
    assert daemons.name_of_uri(uri) == name


@pytest.mark.parametrize(("variable", "folder"), [("/x", "/x"), ("", "/user/.config")])
def test_session_daemon_has_its_own_settings(monkeypatch, variable, folder):
    monkeypatch.setattr(os, "geteuid", lambda: 7)
    monkeypatch.setenv("HOME", "/user")
    monkeypatch.setenv("XDG_CONFIG_HOME", variable)
    assert daemons.settings_folder("qemu:///session", Path("/etc")) == Path(folder, "libvirt")


def test_library_counts_as_replaced_once_another_file_has_its_path(tmp_path):
    for name in "new", "library":
        (library := tmp_path / name).write_text(name)
    with library.open("r+b") as file, mmap.mmap(file.fileno(), 0):
        assert not daemons.has_replaced(os.getpid(), library)
        (tmp_path / "new").replace(library)
        assert daemons.has_replaced(os.getpid(), library)


def test_process_is_named_by_its_user_and_its_own_environment():
    command, environment = ["/bin/sh", "-c", "echo; read line"], {"XDG_RUNTIME_DIR": "/run/user/7"}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, env=environment, **pipes) as daemon:
        daemon.stdout.readline()
        assert daemons.name_of_process(daemon.pid, 7) == "/run/user/7/libvirt"
        assert daemons.name_of_process(daemon.pid, 0) == "system"
    assert daemons.name_of_process(daemon.pid, 7) == ""
