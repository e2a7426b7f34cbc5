"""``distjob.offloop.OffLoop`` of 0.1.0: an asyncio store that runs a blocking store in threads.

There is one thread for values, one for sessions, so that commits never delay a renewal, and one
for `receive`. Each thread runs its calls in order, so a cancelled call is never overtaken.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import Executor, Future
from functools import partial
from itertools import islice
from typing import Any, TypeVar

from distjob._compat.backend import complete_store
from distjob.backend._executors import serial_executor
from distjob.errors import BackendUnavailable
from distjob.ranges import Ranges
from distjob.store import Entry, Event, Gone, Guarantees, Renewal, Reply, Settled, Store, Versioned

T = TypeVar("T")
_PAGE_SIZE = 200


class OffLoop:
    """A `distjob.store.AsyncStore` on top of ``store``. Closing it closes ``store``."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self._store = complete_store(store)
        self.guarantees: Guarantees = store.guarantees
        self._executors: dict[str, Executor] = {}
        # The session and the future of the `receive` call whose result is not yet returned.
        self._receiving: tuple[str, asyncio.Future[Sequence[Event]]] | None = None
        self._closed = False

    @classmethod
    async def connect(cls, connect: Callable[[], Store]) -> OffLoop:
        """Call ``connect`` in a thread and wrap its store. If cancelled, close that store."""
        executor = serial_executor("distjob-connect")
        opening = executor.submit(connect)
        try:
            return cls(await asyncio.wrap_future(opening))
        except asyncio.CancelledError:
            # The loop must not block, and may end before the store is open.
            executor.submit(_close_unused, opening)
            raise
        finally:
            executor.shutdown(wait=False)

    async def open_session(self, ttl: float, owner: str) -> str:
        return await self._run("sessions", lambda: self._store.open_session(ttl, owner))

    async def keep_alive(self, session: str) -> Renewal:
        return await self._run("sessions", lambda: self._store.keep_alive(session))

    async def close_session(self, session: str) -> None:
        await self._run("sessions", lambda: self._store.close_session(session))

    async def read(self, vm: str) -> Versioned:
        return await self._run("values", lambda: self._store.read(vm))

    async def commit(
        self, vm: str, expected: int, value: bytes | None, author: str, wake: Collection[str]
    ) -> Reply:
        return await self._run(
            "values", lambda: self._store.commit(vm, expected, value, author, wake)
        )

    async def append(self, vm: str, line: bytes, author: str) -> Versioned | Gone | Settled:
        return await self._run("values", lambda: self._store.append(vm, line, author))

    async def settle(self, session: str) -> None:
        await self._run("values", lambda: self._store.settle(session))

    async def remaining(self, sessions: Collection[str]) -> Mapping[str, float]:
        return await self._run("sessions", lambda: self._store.remaining(sessions))

    async def receive(self, session: str, timeout: float) -> Sequence[Event]:
        """Wait for events. The events of a cancelled call are returned by the next call."""
        if self._receiving is not None and self._receiving[0] == session:
            _, pending = self._receiving
        else:
            if self._receiving is not None:
                self._store.interrupt()  # that call belongs to an older session
            pending = self._run("receive", lambda: self._store.receive(session, timeout))
            pending.add_done_callback(_retrieve_error)
            self._receiving = session, pending
        try:
            return await asyncio.shield(pending)
        except asyncio.CancelledError:
            if not pending.done():
                self._store.interrupt()
            raise
        finally:
            if pending.done() and self._receiving == (session, pending):
                self._receiving = None

    def interrupt(self) -> None:
        self._store.interrupt()

    async def scan(self) -> AsyncIterator[Entry]:
        pages = self._store.scan()
        while page := await self._run("values", lambda: _page(pages)):
            for entry in page:
                yield entry

    def __getattr__(self, name: str) -> Callable[..., asyncio.Future[Any]]:
        """Forward the methods of `Ranges` that the store has."""
        if name.startswith("_") or name not in vars(Ranges):
            raise AttributeError(name)
        method = getattr(self._store, name)
        return lambda *args: self._run("values", partial(method, *args))

    async def close(self) -> None:
        if self._closed:
            return
        closing = self._run("sessions", self._store.close)
        self._closed = True
        for executor in self._executors.values():
            executor.shutdown(wait=False)  # submitted calls still run
        await asyncio.shield(closing)

    def _run(self, lane: str, call: Callable[[], T]) -> asyncio.Future[T]:
        if self._closed:
            raise BackendUnavailable("this store was closed; connect a new one")
        if lane not in self._executors:  # the kind of thread depends on the running loop
            self._executors[lane] = serial_executor(f"distjob-{lane}")
        return asyncio.get_running_loop().run_in_executor(self._executors[lane], call)


def _retrieve_error(receiving: asyncio.Future[Sequence[Event]]) -> None:
    """Keep asyncio from logging the error of a call whose caller was cancelled."""
    if not receiving.cancelled():
        receiving.exception()


def _close_unused(opening: Future[Store]) -> None:
    if not opening.cancelled() and opening.exception() is None:
        opening.result().close()


def _page(pages: Iterator[Entry]) -> list[Entry]:
    return list(islice(pages, _PAGE_SIZE))
