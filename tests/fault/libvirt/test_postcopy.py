"""An interrupted post-copy migration is recovered under its job, between two real daemons."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from importlib import import_module

import pytest

from support.fixtures.hosts import guest_xml
from support.libvirt_install import installed
from support.servers import require_libvirt
from support.wait import until
from support.wrappers import APIS, Controller

pytestmark = [pytest.mark.xdist_group("postcopy"), pytest.mark.timeout(300)]
KIND, TIMEOUT = "migration out", 120


def is_paused(domain):
    """Return whether QEMU has noticed the interruption. libvirt refuses an earlier recovery."""
    command = import_module("libvirt_qemu").qemuMonitorCommand
    return "postcopy-paused" in command(domain, '{"execute": "query-migrate"}', 0)


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("how", ["block", "adopt", "lease", "call", "install"])
def test_recovery_reaches_libvirt_and_ends_the_job(hooked_hosts, quick_folder, api, how):
    libvirt, (a, b) = require_libvirt(), hooked_hosts
    flags = libvirt.VIR_MIGRATE_LIVE | libvirt.VIR_MIGRATE_PEER2PEER | libvirt.VIR_MIGRATE_POSTCOPY

    def migrate(more=0, speed=1, domain=None):
        params = {"migrate_uri": "tcp://127.0.0.1", "listen_address": "127.0.0.1"}
        params |= {"bandwidth": 1, "bandwidth.postcopy": speed}
        return me.do((domain or dom).migrateToURI3(b.uri, params, flags | more))

    def interrupt():
        until(lambda: raw.jobStats().get("memory_processed"), TIMEOUT)
        raw.migrateStartPostCopy()
        until(lambda: b.conn.lookupByName("web").state()[0] == libvirt.VIR_DOMAIN_RUNNING, TIMEOUT)
        raw.abortJobFlags(libvirt.VIR_DOMAIN_ABORT_JOB_POSTCOPY)
        failed = [libvirt.VIR_DOMAIN_RUNNING, libvirt.VIR_DOMAIN_RUNNING_POSTCOPY_FAILED]
        until(lambda: b.conn.lookupByName("web").state() == failed, TIMEOUT)
        until(lambda: is_paused(raw), TIMEOUT)

    def recover(domain=None):
        assert migrate(libvirt.VIR_MIGRATE_POSTCOPY_RESUME, 1000, domain) == 0

    with ExitStack() as stack:
        pool = stack.enter_context(ThreadPoolExecutor())
        for host in hooked_hosts:  # only these daemons may use userfaultfd
            stack.enter_context(host.hook_file("#!/bin/sh\ncat >/dev/null\n"))
            stack.callback(host.remove_guests)
        store = {"sqlite": {"path": str(quick_folder / "jobs.db")}}
        me = stack.enter_context(closing(Controller(api, store)))
        raw = a.conn.createXML(guest_xml("web", ballast=a.ballast(12)))
        dom = me.domains.domain(libvirt.open(a.uri).lookupByName("web"))
        on_error = "end" if how in ("call", "install") else None  # a single call ends no other job
        with me.block(dom.job(KIND, on_error=on_error)):
            interruption = pool.submit(interrupt)
            with pytest.raises(libvirt.libvirtError) as raised:
                migrate()
            assert raw.state()[0] == libvirt.VIR_DOMAIN_PAUSED, raised.value
            interruption.result()
            if how == "block":
                recover()
        if how == "adopt":
            with pytest.raises(libvirt.libvirtError, match="_RESUME"), me.block(dom.adopt(KIND)):
                pass
            me.do(me.jobs.abort(dom.vm))
            with me.block(dom.adopt(KIND)):
                recover()
        elif how == "lease":
            with me.block(me.jobs.adopt(dom.vm, KIND)) as lease, me.block(dom.job(lease)):
                with pytest.raises(libvirt.libvirtError, match="_RESUME"):
                    migrate()
                recover()
        elif how == "call":
            wrong = {"migrate_uri": "bad://127.0.0.1"}, flags | libvirt.VIR_MIGRATE_POSTCOPY_RESUME
            with pytest.raises(libvirt.libvirtError), me.block(dom.adopt(KIND, on_error="end")):
                me.do(dom.migrateToURI3(b.uri, *wrong))
            recover()
        elif how == "install":
            with installed(store):
                recover(raw)
        assert me.do(me.jobs.status(dom.vm)).idle
        assert (a.conn.numOfDomains(), b.conn.numOfDomains()) == (0, 1)
