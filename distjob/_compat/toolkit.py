"""The modules that the toolkit for backends had up to 0.3.0.

Most of their names are plain aliases; see names.py. A class or function whose parameters were
renamed has a wrapper here, which also accepts a runtime that has only the old members.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Coroutine
from typing import Any, Protocol, TypeVar

from distjob.backend import lifecycle, runtime, subscriptions, wrappers
from distjob.backend._renamed import old_names

T = TypeVar("T")


def old_module(module: str) -> Callable[[str], Any]:
    """Return the ``__getattr__`` of the former ``module``, which prefers the wrappers."""
    get_alias = old_names(module)
    return lambda name: _WRAPPERS.get(name, get_alias(name))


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
