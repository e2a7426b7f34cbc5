"""An event loop in a background thread.

It keeps the sessions of asyncio clients alive while the main thread measures other locks.
"""

from __future__ import annotations

from collections.abc import Coroutine, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from types import TracebackType
from typing import Any, Self, TypeVar

from distjob.testing.sync_adapter import LoopThread

T = TypeVar("T")


class BackgroundLoop:
    """A context manager for a background event loop. Leaving the block stops the loop."""

    def __init__(self) -> None:
        self._thread = LoopThread()

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run ``coroutine`` on the loop, wait for it, and return its result."""
        return self._thread.run(coroutine)

    @contextmanager
    def enter(self, manager: AbstractAsyncContextManager[T]) -> Iterator[T]:
        """Use an async context manager from blocking code, by running it on the loop."""

        async def aenter() -> T:
            return await manager.__aenter__()

        async def aexit() -> None:
            await manager.__aexit__(None, None, None)

        value = self.run(aenter())
        try:
            yield value
        finally:
            self.run(aexit())

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._thread.close()
