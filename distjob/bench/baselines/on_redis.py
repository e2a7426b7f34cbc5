"""The Redis baseline: a plain SET."""

from __future__ import annotations

from typing import Any

import redis
from redis.cluster import ClusterNode

from distjob.backend.threads import Threads
from distjob.bench.baselines import VALUE
from distjob.config import Settings
from distjob_redis import RedisSettings
from distjob_redis.client.factory import ServerFactory
from distjob_redis.settings import parse_address


class RedisBaseline:
    """The `distjob.bench.baselines.Baseline` for Redis."""

    library = "redis"

    def __init__(self, settings: Settings) -> None:
        self._namespace = settings.namespace
        self._client = create_client(settings.section)
        self._is_cluster = settings.section.cluster is not None
        self._key = f"{settings.namespace}-bare"

    @property
    def server(self) -> str:
        """The server's name and version, from INFO. In a cluster, any one node is used."""
        section = self._client.info("server")
        info = section if "redis_version" in section else next(iter(section.values()))
        if "valkey_version" in info:
            return f"Valkey {info['valkey_version']}"
        return f"Redis {info['redis_version']}"

    def write(self) -> object:
        """Run one SET."""
        return self._client.set(self._key, VALUE)

    def stored_bytes(self) -> float:
        """Return the memory in use. In a cluster, that of all primaries."""
        if self._is_cluster:
            nodes = self._client.get_primaries()
            infos = [self._client.get_redis_connection(node).info("memory") for node in nodes]
        else:
            infos = [self._client.info("memory")]
        return sum(float(info["used_memory"]) for info in infos)

    def clear_namespace(self) -> None:
        """Delete every key that contains the namespace, which includes other libraries' locks."""
        with self._client.pipeline(transaction=False) as pipeline:
            for key in self._client.scan_iter(f"*{self._namespace}*", count=1000):
                pipeline.delete(key)
                if len(pipeline) == 1000:
                    pipeline.execute()
            pipeline.execute()

    def close(self) -> None:
        """Close the connections."""
        self._client.close()


def create_client(section: RedisSettings) -> Any:
    """Return a redis-py client. For a single server, it is configured like distjob's own."""
    if section.cluster is not None:
        node: Any = ClusterNode
        nodes = [node(*parse_address(host, 6379)) for host in section.cluster.hosts]
        return redis.RedisCluster(startup_nodes=nodes, protocol=2, **_credentials(section))
    if section.sentinel is not None:
        hosts = [parse_address(host, 26379) for host in section.sentinel.hosts]
        sentinel: Any = redis.Sentinel
        login = {"password": section.sentinel.password or None}
        sentinels = sentinel(hosts, protocol=2, sentinel_kwargs=login)
        return sentinels.master_for(section.sentinel.name, protocol=2, **_credentials(section))
    return ServerFactory(section, Threads()).single().client


def _credentials(section: RedisSettings) -> dict[str, Any]:
    return {"username": section.user or None, "password": section.password or None}
