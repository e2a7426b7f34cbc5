"""On Redis: SET."""

from __future__ import annotations

from typing import Any

import redis
from redis.cluster import ClusterNode

from distjob.backend.threads import Threads
from distjob.bench.baselines import VALUE
from distjob.config import Settings
from distjob_redis import RedisSettings
from distjob_redis.client.factory import Maker
from distjob_redis.settings import address


class RedisYardstick:
    """See `distjob.bench.baselines.Yardstick`."""

    library = "redis"

    def __init__(self, settings: Settings) -> None:
        self._namespace = settings.namespace
        self._client = client_of(settings.section)
        self._key = f"{settings.namespace}-bare"

    @property
    def server(self) -> str:
        """By INFO, of any one server."""
        section = self._client.info("server")
        found = section if "redis_version" in section else next(iter(section.values()))
        if "valkey_version" in found:
            return f"Valkey {found['valkey_version']}"
        return f"Redis {found['redis_version']}"

    def write(self) -> object:
        """One SET."""
        return self._client.set(self._key, VALUE)

    def empty(self) -> None:
        """What others' locks leave has the namespace somewhere in its name."""
        with self._client.pipeline(transaction=False) as pipeline:
            for key in self._client.scan_iter(f"*{self._namespace}*", count=1000):
                pipeline.delete(key)
                if len(pipeline) == 1000:
                    pipeline.execute()
            pipeline.execute()

    def close(self) -> None:
        """Let go of the connections."""
        self._client.close()


def client_of(section: RedisSettings) -> Any:
    """A client of redis-py, made as distjob makes its own where that is one server."""
    if section.cluster is not None:
        node: Any = ClusterNode
        nodes = [node(*address(host, 6379)) for host in section.cluster.hosts]
        return redis.RedisCluster(startup_nodes=nodes, protocol=2, **_login(section))
    if section.sentinel is not None:
        hosts = [address(host, 26379) for host in section.sentinel.hosts]
        sentinel: Any = redis.Sentinel
        login = {"password": section.sentinel.password or None}
        watchers = sentinel(hosts, protocol=2, sentinel_kwargs=login)
        return watchers.master_for(section.sentinel.name, protocol=2, **_login(section))
    return Maker(section, Threads()).single().client


def _login(section: RedisSettings) -> dict[str, Any]:
    return {"username": section.user or None, "password": section.password or None}
