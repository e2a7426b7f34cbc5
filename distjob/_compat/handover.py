"""Shared code for the store classes and ``open_store`` functions of 0.1.0.

They took a client of the store's library. Now a store is opened from `Settings`, so each of them
translates its arguments into a settings section.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from distjob.backend.wrappers import Blocking
from distjob.config import SessionSettings, Settings, backends, identities_of, open_backend


def settings_for(backend: str, section: Any, namespace: str, ttl: float) -> Settings:
    """Return settings that pass today's checks of the TTL, which 0.1.0 did not make."""
    ttl = max(ttl, backends.shortest_ttl(backend))
    section = backends.limit_default_timeout(backend, section, ttl)
    return Settings(
        backend=backend, section=section, namespace=namespace, session=SessionSettings(ttl=ttl)
    )


class ConfiguredStore(Blocking):
    """A blocking store that connects in its constructor."""

    def __init__(self, settings: Settings) -> None:
        store: Any = open_backend(settings)
        # ``operations`` is the asyncio-style store that the blocking store wraps.
        super().__init__(store.operations)


class ShardedStore:
    """Stands for all shards of a Redis Cluster, which were one store in 0.1.0.

    It is only good for creating a client, which opens a store for each shard with `shard_openers`.
    """

    def __init__(self, settings: Settings, open_shard: Callable[..., Any]) -> None:
        self.shard_openers = [
            partial(open_shard, settings, shard, identity)
            for shard, identity in enumerate(identities_of(settings))
        ]


class SqliteStore(ConfiguredStore):
    """A store on the SQLite file that ``settings``, a ``SqliteSettings``, names."""

    def __init__(self, settings: Any, namespace: str, ttl: float) -> None:
        super().__init__(settings_for("sqlite", settings, namespace, ttl))
