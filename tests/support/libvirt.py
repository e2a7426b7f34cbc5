"""A test environment with a distjob client and a domain of libvirt's in-process test driver."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from importlib import import_module
from pathlib import Path
from typing import Any

import distjob
from distjob.aio import AsyncClient
from distjob.hooks import Begun, Event
from distjob.testing.memory import AsyncMemoryStore, MemoryServer, MemoryStore

DOMAIN = """<domain type='test'><name>%s</name>%s<memory>8388608</memory><vcpu>2</vcpu>
<os><type>hvm</type></os></domain>"""


class LibvirtEnv:
    """A client on an in-memory store, and a private test-driver connection with one domain.

    ``raw`` is libvirt's domain, ``dom`` its wrapper, and ``begun`` lists the granted job types.
    """

    def __init__(self, libvirt: Any, folder: Path) -> None:
        self.begun: list[str] = []
        self.server = MemoryServer()
        self.jobs = distjob.Client(MemoryStore(self.server), hooks=[self._record_grant], wait=5.0)
        file = folder / "node.xml"
        file.write_text(f"<node>{DOMAIN % ('test', '')}</node>")
        self.conn = libvirt.open(f"test://{file}")
        self.raw = self.conn.lookupByName("test")
        self.vm = self.raw.UUIDString()
        self.configure()

    def configure(self, **options: Any) -> None:
        """Wrap the domain again, passing ``options`` to `Domains`."""
        self.domains = import_module("distjob.libvirt").Domains(self.jobs, **options)
        self.dom = self.domains.domain(self.raw)

    def _record_grant(self, event: Event) -> None:
        if isinstance(event, Begun):
            self.begun.append(event.job)

    def pop_begun_jobs(self) -> list[str]:
        """Assert that no job is held, and return the jobs granted since the last call."""
        assert list(self.jobs.list()) == []
        begun, self.begun = self.begun, []
        return begun

    @asynccontextmanager
    async def async_domain(self, **options: Any) -> AsyncIterator[Any]:
        """Yield an asyncio wrapper of the same domain, with its own client."""
        domains_class = import_module("distjob.libvirt.aio").AsyncDomains
        async with AsyncClient(
            AsyncMemoryStore(self.server), hooks=[self._record_grant], wait=5.0
        ) as jobs:
            yield domains_class(jobs, **options).domain(self.raw)
