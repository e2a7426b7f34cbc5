"""Which backends are installed, and how one is opened.

Knows no backend by name: NAME is the package ``distjob_NAME``, or an entry point of
``distjob.backends``. A backend is imported only when its section or its store is needed.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from typing import Any, Protocol

from msgspec.structs import replace

from distjob.backend.identity import Identity
from distjob.backend.opened import Blocking, opened, told
from distjob.backend.sections import Mistake, check_timeout
from distjob.backend.threads import Threads
from distjob.backend.world import now
from distjob.errors import ConfigError
from distjob.store import AsyncStore, Backend, Store
from distjob.validation import suggestion

GROUP = "distjob.backends"


class Point(Protocol):
    """Where a backend is: an `importlib.metadata.EntryPoint`, or as good as one."""

    @property
    def name(self) -> str: ...
    @property
    def value(self) -> str: ...
    @property
    def module(self) -> str: ...
    def load(self) -> Any: ...


@cache
def entry_points() -> Iterable[Point]:
    """The backends that are installed. Kept, as each look reads a file of every package."""
    from importlib import metadata  # with email and zipfile

    return metadata.entry_points(group=GROUP)


class _Package:
    """The backend ``name``, if it is a package of its own."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.module = f"distjob_{name}"
        self.value = f"{self.module}:backend"

    def load(self) -> Any:
        return import_module(self.module).backend


class _Installed(Mapping[str, Point]):
    """One that is looked up is found without the entry points, if it can be.

    To read these takes a quarter of all the time that a command needs.
    """

    def __getitem__(self, name: str) -> Point:
        if name.isidentifier() and find_spec(f"distjob_{name}") is not None:
            return _Package(name)
        return self._named()[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._named())

    def __len__(self) -> int:
        return len(self._named())

    def _named(self) -> Mapping[str, Point]:
        found: dict[str, Point] = {}
        for point in entry_points():
            other = found.setdefault(point.name, point)
            if other.value != point.value:
                raise ConfigError(
                    f"two backends are named {point.name!r}: {other.value} and {point.value};"
                    " uninstall one of them"
                )
        return found


def installed() -> Mapping[str, Point]:
    """The installed backends by name. Raises ConfigError if two packages claim one name."""
    return _Installed()


def find(name: str) -> Backend:
    """The backend called ``name``, imported. Raises ConfigError if there is none that works."""
    known = installed()
    if name not in known:
        raise ConfigError(f"backend: {unknown(name, known)}")
    point = known[name]
    try:
        backend = point.load()
    except (ImportError, AttributeError) as error:
        raise ConfigError(f"backend {name!r} ({point.value}) can't be loaded: {error}") from error
    if not isinstance(backend, Backend):
        raise ConfigError(
            f"backend {name!r} ({point.value}) is a {type(backend).__name__},"
            " not a distjob.store.Backend"
        )
    return backend


def of_url(url: str) -> Mapping[str, Any]:
    """The settings that a URL stands for. Raises ConfigError, which does not show the URL."""
    scheme = url.partition(":")[0]
    schemes: list[str] = []
    for name in _likely(scheme):
        try:
            made = find(name).urls
        except ConfigError:
            if name == scheme:
                raise
            continue  # it can't be loaded: `load` says so to who uses it
        schemes += made
        if scheme in made:
            try:
                return {"backend": name, name: made[scheme](url)}
            except Mistake as error:
                raise ConfigError(f"the URL of the store {error.right}") from None
    listed = ", ".join(f"{one}://" for one in sorted(schemes))
    raise ConfigError(
        f"no store has URLs that begin with {scheme}://{suggestion(scheme, schemes)}"
        f" (known: {listed})"
    )


def _likely(scheme: str) -> Iterator[str]:
    """All backends; the one of that name is the first, and mostly the last that is needed."""
    known = installed()
    if scheme in known:
        yield scheme
    yield from (name for name in sorted(known) if name != scheme)


def shortest_ttl(name: str) -> float:
    """Return the shortest session TTL, in seconds, that the backend ``name`` supports."""
    return min((promise.shortest_ttl for promise in find(name).promises.values()), default=0.0)


def limit_default_timeout(name: str, section: Any, ttl: float) -> Any:
    """Return ``section`` with its default ``timeout`` lowered to ``ttl``, if that is required."""
    if find(name).check is check_timeout and section.timeout > ttl:
        return replace(section, timeout=ttl)
    return section


def mistake(name: str, section: Any, ttl: float) -> tuple[str, str] | None:
    """The key path of what does not go with that ``ttl``, and what would be right."""
    backend = find(name)
    shortest = shortest_ttl(name)
    if ttl < shortest:
        right = f"must be at least {shortest:g}: {name} has no shorter sessions"
        return "session.ttl", right
    try:
        if backend.check is not None:
            backend.check(section, ttl)
    except Mistake as found:
        return f"{name}.{found.key}", found.right
    return None


def shards(name: str, section: Any) -> int:
    """How many stores the VMs are spread over, by these settings."""
    return find(name).shards(section)


def connect(
    name: str,
    section: Any,
    namespace: str,
    ttl: float,
    shard: int = 0,
    *,
    identity: Identity | None = None,
) -> Store:
    """Open the store of the backend called ``name``. Raises ConfigError, BackendUnavailable."""
    backend, identity = _checked(name, section, ttl), identity or Identity(namespace, ttl)
    more = {"identity": identity} if backend.identifies else {}
    with _extra(name, backend):
        if backend.connect is not None:
            from distjob._compat.backend import complete_store

            return complete_store(backend.connect(section, namespace, ttl))
        world = Threads()
        source = backend.source(section, namespace, ttl, world, shard, **more)
        return Blocking(now(opened(source, world, ttl, identity)))


async def connect_async(
    name: str,
    section: Any,
    namespace: str,
    ttl: float,
    shard: int = 0,
    *,
    identity: Identity | None = None,
) -> AsyncStore:
    """As `connect`, for the event loop that runs."""
    backend, identity = _checked(name, section, ttl), identity or Identity(namespace, ttl)
    more = {"identity": identity} if backend.identifies else {}
    with _extra(name, backend):
        if backend.connect is not None:
            from distjob._compat import backend as deprecated

            return await deprecated.connect_async(name, backend, section, namespace, ttl)
        from distjob.backend.tasks import Tasks  # a blocking program needs no asyncio

        world = Tasks()
        source = backend.source(section, namespace, ttl, world, shard, **more)
        return await opened(source, world, ttl, identity)


def records_to_migrate(name: str, section: Any, namespace: str) -> int | None:
    """Return the number of records that connecting would migrate; None if it would not migrate.

    Raises:
        BackendUnavailable: A controller of 0.1.0 has a session, or the store cannot be reached.
        ConfigError: The settings are wrong.
    """
    backend, world = find(name), Threads()

    async def count() -> int | None:
        find_pending = backend.pending_migration
        pending = await find_pending(section, namespace, world) if find_pending else None
        if pending is None:
            return None
        pending.check()
        return pending.records

    try:
        with _extra(name, backend):
            return now(told(count(), connecting=True))
    finally:
        world.close()


def _checked(name: str, section: Any, ttl: float) -> Backend:
    backend = find(name)
    if not isinstance(section, backend.settings):
        raise ConfigError(
            f"{name}: must be {backend.settings.__name__}, is {type(section).__name__};"
            " use distjob.config.load"
        )
    if found := mistake(name, section, ttl):
        raise ConfigError(": ".join(found))
    return backend


@contextmanager
def _extra(name: str, backend: Backend) -> Iterator[None]:
    """Say what to install if the client library is not there."""
    try:
        yield
    except ModuleNotFoundError as error:
        own = installed()[name].module.partition(".")[0]
        missing = (error.name or "").partition(".")[0]
        if not backend.extra or missing in ("", own, "distjob"):
            raise
        raise ConfigError(
            f"backend {name!r} needs the package {missing!r}, which is not installed:"
            f' pip install "distjob-vm[{backend.extra}]"'
        ) from error


def unknown(name: str, known: Collection[str]) -> str:
    """What to say about a backend that is not there; ``name`` only serves to find its like."""
    listed = ", ".join(sorted(known)) or "none"
    return f"no backend of this name is installed{suggestion(name, known)} (known: {listed})"
