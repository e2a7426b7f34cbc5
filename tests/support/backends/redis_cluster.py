"""Helpers that open the shards of a Redis Cluster and find their nodes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from distjob.store import Store
from distjob_redis import ClusterSettings, RedisSettings
from distjob_redis.client.cluster import ClusterRouter
from distjob_redis.settings import SHARDS
from support.backends.redis import TTL, Connect, connection_of, open_shard
from support.closing import closing_all
from support.servers import RedisCluster, RedisServer

WAIT_TIMEOUT = 30.0
VMS = [f"vm-{number}" for number in range(40)]


@contextmanager
def shard_opener(cluster: RedisCluster, namespace: str, api: str) -> Iterator[Connect]:
    """Yield a function that opens one shard's store. All stores are closed on exit."""
    hosts = tuple(f"{host}:{port}" for host, port in cluster.startup)

    def connect(shard: int = 0, ttl: float = TTL, timeout: float = 1.0, **cluster: Any) -> Store:
        section = ClusterSettings(hosts=hosts, **cluster)
        settings = RedisSettings(cluster=section, timeout=timeout)
        return open_shard(api, settings, namespace, shard, ttl)

    yield from closing_all(connect)


def slot_of(store: Store) -> int:
    """Return the hash slot of a shard's store."""
    router = connection_of(store).router
    assert isinstance(router, ClusterRouter)
    return router.slot


def shards_on_different_nodes(
    connect: Connect, cluster: RedisCluster, **extra: Any
) -> tuple[int, int]:
    """Return the numbers of two shards that are on different nodes."""
    owners: dict[RedisServer, int] = {}
    for shard in range(SHARDS):
        store = connect(shard, **extra)
        owners.setdefault(cluster.owner(slot_of(store)), shard)
        store.close()
    first, second, *_ = owners.values()
    return first, second
