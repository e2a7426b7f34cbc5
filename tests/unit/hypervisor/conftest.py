"""A memory store for the hook and the agent, and replacements for the files of this machine."""

from __future__ import annotations

from pathlib import Path

import pytest

from distjob import Client
from distjob.hypervisor import boot, identity, probe, selinux, units
from distjob.testing.memory import MemoryServer, MemoryStore
from support.sessions import LONG_TTL


@pytest.fixture
def connect():
    """Provide a function that returns a new client of the test's store."""
    server, clients = MemoryServer(), []

    def connect(*_settings):
        clients.append(client := Client(MemoryStore(server), ttl=LONG_TTL))
        return client

    yield connect
    for client in clients:
        client.close()


@pytest.fixture
def jobs(connect):
    return connect()


@pytest.fixture(autouse=True)
def plain_machine(tmp_path, monkeypatch):
    """Give the test a machine without systemd and SELinux, with its own id and hook state."""
    read_parts = identity._parts
    monkeypatch.setattr(
        identity, "_parts", lambda root: [("os", "1")] if root == Path("/") else read_parts(root)
    )
    monkeypatch.setattr(units, "has_systemd", lambda: False)
    monkeypatch.setattr(boot, "_GUEST_LIST", tmp_path / "var/lib/libvirt/libvirt-guests")
    monkeypatch.setattr(selinux, "_KERNEL", tmp_path / "sys/fs/selinux")
    monkeypatch.setitem(probe.ENVIRONMENT, "DISTJOB_HOOK_STATE", str(tmp_path / "run/distjob-hook"))


@pytest.fixture
def libvirt_folder(tmp_path):
    """Create libvirt's folder for drivers in ``tmp_path``. Otherwise setup searches the machine."""
    (tmp_path / "usr/lib/libvirt/connection-driver").mkdir(parents=True)
