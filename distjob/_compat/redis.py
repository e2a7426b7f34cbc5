"""``RedisStore`` and ``distjob_redis.aio.open_store`` of 0.1.0.

The store closes its connection pools. So it does not share the caller's: it creates pools with the
same addresses, credentials, TLS options and timeouts.
"""

from __future__ import annotations

from typing import Any

import redis
import redis.asyncio

from distjob._compat.handover import ConfiguredStore, ShardedStore, settings_for
from distjob.config import Settings, open_backend, open_backend_async, shards_of
from distjob.errors import ConfigError
from distjob_redis import ClusterSettings, RedisRecipe, SentinelSettings
from distjob_redis.settings import SHARDS

_POOL_OPTIONS = ("connection_pool", "connection_class", "max_connections", "response_callbacks")
_POOL_PREFIXES = ("orig_", "maint_", "oss_", "himport_")
"""With `_POOL_OPTIONS`: what redis-py adds to the connection options about the pool itself."""


class RedisStore(ConfiguredStore):
    """A store on the servers of ``client``: a `redis.Redis` or a `redis.RedisCluster`."""

    def __new__(cls, client: Any, namespace: str, ttl: float, *, shards: int = SHARDS) -> Any:
        if isinstance(client, redis.RedisCluster) and shards > 1:
            return ShardedStore(_settings(redis, client, namespace, ttl, shards), open_backend)
        return super().__new__(cls)

    def __init__(self, client: Any, namespace: str, ttl: float, *, shards: int = SHARDS) -> None:
        super().__init__(_settings(redis, client, namespace, ttl, shards))


async def open_store(client: Any, namespace: str, ttl: float, *, shards: int = SHARDS) -> Any:
    """Open an asyncio store on the servers of ``client``, a client of `redis.asyncio`."""
    settings = _settings(redis.asyncio, client, namespace, ttl, shards)
    if shards_of(settings) > 1:
        return ShardedStore(settings, open_backend_async)
    return await open_backend_async(settings)


def _settings(module: Any, client: Any, namespace: str, ttl: float, shards: int) -> Settings:
    """Translate ``client``, which must be a client of ``module``. Raises ConfigError."""
    if not isinstance(client, module.Redis | module.RedisCluster):
        actual = f"{type(client).__module__}.{type(client).__name__}"
        raise ConfigError(f"expected a {module.__name__}.Redis or RedisCluster, got a {actual}")
    if client.get_encoder().decode_responses:
        raise ConfigError("the Redis client decodes responses: set decode_responses=False")
    if isinstance(client, module.RedisCluster):
        section = _cluster_section(module, client, shards)
    elif hasattr(client.connection_pool, "sentinel_manager"):
        section = _sentinel_section(module, client.connection_pool)
    else:
        pool = client.connection_pool
        section = RedisRecipe(
            make=lambda _, options: _new_client(
                module, pool.connection_class, pool.connection_kwargs, options
            )
        )
    return settings_for("redis", section, namespace, ttl)


def _sentinel_section(module: Any, pool: Any) -> RedisRecipe:
    if not pool.is_master:
        raise ConfigError("the Redis client was made by slave_for: use master_for")
    sentinels = {
        _address(sentinel.connection_pool.connection_kwargs): sentinel.connection_pool
        for sentinel in pool.sentinel_manager.sentinels
    }

    def make(_: Any, options: dict[str, Any]) -> Any:
        model = sentinels.get(_address(options), pool)
        return _node_client(module, model.connection_class, model.connection_kwargs, options)

    sentinel = SentinelSettings(hosts=tuple(sentinels), name=pool.service_name)
    return RedisRecipe(sentinel=sentinel, make=make)


def _cluster_section(module: Any, client: Any, shards: int) -> RedisRecipe:
    nodes = (*client.get_nodes(), *client.nodes_manager.startup_nodes.values())
    hosts = dict.fromkeys(_address({"host": node.host, "port": node.port}) for node in nodes)
    if module is redis:
        pool = client.get_redis_connection(nodes[0]).connection_pool
        connection_class = pool.connection_class
        # The cluster client's own callback would install a parser that hides redirections.
        kwargs = pool.connection_kwargs | {"redis_connect_func": client.user_on_connect_func}
    else:
        kwargs = client.connection_kwargs
        connection_class = kwargs["connection_class"]
    return RedisRecipe(
        cluster=ClusterSettings(hosts=tuple(hosts), shards=shards),
        make=lambda _, options: _node_client(module, connection_class, kwargs, options),
    )


def _address(options: dict[str, Any]) -> str:
    host, port = options["host"], options["port"]
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _node_client(
    module: Any, model_class: type, kwargs: dict[str, Any], options: dict[str, Any]
) -> Any:
    """Return a client with the caller's connection ``kwargs``, for the address in ``options``."""
    tls = issubclass(model_class, module.SSLConnection)
    kwargs = kwargs | {"host": options["host"], "port": options["port"]}
    return _new_client(module, module.SSLConnection if tls else module.Connection, kwargs, options)


def _new_client(
    module: Any, connection_class: type, kwargs: dict[str, Any], options: dict[str, Any]
) -> Any:
    """Return a client with the caller's connection ``kwargs`` and a pool of its own.

    ``options`` are the backend's. Its retry policy is kept: no command may be sent twice.
    """
    copied = {
        name: value
        for name, value in kwargs.items()
        if name not in _POOL_OPTIONS and not name.startswith(_POOL_PREFIXES)
    }
    copied |= {"retry": options["retry"], "protocol": options["protocol"]}
    for name in ("socket_timeout", "socket_connect_timeout"):
        copied[name] = copied.get(name) or options[name]
    pool = module.ConnectionPool(connection_class=connection_class, **copied)
    return module.Redis.from_pool(pool)
