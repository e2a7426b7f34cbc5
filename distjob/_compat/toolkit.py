"""The names that the toolkit for backends had up to 0.3.0.

Most are plain aliases. A class or function whose parameters were renamed has a wrapper here, which
also accepts a runtime that has only the old members.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Coroutine
from importlib import import_module
from typing import Any, Protocol, TypeVar

from distjob._compat import warn_deprecated
from distjob.backend import lifecycle, runtime, subscriptions, wrappers

T = TypeVar("T")

_MOVED = {
    "distjob.backend.life": "distjob.backend.lifecycle",
    "distjob.backend.listening": "distjob.backend.subscriptions",
    "distjob.backend.opened": "distjob.backend.wrappers",
    "distjob.backend.source": "distjob.backend.connection",
    "distjob.backend.world": "distjob.backend.runtime",
}
_RENAMED = {
    "distjob.backend.life": {"Life": "Lifecycle"},
    "distjob.backend.opened": {"told": "translate_errors"},
    "distjob.backend.sections": {"Mistake": "InvalidSetting", "later": "lazy_import"},
    "distjob.backend.source": {
        "Fault": "StoreError",
        "Feed": "Subscription",
        "Source": "StoreConnection",
    },
    "distjob.backend.tasks": {"TaskBell": "TaskWakeupEvent"},
    "distjob.backend.threads": {"ThreadBell": "ThreadWakeupEvent"},
    "distjob.backend.world": {"Bell": "WakeupEvent", "World": "Runtime", "now": "run_sync"},
    "distjob.store": {
        "Backend": "distjob.backend.Backend",
        "Finding": "distjob.backend.findings.Finding",
        "Verbs": "Operations",
    },
    "distjob.testing.memory": {
        "MemoryFeed": "MemorySubscription",
        "MemorySource": "MemoryStoreConnection",
    },
    "distjob.testing.sync_adapter": {"Proxy": "BlockingWrapper"},
}


def renamed(module: str, name: str) -> Any:
    """Warn, and return what the attribute ``name`` of ``module`` was in 0.3.0."""
    if name == "__all__":  # "import *" gets the current and the old names
        names = [*vars(import_module(_MOVED.get(module, module))), *_RENAMED.get(module, ())]
        return [public for public in names if not public.startswith("_")]
    new = _RENAMED.get(module, {}).get(name, name if module in _MOVED else None)
    if new is None:
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    path = new if "." in new else f"{_MOVED.get(module, module)}.{new}"
    target, _, new = path.rpartition(".")
    value = getattr(import_module(target), new)
    warn_deprecated(f"{module}.{name}", f"use {path}")
    if module == "distjob.testing.memory":
        return getattr(import_module("distjob._compat.memory"), name)
    return _WRAPPERS.get(name, value)


class Bell(Protocol):
    """The old form of `WakeupEvent`."""

    def ring(self) -> None: ...

    async def wait(self, seconds: float, files: Collection[int] = ()) -> None: ...

    def close(self) -> None: ...


class World(Protocol):
    """The old form of `Runtime`."""

    bell: Bell

    @property
    def kind(self) -> str: ...

    def check(self) -> None: ...

    def monotonic(self) -> float: ...

    def lock(self) -> runtime.Lock: ...

    async def aside(self, call: Callable[[], T], lane: str = "") -> T: ...

    async def answered(
        self, start: Callable[[Callable[[], None]], object], seconds: float
    ) -> bool: ...

    def close(self) -> None: ...


class _Adapter:
    """Gives the current member names to a runtime or a wake-up event with the old ones."""

    def __init__(self, wrapped: Any) -> None:
        self._wrapped = wrapped

    def __getattr__(self, name: str) -> Any:
        old = {"run_blocking": "aside", "set": "ring"}.get(name, name)
        return getattr(self._wrapped, old)


def as_runtime(world: Any) -> Any:
    """Return ``world`` as a `Runtime`. A subclass of a bundled one may override an old method."""
    if type(world).__module__.startswith("distjob."):
        return world
    adapter: Any = _Adapter(world)
    adapter.wakeup = _Adapter(world.bell)
    return adapter


class Alias(type(Protocol)):  # type: ignore[misc]
    """Makes each instance of the current class an instance of its deprecated subclass."""

    def __instancecheck__(cls, instance: object) -> bool:
        is_wrapper = cls.__module__.startswith("distjob._compat.")
        return (cls.__base__ if is_wrapper else cls) in type(instance).__mro__


class Life(lifecycle.Lifecycle, metaclass=Alias):
    def __init__(self, world: Any) -> None:
        super().__init__(world)


class Listening(subscriptions.Listening, metaclass=Alias):
    def __init__(self, source: Any, world: Any, inbox: Any, life: Any, quiet: float) -> None:
        super().__init__(source, as_runtime(world), inbox, life, quiet)


class OpenStore(wrappers.OpenStore, metaclass=Alias):
    def __init__(self, source: Any, world: Any, ttl: float, identity: Any = None) -> None:
        super().__init__(source, as_runtime(world), ttl, identity)


class Blocking(wrappers.Blocking, metaclass=Alias):
    def __init__(self, verbs: Any) -> None:
        super().__init__(verbs)


async def opened(
    connecting: Coroutine[Any, Any, Any], world: Any, ttl: float, identity: Any = None
) -> wrappers.OpenStore:
    return await wrappers.opened(connecting, as_runtime(world), ttl, identity)


_WRAPPERS = {
    wrapper.__name__: wrapper
    for wrapper in (
        Bell,
        World,
        Life,
        Listening,
        OpenStore,
        Blocking,
        opened,
    )
}
