"""The base of the blocking stores that forward their calls to an asyncio store."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from typing import Any, TypeVar

from distjob.backend.runtime import run_sync
from distjob.store import Entry, Guarantees

T = TypeVar("T")


def forwarded(name: str) -> Callable[..., Any]:
    """Return a method of a `ForwardingStore` that runs the asyncio store's method ``name``."""

    def call(self: ForwardingStore, *args: Any, **kwargs: Any) -> Any:
        return self._run(getattr(self._async_store, name)(*args, **kwargs))

    return call


class ForwardingStore:
    """A blocking store without ``append`` and ``settle``, which the stores of 0.1.0 lack."""

    def __init__(self, async_store: Any) -> None:
        self._async_store = async_store
        self.guarantees: Guarantees = async_store.guarantees

    def _run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Return the result of ``coroutine``. Override this if the coroutine can suspend."""
        return run_sync(coroutine)

    open_session = forwarded("open_session")
    keep_alive = forwarded("keep_alive")
    close_session = forwarded("close_session")
    read = forwarded("read")
    commit = forwarded("commit")
    remaining = forwarded("remaining")
    receive = forwarded("receive")
    close = forwarded("close")
    read_range = forwarded("read_range")
    commit_range = forwarded("commit_range")
    list_range = forwarded("list_range")
    read_stage = forwarded("read_stage")
    older_controllers = forwarded("older_controllers")
    advance_stage = forwarded("advance_stage")

    def interrupt(self) -> None:
        self._async_store.interrupt()

    def scan(self) -> Iterator[Entry]:
        entries = self._async_store.scan()
        while (entry := self._run(_next(entries))) is not None:
            yield entry


async def _next(entries: AsyncIterator[Entry]) -> Entry | None:
    return await anext(entries, None)
