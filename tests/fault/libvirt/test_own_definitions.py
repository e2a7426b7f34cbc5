"""On a real daemon, a program's own calls never make its ``defineXML`` outdated."""

from __future__ import annotations

from contextlib import closing

import pytest

from distjob.testing.memory import MemoryServer
from support.libvirt_install import open_program
from support.servers import require_libvirt
from support.under_exec import started_host
from support.wait import until

pytestmark = pytest.mark.xdist_group("own-definitions")


@pytest.fixture(scope="module")
def host():
    with started_host((5, 5)) as running:
        yield running


@pytest.mark.parametrize("api", ["threads", "asyncio", "install"])
def test_own_calls_through_another_uri_cause_no_refusal(host, api):
    libvirt, guest = require_libvirt(), host.define(disk=True)
    inactive = libvirt.VIR_DOMAIN_XML_INACTIVE
    read_unnoticed = guest.XMLDesc  # bound before `install`
    with (
        closing(libvirt.open(f"{host.uri}&no_tty=1")) as second,
        open_program(api, MemoryServer(), host.conn) as program,
    ):
        assert second.getURI() != host.conn.getURI()
        same = second.lookupByName(guest.name())

        def call_and_define(*call):
            result = program.call(same, *call)
            until(lambda: not (guest.isActive() and guest.blockJobInfo("vda")))
            program.on_connection("defineXML", read_unnoticed(inactive))
            return result

        program.call(guest, "XMLDesc")
        call_and_define("rename", f"r{guest.name()}")
        snapshot = call_and_define("snapshotCreateXML", "<domainsnapshot/>")
        call_and_define("setMemoryFlags", 16384, libvirt.VIR_DOMAIN_AFFECT_CONFIG)
        call_and_define("revertToSnapshot", snapshot)
        for name in ("create", "managedSave", "create"):
            call_and_define(name)
        overlay = libvirt.VIR_DOMAIN_SNAPSHOT_CREATE_DISK_ONLY
        call_and_define("snapshotCreateXML", "<domainsnapshot/>", overlay)
        assert "<backingStore type" in read_unnoticed(inactive)
        call_and_define("blockPull", "vda")
        assert "<backingStore type" not in read_unnoticed(inactive)
        call_and_define("destroy")
