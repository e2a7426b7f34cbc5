"""A real guest that takes minutes to migrate between two daemons, and its controllers."""

from __future__ import annotations

import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import distjob
from distjob.testing.memory import MemoryServer, MemoryStore
from support.fixtures.hosts import guest_xml
from support.servers import require_libvirt
from support.wait import until
from support.wrappers import Controller

TIMEOUT = 120
DISK = """<disk type='file' device='disk'><driver name='qemu' type='raw'/><source file='{file}'/>
<target dev='vda' bus='virtio'/></disk>"""


class Lab:
    """A guest that runs on host A and takes minutes to migrate, and the controllers of one API."""

    def __init__(self, daemons, api, stack):
        self.libvirt = require_libvirt()
        self.daemons, self.api, self.stack = daemons, api, stack
        self.a, self.b = (self.libvirt.open(daemon.uri("qemu")) for daemon in daemons)
        self.server = MemoryServer()
        self.jobs = stack.enter_context(distjob.Client(MemoryStore(self.server)))
        self.me, self.owner = self.controller(), self.controller()
        self.pool = stack.enter_context(ThreadPoolExecutor())
        stack.callback(self.remove_guests)  # ends the calls in the pool
        self.name = daemons[0].folder / "data" / uuid.uuid4().hex[:6]
        disk, ballast = self.name.with_suffix(".raw"), daemons[0].folder / "data/ballast"
        disk.write_bytes(bytes(1 << 20))
        disk.chmod(0o666)
        if not ballast.exists():
            ballast.write_bytes(b"\1" * (120 << 20))
        self.xml = guest_xml("web-1", devices=DISK.format(file=disk), ballast=ballast)
        self.guest = self.a.defineXML(self.xml)
        self.guest.create()
        self.vm = self.guest.UUIDString()

    def controller(self):
        return self.stack.enter_context(closing(Controller(self.api, self.server, ttl=TIMEOUT)))

    def remove_guests(self):
        for daemon in self.daemons:
            with closing(self.libvirt.open(daemon.uri("qemu"))) as conn:
                for domain in conn.listAllDomains():
                    for remove in (domain.destroy, domain.undefine):
                        with suppress(self.libvirt.libvirtError):
                            remove()

    def migrate(self, *, managed=False, flags=0, phase=None):
        """Start a slow migration by `owner`. Return its future when libvirt copies the memory."""
        owner, libvirt = self.owner, self.libvirt
        # The long call gets its own connection, as in another process. On a shared one, libvirt's
        # client can delay a concurrent call until the long call returns.
        conn = libvirt.open(self.daemons[0].uri("qemu"))
        dom = owner.domains.domain(conn.lookupByUUIDString(self.vm))
        socket = self.daemons[1].folder / f"m{uuid.uuid4().hex[:6]}"
        params = {"migrate_uri": f"unix://{socket}", "bandwidth": 1}
        flags |= libvirt.VIR_MIGRATE_LIVE | libvirt.VIR_MIGRATE_UNSAFE

        def call():
            if managed:
                return owner.do(dom.migrate3(self.b, params, flags))
            uri = self.daemons[1].uri("qemu").replace("qemu:", "qemu+unix:")
            return owner.do(dom.migrateToURI3(uri, params, flags | libvirt.VIR_MIGRATE_PEER2PEER))

        def in_block():
            with owner.block(dom.job("migration out")) as held:
                owner.do(held.lease.set_phase(phase))
                call()

        future = self.pool.submit(in_block if phase else call)
        until(lambda: future.done() or self.guest.jobStats().get("data_processed"), TIMEOUT)
        assert not future.done(), future.result()
        return future

    def orphan(self, **options):
        """Start a migration and end its owner's session."""
        future = self.migrate(**options)
        self.owner.crash()
        assert self.job.left == "orphaned"
        return future

    def finish(self, migration):
        self.guest.migrateSetMaxSpeed(10_000)
        migration.exception(TIMEOUT)

    def reconcile(self, *conns):
        """Return whether the orphan was ended."""
        [orphan] = self.me.do(self.me.domains.reconcile(*conns))
        assert self.jobs.status(self.vm).idle == orphan.ended
        return orphan.ended

    @property
    def job(self):
        return self.jobs.status(self.vm).long
