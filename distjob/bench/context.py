"""What all measures of one run share: the store, how much of everything, and who takes part."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from typing import TypeVar

import msgspec

from distjob.bench.baselines import Yardstick
from distjob.bench.locks.lock import AsyncLock, Lock
from distjob.bench.locks.registry import JOBS, PEERS, Known, find
from distjob.bench.loops import Loop
from distjob.config import SessionSettings, Settings

T = TypeVar("T")


class Bench:
    """One run."""

    def __init__(self, settings: Settings, yard: Yardstick, *, quick: bool, peers: bool) -> None:
        self.settings = settings
        """Of the store, with a namespace that is the bench's own."""
        self.yard = yard
        self._quick = quick
        self._peers = peers
        self._names = itertools.count(1)
        self._stack = ExitStack()
        self.loop = self.once(Loop)
        """Where asyncio clients live."""

    def less(self, full: T, quick: T) -> T:
        """How much of something: ``quick`` for a run whose figures are worth nothing."""
        return quick if self._quick else full

    def names(self, count: int) -> list[str]:
        """Of VMs that nobody else uses; others' locks may have them, too."""
        return [f"{self.settings.namespace}-{next(self._names)}" for _ in range(count)]

    @property
    def locks(self) -> Mapping[str, Known]:
        """All that are to be measured, by name; distjob's own come first."""
        return {**JOBS, **(PEERS[self.settings.backend] if self._peers else {})}

    @property
    def patient(self) -> Settings:
        """Settings for clients that share a process where each would have a host of its own.

        Half a minute passes before an answer is late, or a session over.
        """
        section = self.settings.section
        if hasattr(section, "timeout"):
            section = msgspec.structs.replace(section, timeout=30.0)
        return with_ttl(msgspec.structs.replace(self.settings, section=section), 30.0)

    def once(self, make: Callable[[], AbstractContextManager[T]]) -> Callable[[], T]:
        """What ``make`` makes, entered when it is first asked for, left by `close`."""
        made: list[T] = []

        def get() -> T:
            if not made:
                made.append(self._stack.enter_context(make()))
                self._stack.callback(made.clear)
            return made[0]

        return get

    def opened(self, who: str, names: Sequence[str]) -> Callable[[], Sequence[Lock]]:
        """The locks of that kind with these names, of one client, connected when first needed."""

        def opened() -> AbstractContextManager[Sequence[Lock]]:
            opens = find(who, self.settings).opens
            assert opens is not None
            return opens(self.settings, names)

        return self.once(opened)

    def opened_async(self, who: str, names: Sequence[str]) -> Callable[[], Sequence[AsyncLock]]:
        """The same in the `loop`."""

        def opened() -> AbstractContextManager[Sequence[AsyncLock]]:
            opens = find(who, self.settings).opens_async
            assert opens is not None
            return self.loop().opened(opens(self.settings, names))

        return self.once(opened)

    def close(self) -> None:
        """Let go of all that was asked for `once`, which may be asked for anew."""
        self._stack.close()


def with_ttl(settings: Settings, ttl: float) -> Settings:
    """The same for sessions of another TTL, in seconds."""
    section = settings.section
    if hasattr(section, "timeout"):
        section = msgspec.structs.replace(section, timeout=min(section.timeout, ttl))
    session = SessionSettings(ttl=ttl)
    return msgspec.structs.replace(settings, section=section, session=session)
