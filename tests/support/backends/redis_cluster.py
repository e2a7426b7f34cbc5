"""What the tests of a Redis Cluster share: stores of one shard each, and where these are."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from distjob.store import Store
from distjob_redis import ClusterSettings, RedisSettings
from distjob_redis.client.cluster import ClusterRouter
from distjob_redis.settings import SHARDS
from support.backends.redis import TTL, Connect, opened_shard, source_of
from support.servers import RedisCluster, RedisServer

PATIENCE = 30.0
VMS = [f"vm-{number}" for number in range(40)]


@contextmanager
def connecting(cluster: RedisCluster, namespace: str, world: str) -> Iterator[Connect]:
    """Opens a store of one shard; all are closed in the end."""
    hosts = tuple(f"{host}:{port}" for host, port in cluster.startup)
    with ExitStack() as closing:

        def connect(
            shard: int = 0, ttl: float = TTL, timeout: float = 1.0, **cluster: Any
        ) -> Store:
            section = ClusterSettings(hosts=hosts, **cluster)
            settings = RedisSettings(cluster=section, timeout=timeout)
            store = opened_shard(world, settings, namespace, shard, ttl)
            closing.callback(store.close)
            return store

        yield connect


def slot_of(store: Store) -> int:
    place = source_of(store).router
    assert isinstance(place, ClusterRouter)
    return place.slot


def on_different_nodes(connect: Connect, cluster: RedisCluster, **more: Any) -> tuple[int, int]:
    """The numbers of two shards."""
    owners: dict[RedisServer, int] = {}
    for shard in range(SHARDS):
        store = connect(shard, **more)
        owners.setdefault(cluster.owner(slot_of(store)), shard)
        store.close()
    first, second, *_ = owners.values()
    return first, second
