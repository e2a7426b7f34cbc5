"""Domains of libvirt's test driver, and clients that call them."""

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


class Scene:
    """A client, libvirt's test driver, and its one domain, which nobody else has."""

    def __init__(self, libvirt: Any, folder: Path) -> None:
        self.begun: list[str] = []
        self.server = MemoryServer()
        self.jobs = distjob.Client(MemoryStore(self.server), hooks=[self._note], wait=5.0)
        file = folder / "node.xml"
        file.write_text(f"<node>{DOMAIN % ('test', '')}</node>")
        self.conn = libvirt.open(f"test://{file}")
        self.raw = self.conn.lookupByName("test")
        self.vm = self.raw.UUIDString()
        self.have()

    def have(self, **options: Any) -> None:
        """Domains with these options."""
        self.domains = import_module("distjob.libvirt").Domains(self.jobs, **options)
        self.dom = self.domains.domain(self.raw)

    def _note(self, event: Event) -> None:
        if isinstance(event, Begun):
            self.begun.append(event.job)

    def took(self) -> list[str]:
        """The jobs that were begun since this was asked last; none is held now."""
        assert list(self.jobs.list()) == []
        begun, self.begun = self.begun, []
        return begun

    @asynccontextmanager
    async def on_asyncio(self, **options: Any) -> AsyncIterator[Any]:
        """The same domain, on asyncio."""
        kind = import_module("distjob.libvirt.aio").AsyncDomains
        async with AsyncClient(AsyncMemoryStore(self.server), hooks=[self._note], wait=5.0) as jobs:
            yield kind(jobs, **options).domain(self.raw)
