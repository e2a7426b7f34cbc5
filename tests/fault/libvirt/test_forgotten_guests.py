"""A real daemon cannot read a guest's status at its restart, and shows "shut off" beside QEMU."""

from __future__ import annotations

import os
import re
import select
import signal
import uuid
from pathlib import Path

import pytest

import distjob
from scripts.paused import pidfd_open, send
from support.fixtures.hosts import guest_xml
from support.fixtures.stores import settings_of
from support.servers import require_libvirt

pytestmark = [pytest.mark.xdist_group("libvirt"), pytest.mark.timeout(300)]
NAME = "web,1"
ORIGINAL = str(uuid.UUID(int=1))
NEWER_FLAG = "<flag name='of-a-newer-libvirt'/>"


class Forgotten:
    """A guest that both hosts define, and that host a runs and has forgotten."""

    def __init__(self, hosts, client, xml):
        (self.a, self.b), self.client = hosts, client
        self.vm = self.b.conn.defineXML(xml).UUIDString()
        self.a.conn.defineXML(xml).create()
        self.pid_file = self.a.daemon.folder / f"libvirt/qemu/run/{NAME}.pid"
        self.pid = int(self.pid_file.read_text())
        self.pidfd = pidfd_open(self.pid)

    def restart_with_status(self, old, new):
        self.a.daemon.send_signal(signal.SIGSTOP)  # a late event would rewrite the file
        file = self.pid_file.with_suffix(".xml")
        file.write_text(file.read_text().replace(old, new))
        self.a.restart()

    def on(self, host):
        return host.conn.lookupByUUIDString(self.vm)

    def placement(self):
        return self.client.placement(self.vm)

    def refusal(self):
        return pytest.raises(require_libvirt().libvirtError, match=f"kill {self.pid}")

    def kill(self):
        send(self.pidfd, signal.SIGTERM)
        select.select([self.pidfd], [], [])


def with_hwuuid(xml, hwuuid, host):
    """Return the XML of a guest whose QEMU gets ``-uuid hwuuid``."""
    if host.conn.getLibVersion() >= 11_007_000:  # see `make libvirt-newest`
        return xml.replace("</uuid>", f"</uuid><hwuuid>{hwuuid}</hwuuid>")
    # This libvirt has no <hwuuid>, so a wrapper replaces the argument.
    own = re.search("<uuid>([^<]*)", xml)[1]
    qemu = re.search("<path>([^<]*)", host.conn.getDomainCapabilities(None, "x86_64", None, "qemu"))
    wrapper = host.daemon.folder / f"qemu-{own}"
    wrapper.write_text(f'#!/bin/bash\nexec {qemu[1]} "${{@/#{own}/{hwuuid}}}"\n')
    wrapper.chmod(0o755)
    return xml.replace("<devices>", f"<devices><emulator>{wrapper}</emulator>")


@pytest.fixture
def guest(hooked_hosts, request, tmp_path, fresh_namespace):
    xml = guest_xml(NAME)
    if hwuuid := getattr(request, "param", None):
        xml = with_hwuuid(xml, hwuuid, hooked_hosts[0])
    store = settings_of("redis", request, tmp_path, fresh_namespace) | {"session": {"ttl": 60}}
    for host in hooked_hosts:
        host.configure(store)
    with distjob.connect(store) as client:
        guest = Forgotten(hooked_hosts, client, xml)
        try:
            guest.restart_with_status("<qemuCaps>", f"<qemuCaps>{NEWER_FLAG}")
            assert not guest.on(guest.a).isActive()
            yield guest
        finally:
            for host in hooked_hosts:
                host.remove_guests()
            guest.kill()
            os.close(guest.pidfd)


@pytest.mark.parametrize("has_pid_file", [True, False])
def test_claim_is_unchanged_until_the_process_ends(guest, has_pid_file):
    before = guest.placement()
    if not has_pid_file:
        guest.pid_file.unlink()
    for _ in range(2):  # libvirt cleans up after the first refusal
        with guest.refusal():
            guest.on(guest.a).create()
    result = guest.a.sync()
    assert (result.returncode, f"kill {guest.pid}" in result.stderr) == (3, True)
    assert guest.b.sync().returncode == 0  # it sees the process too
    assert guest.placement() == before
    guest.kill()
    assert guest.a.sync().returncode == 0
    guest.on(guest.b).create()


def test_start_is_refused_in_an_outage_until_the_pid_file_is_stale(guest):
    missing = {
        "backend": "redis",
        "redis": {"url": f"unix://{guest.a.daemon.folder}/missing"},
        "disposable": True,
    }
    guest.a.configure(missing, DISTJOB_HOOK_NO_STORE="allow", DISTJOB_HOOK_PATIENCE="0.2")
    with guest.refusal():
        guest.on(guest.a).create()
    guest.kill()
    guest.pid_file.write_text(str(os.getpid()))
    guest.on(guest.a).create()


def test_without_its_claim_the_guest_cannot_arrive_and_is_claimed_again(guest):
    guest.client.release_claims(guest.a.name, powered_off=True)
    (copy := guest.on(guest.b)).create()
    with guest.refusal():
        copy.migrate3(guest.a.conn, {"migrate_uri": guest.a.migration_uri()}, 0)
    assert guest.a.sync().returncode == 3
    assert guest.placement().duplicated


def test_daemon_that_can_read_the_status_again_takes_the_guest_back(guest):
    assert guest.a.sync().returncode == 3
    guest.restart_with_status(NEWER_FLAG, "")
    assert guest.a.sync().returncode == 0
    guest.on(guest.a).destroy()
    assert guest.placement().hosts == ()


@pytest.mark.parametrize("guest", [ORIGINAL], indirect=True, ids=["clone"])
def test_clone_with_a_hwuuid_blocks_and_claims_only_its_own_guest(guest):
    assert f"-uuid\0{ORIGINAL}" in Path(f"/proc/{guest.pid}/cmdline").read_text()
    xml = re.sub("<uuid>[^<]*", f"<uuid>{ORIGINAL}", guest_xml("original"))
    guest.a.conn.createXML(xml).destroy()
    with guest.refusal():  # libvirt now deletes the status
        guest.on(guest.a).create()
    guest.on(guest.a).rename("renamed")
    with guest.refusal():
        guest.on(guest.a).create()
    guest.a.conn.createXML(xml).destroy()
    assert [one.vm for one in guest.client.placements()] == [guest.vm]
    guest.client.release_claims(guest.a.name, powered_off=True)
    assert guest.a.sync().returncode == 3
    assert [one.vm for one in guest.client.placements()] == [guest.vm]


def test_renamed_original_stays_blocked_beside_a_clone_with_its_hwuuid(guest):
    guest.a.conn.createXML(with_hwuuid(guest_xml("clone"), guest.vm, guest.a))
    guest.on(guest.a).rename("renamed")
    with guest.refusal():
        guest.on(guest.a).create()
    assert (guest.a.sync().returncode, guest.placement().hosts) == (3, (guest.a.name,))
    guest.kill()
    assert (guest.a.sync().returncode, guest.placement().hosts) == (0, ())
    guest.on(guest.a).create()
