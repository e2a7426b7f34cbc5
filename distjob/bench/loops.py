"""An event loop in a thread: sessions of asyncio clients live on while others have their turn."""

from __future__ import annotations

from collections.abc import Coroutine, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from types import TracebackType
from typing import Any, Self, TypeVar

from distjob.testing.sync_adapter import LoopThread

T = TypeVar("T")


class Loop:
    """Leaving its block stops it."""

    def __init__(self) -> None:
        self._thread = LoopThread()

    def run(self, steps: Coroutine[Any, Any, T]) -> T:
        """Run ``steps`` there, and wait for them."""
        return self._thread.run(steps)

    @contextmanager
    def opened(self, manager: AbstractAsyncContextManager[T]) -> Iterator[T]:
        """Enter ``manager`` there, and leave it there in the end."""

        async def enter() -> T:
            return await manager.__aenter__()

        async def leave() -> None:
            await manager.__aexit__(None, None, None)

        value = self.run(enter())
        try:
            yield value
        finally:
            self.run(leave())

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._thread.close()
