"""Run `distjob.libvirt.install` in the tests' own process, and make calls through any API."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from importlib import import_module
from queue import SimpleQueue
from typing import Any

import distjob
from distjob.aio import AsyncClient
from distjob.testing.memory import AsyncMemoryStore, MemoryServer, MemoryStore
from support.servers import require_libvirt


@contextmanager
def installed(source: Any = None) -> Iterator[None]:
    """Call ``install(source)``, and undo it on exit."""
    libvirt, module = require_libvirt(), import_module("distjob.libvirt._install.installed")
    classes = ("virDomain", "virDomainSnapshot", "virDomainCheckpoint", "virConnect")
    owners = [import_module("libvirt_qemu"), *(getattr(libvirt, name) for name in classes)]
    originals = [(owner, dict(vars(owner))) for owner in owners]
    module.install(source)
    try:
        yield
    finally:
        module._close()
        module._installations.clear()
        import_module("distjob.libvirt._calls.definitions")._shared.clear()
        for owner, names in originals:
            vars(owner).get("_distjob_originals", {}).clear()
            for name, value in names.items():
                if callable(value) and vars(owner)[name] is not value:
                    setattr(owner, name, value)


class Program:
    """Makes libvirt calls through one API: ``threads``, ``asyncio`` or ``install``."""

    def __init__(self, api: str, conn: Any, domains: Any, run: Any) -> None:
        self.api, self.conn, self._domains, self._run = api, conn, domains, run

    def call(self, raw: Any, name: str, *args: Any) -> Any:
        """Call a method of the domain ``raw``."""
        dom = self._domains.domain(raw) if self._domains else raw
        return self._run(lambda: getattr(dom, name)(*args))

    def on_connection(self, name: str, *args: Any) -> Any:
        if self._domains is None:
            return getattr(self.conn, name)(*args)
        return self._run(lambda: getattr(self._domains, name)(self.conn, *args))


@contextmanager
def open_program(api: str, server: MemoryServer, conn: Any, wait: float = 0) -> Iterator[Program]:
    """Yield a `Program`. On asyncio, all of its calls are made by one task."""
    if api != "asyncio":
        with distjob.Client(MemoryStore(server), wait=wait) as jobs, ExitStack() as stack:
            if api == "install":
                stack.enter_context(installed(jobs))
            domains = import_module("distjob.libvirt").Domains(jobs) if api == "threads" else None
            yield Program(api, conn, domains, lambda call: call())
        return
    requests: SimpleQueue[Any] = SimpleQueue()
    opened: Future[Any] = Future()

    async def serve() -> None:
        async with AsyncClient(AsyncMemoryStore(server), wait=wait) as jobs:
            opened.set_result(import_module("distjob.libvirt.aio").AsyncDomains(jobs))
            while request := await asyncio.to_thread(requests.get):
                call, outcome = request
                try:
                    outcome.set_result(await call())
                except Exception as error:  # noqa: BLE001
                    outcome.set_exception(error)

    def run(call: Any) -> Any:
        outcome: Future[Any] = Future()
        requests.put((call, outcome))
        return outcome.result()

    with ThreadPoolExecutor(1) as pool:
        serving = pool.submit(asyncio.run, serve())
        try:
            yield Program(api, conn, opened.result(60), run)
        finally:
            requests.put(None)
    serving.result()
