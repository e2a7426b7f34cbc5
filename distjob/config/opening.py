"""Connect to the store that the settings name."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

from distjob._util.exhaustion import naming_limits
from distjob._util.extras import missing_extra
from distjob.backend import Backend
from distjob.backend.identity import (
    DisposableIdentity,
    FirstIdentity,
    Identity,
    RequiredIdentity,
    Write,
)
from distjob.backend.runtime import run_sync
from distjob.backend.threads import Threads
from distjob.backend.wrappers import Blocking, opened, translate_errors
from distjob.config import backends
from distjob.config.loading import check_against_ttl, section_of
from distjob.config.settings import NO_IDENTITY, Settings
from distjob.errors import ConfigError
from distjob.store import AsyncStore, Store


def shards_of(settings: Settings) -> int:
    """Return the number of shards that the VMs are distributed over.

    Args:
        settings: The result of `load`.

    Returns:
        The number of shards; 1 for a store that is not sharded.

    Raises:
        ConfigError: The backend is not installed or cannot be imported.
    """
    return backends.shards(settings.backend, section_of(settings))


def identities_of(settings: Settings, write: Write = "never") -> list[Identity]:
    """Return the `Identity` of each shard, for one client."""
    if settings.store_id and not backends.find(settings.backend).identifies:
        raise ConfigError(f"store_id: {NO_IDENTITY.format(settings.backend)}")
    kind: type[Identity]
    if settings.disposable:
        kind = DisposableIdentity
    elif write == "never":  # any client but ``distjob init``
        kind = FirstIdentity if settings.backend == "sqlite" else RequiredIdentity
    else:
        kind = Identity
    first = kind(settings.namespace, settings.session.ttl, settings.store_id, write)
    return [first, *(first.sibling() for _ in range(shards_of(settings) - 1))]


def open_backend(settings: Settings, shard: int = 0, identity: Identity | None = None) -> Store:
    """Open a blocking connection to the configured store, or to one of its shards.

    Most programs call `distjob.connect` instead, which returns a client.

    Args:
        settings: The result of `load`.
        shard: The index of the shard, from 0 to ``shards_of(settings) - 1``.
        identity: The namespace identity to expect. A sharded client passes it so that all its
            shards expect the same one. By default only ``store_id`` is checked.

    Returns:
        The open store. The caller must close it.

    Raises:
        ConfigError: The backend is unknown, its client library is not installed, or the server
            cannot be used with these settings, for example before ``distjob init``.
        BackendUnavailable: The server cannot be reached.
    """
    section, ttl = section_of(settings), settings.session.ttl
    identity = identity or identities_of(settings)[0]
    return connect(settings.backend, section, settings.namespace, ttl, shard, identity=identity)


async def open_backend_async(
    settings: Settings, shard: int = 0, identity: Identity | None = None
) -> AsyncStore:
    """Open an asyncio connection to the configured store, or to one of its shards.

    Args:
        settings: The result of `load`.
        shard: The index of the shard, from 0 to ``shards_of(settings) - 1``.
        identity: The namespace identity to expect, as for `open_backend`.

    Returns:
        The open store, bound to the running event loop. The caller must close it.

    Raises:
        ConfigError: The backend is unknown, its client library is not installed, or the server
            cannot be used with these settings, for example before ``distjob init``.
        BackendUnavailable: The server cannot be reached.
    """
    section, ttl = section_of(settings), settings.session.ttl
    identity = identity or identities_of(settings)[0]
    return await connect_async(
        settings.backend, section, settings.namespace, ttl, shard, identity=identity
    )


def connect(
    name: str,
    section: Any,
    namespace: str,
    ttl: float,
    shard: int = 0,
    *,
    identity: Identity | None = None,
) -> Store:
    """Open a blocking connection to one shard of the backend ``name``.

    Raises:
        ConfigError: The settings are invalid, or the client library is not installed.
        BackendUnavailable: The store cannot be reached.
    """
    backend, identity = _find_and_check(name, section, ttl), identity or Identity(namespace, ttl)
    kwargs = {"identity": identity} if backend.identifies else {}
    with naming_limits(), _explain_missing_library(name, backend):
        runtime = Threads()
        connection = backend.source(section, namespace, ttl, runtime, shard, **kwargs)
        return Blocking(run_sync(opened(connection, runtime, ttl, identity)))


async def connect_async(
    name: str,
    section: Any,
    namespace: str,
    ttl: float,
    shard: int = 0,
    *,
    identity: Identity | None = None,
) -> AsyncStore:
    """Open a connection like `connect`, but for the running event loop."""
    backend, identity = _find_and_check(name, section, ttl), identity or Identity(namespace, ttl)
    kwargs = {"identity": identity} if backend.identifies else {}
    with naming_limits(), _explain_missing_library(name, backend):
        from distjob.backend.tasks import Tasks  # imported late: blocking programs skip asyncio

        runtime = Tasks()
        connection = backend.source(section, namespace, ttl, runtime, shard, **kwargs)
        return await opened(connection, runtime, ttl, identity)


def records_to_migrate(name: str, section: Any, namespace: str) -> int | None:
    """Return the number of records that connecting would migrate; None if it would not migrate.

    Raises:
        BackendUnavailable: The store is down.
        ConfigError: The settings are wrong.
    """
    backend = backends.find(name)
    if not (count := backend.pending_migration):
        return None
    with _explain_missing_library(name, backend), closing(Threads()) as runtime:
        return run_sync(translate_errors(count(section, namespace, runtime), connecting=True))


def check_persistence(name: str, section: Any, namespace: str) -> None:
    """Refuse a server that forgets writes at a crash, if the backend ``name`` can tell.

    Raises:
        BackendUnavailable: The store is down.
        ConfigError: The server is refused, or the settings are wrong.
    """
    backend = backends.find(name)
    if check := backend._check_persistence:  # noqa: SLF001
        with _explain_missing_library(name, backend), closing(Threads()) as runtime:
            run_sync(translate_errors(check(section, namespace, runtime), connecting=True))


def _find_and_check(name: str, section: Any, ttl: float) -> Backend:
    """Return the backend ``name``. Raise `ConfigError` unless ``section`` is valid for it."""
    backend = backends.find(name)
    if not isinstance(section, backend.settings):
        raise ConfigError(
            f"{name}: must be {backend.settings.__name__}, got {type(section).__name__};"
            " use distjob.config.load"
        )
    if problem := check_against_ttl(name, section, ttl):
        raise ConfigError(": ".join(problem))
    return backend


@contextmanager
def _explain_missing_library(name: str, backend: Backend) -> Iterator[None]:
    """Turn a missing client library into a `ConfigError` that says what to install."""
    try:
        yield
    except ModuleNotFoundError as error:
        backend_package = backends.installed()[name].module.partition(".")[0]
        missing = (error.name or "").partition(".")[0]
        if not backend.extra or missing in ("", backend_package, "distjob"):
            raise
        raise ConfigError(_missing_library_message(name, backend.extra, missing)) from error


def _missing_library_message(name: str, extra: str, module: str) -> str:
    """Name the ``extra`` of the distribution that has the backend, or else the missing module."""
    dists = (
        getattr(point, "dist", None) for point in backends.entry_points() if point.name == name
    )
    if (dist := next(dists, None)) is None:
        return f"backend {name!r} needs the module {module!r}: install its extra {extra!r}"
    if dist.name == "distjob-vm":
        return missing_extra(f"backend {name!r}", extra)
    return f'backend {name!r} needs the module {module!r}: pip install "{dist.name}[{extra}]"'
