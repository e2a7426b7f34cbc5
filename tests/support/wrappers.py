"""Drive the blocking and the asyncio libvirt wrappers from one blocking test."""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from typing import Any

import distjob
import distjob.aio
from distjob.testing import crash
from distjob.testing.memory import AsyncMemoryStore, MemoryServer, MemoryStore

APIS = ("blocking", "asyncio")


class Controller:
    """A client of either API with its `Domains`. ``store`` is a `MemoryServer` or settings.

    ``options`` are for the client of a `MemoryServer`.

    Wrap each call in `do`, and each block in `block`. On asyncio, the calls of one thread share a
    context, as those of one task do.
    """

    def __init__(self, api: str, store: Any, **options: Any) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._local = threading.local()
        in_memory = isinstance(store, MemoryServer)
        if api == "blocking":
            self.jobs = (
                distjob.Client(MemoryStore(store), **options)
                if in_memory
                else distjob.connect(store)
            )
            self.domains = import_module("distjob.libvirt").Domains(self.jobs, wait=120)
            return
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()

        async def connect() -> Any:
            if in_memory:
                return await distjob.aio.AsyncClient(
                    AsyncMemoryStore(store), **options
                ).__aenter__()
            return await distjob.aio.connect(store)

        self.jobs = self.do(connect())
        self.domains = import_module("distjob.libvirt.aio").AsyncDomains(self.jobs, wait=120)

    def do(self, result: Any) -> Any:
        """Return ``result``, or on asyncio the result of awaiting it."""
        if self._loop is None or not inspect.isawaitable(result):
            return result
        context = vars(self._local).setdefault("context", contextvars.copy_context())

        async def in_context() -> Any:
            return await asyncio.get_running_loop().create_task(result, context=context)

        return asyncio.run_coroutine_threadsafe(in_context(), self._loop).result(240)

    @contextmanager
    def block(self, manager: Any) -> Iterator[Any]:
        """Enter a context manager of either kind."""
        if self._loop is None:
            with manager as value:
                yield value
            return
        value = self.do(manager.__aenter__())
        try:
            yield value
        except BaseException as error:
            self.do(manager.__aexit__(type(error), error, error.__traceback__))
            raise
        self.do(manager.__aexit__(None, None, None))

    def crash(self) -> None:
        """End the client's session, as if its process had died a TTL ago."""

        async def on_loop() -> None:
            await crash(self.jobs)

        if self._loop is None:
            crash(self.jobs)
        else:
            self.do(on_loop())

    def close(self) -> None:
        self.do(self.jobs.close())
        if self._loop is not None:
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._loop.close()
