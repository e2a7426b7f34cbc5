"""While real guests hang in long calls, the daemon still reads their connection."""

from __future__ import annotations

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

from distjob.testing.memory import MemoryServer
from support.fixtures.hosts import guest_xml
from support.servers import require_libvirt
from support.wait import until
from support.wrappers import APIS, Controller

pytestmark = [pytest.mark.xdist_group("polls"), pytest.mark.timeout(300)]
TIMEOUT = 25  # after 30 s, libvirt ends the polls that wait for a job


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("count", [3, 4])
def test_hung_migrations_leave_a_slot_free(libvirt_pair, api, count):
    libvirt, (a, b) = require_libvirt(), libvirt_pair
    shared, own = libvirt.open(a.uri("qemu")), libvirt.open(a.uri("qemu"))
    (ballast := a.folder / "data/ballast").write_bytes(b"\1" * (60 << 20))

    def migrate(name):
        dom = me.domains.domain(shared.lookupByName(name))
        params = {"migrate_uri": f"unix://{b.folder}/{name}", "bandwidth": 1}
        flags = libvirt.VIR_MIGRATE_LIVE | libvirt.VIR_MIGRATE_PEER2PEER
        me.do(dom.migrateToURI3(b.uri("qemu").replace("qemu:", "qemu+unix:"), params, flags))

    def ping():
        """Send a request. libvirt's client can delay each one until the next."""
        pings.append(pool.submit(shared.getLibVersion))
        time.sleep(0.5)

    with ExitStack() as stack:
        me = stack.enter_context(closing(Controller(api, MemoryServer(), ttl=120)))
        pool, pings = stack.enter_context(ThreadPoolExecutor(64)), []
        guests = [
            own.createXML(guest_xml(f"{api}{count}{n}", ballast=ballast)) for n in range(count)
        ]
        for guest in guests:
            stack.callback(guest.destroy)
        calls = [pool.submit(migrate, guest.name()) for guest in guests]
        until(lambda: ping() or all(each.jobStats().get("data_processed") for each in guests), 60)
        with ExitStack() as hung:
            for guest in guests:
                pid = int(next(a.folder.rglob(f"{guest.name()}.pid")).read_text())
                os.kill(pid, signal.SIGSTOP)
                hung.callback(os.kill, pid, signal.SIGCONT)
            for _ in range(6):  # each call has had time for a poll
                ping()
            pings.clear()
            until(lambda: ping() or pings[0].done(), TIMEOUT)
        for guest in guests:
            me.do(me.jobs.abort(guest.UUIDString()))
        # libvirt reports either the abort or the resulting exit of the target's QEMU.
        assert all(isinstance(call.exception(40), libvirt.libvirtError) for call in calls)
        assert all(guest.isActive() and not guest.jobInfo()[0] for guest in guests)
