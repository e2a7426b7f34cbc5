"""The context that all measures of a benchmark run share: settings, baseline and open clients."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Collection, Coroutine, Iterator, Mapping, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    ExitStack,
    contextmanager,
)
from typing import Any, Self, TypeVar

import msgspec

from distjob.bench.baselines import Baseline
from distjob.bench.locks.lock import AsyncLock, Lock
from distjob.bench.locks.registry import DISTJOB_LOCKS, PEERS, LockSpec, find_lock
from distjob.config import SessionSettings, Settings
from distjob.testing.sync_adapter import LoopThread

T = TypeVar("T")


class BackgroundLoop:
    """An event loop that keeps asyncio clients alive while the main thread measures other locks."""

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

    def __exit__(self, *raised: object) -> None:
        self._thread.close()


class BenchContext:
    """The shared settings and resources of one benchmark run.

    Args:
        settings: The store's settings, with a namespace that only this run uses.
        baseline: A plain client of the same store.
        quick: Whether to use tiny sizes, only to check that the benchmark works.
        peers: Whether to measure the locks of other libraries too.
        sizes: The sizes that the user has selected, if any.
    """

    def __init__(
        self,
        settings: Settings,
        baseline: Baseline,
        *,
        quick: bool,
        peers: bool,
        sizes: Collection[int] = (),
    ) -> None:
        self.settings = settings
        self.baseline = baseline
        self.sizes = sizes
        self.more_namespaces: list[str] = []
        self._quick = quick
        self._peers = peers
        self._vm_numbers = itertools.count(1)
        self._stack = ExitStack()
        self.loop = self.lazy(BackgroundLoop)
        """Returns the event loop for asyncio clients, and starts it on first use."""

    def full_or_quick(self, full: T, quick: T) -> T:
        """Return ``quick`` in a ``--quick`` run, and ``full`` otherwise."""
        return quick if self._quick else full

    def new_vm_names(self, count: int) -> list[str]:
        """Return ``count`` unused VM names. They also serve as names for other libraries' locks."""
        return [f"{self.settings.namespace}-{next(self._vm_numbers)}" for _ in range(count)]

    def new_namespace(self, name: str) -> str:
        """Return the name of a further namespace, which is removed at the end of the run."""
        self.more_namespaces.append(f"{self.settings.namespace}-{name}")
        return self.more_namespaces[-1]

    @property
    def locks(self) -> Mapping[str, LockSpec]:
        """The locks to measure, by name, with distjob's first."""
        return {**DISTJOB_LOCKS, **(PEERS[self.settings.backend] if self._peers else {})}

    @property
    def relaxed_settings(self) -> Settings:
        """Settings with a request timeout and a session TTL of 30 s.

        They are for many clients that share a process, where normally each would have its own host.
        """
        section = self.settings.section
        if hasattr(section, "timeout"):
            section = msgspec.structs.replace(section, timeout=30.0)
        return with_ttl(msgspec.structs.replace(self.settings, section=section), 30.0)

    def lazy(self, factory: Callable[[], AbstractContextManager[T]]) -> Callable[[], T]:
        """Return a getter that enters ``factory()`` on first use. `close` exits it."""
        cache: list[T] = []

        def get() -> T:
            if not cache:
                cache.append(self._stack.enter_context(factory()))
                self._stack.callback(cache.clear)
            return cache[0]

        return get

    def lazy_locks(self, subject: str, names: Sequence[str]) -> Callable[[], Sequence[Lock]]:
        """Return a getter for locks of type ``subject`` that connects one client on first use."""

        def connect() -> AbstractContextManager[Sequence[Lock]]:
            factory = find_lock(subject, self.settings).factory
            assert factory is not None
            return factory(self.settings, names)

        return self.lazy(connect)

    def lazy_async_locks(
        self, subject: str, names: Sequence[str]
    ) -> Callable[[], Sequence[AsyncLock]]:
        """Return a getter like `lazy_locks`, for asyncio locks that run on `loop`."""

        def connect() -> AbstractContextManager[Sequence[AsyncLock]]:
            factory = find_lock(subject, self.settings).async_factory
            assert factory is not None
            return self.loop().enter(factory(self.settings, names))

        return self.lazy(connect)

    def close(self) -> None:
        """Close all resources opened through `lazy`. Their getters open them again if called."""
        self._stack.close()


def with_ttl(settings: Settings, ttl: float) -> Settings:
    """Return ``settings`` with a session TTL of ``ttl`` seconds and a timeout of at most that."""
    section = settings.section
    if hasattr(section, "timeout"):
        section = msgspec.structs.replace(section, timeout=min(section.timeout, ttl))
    session = SessionSettings(ttl=ttl)
    return msgspec.structs.replace(settings, section=section, session=session)
