"""A recipe whose factory returns the application's own client never closes that client."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import redis
import redis.asyncio
from kazoo.client import KazooClient

import distjob
import distjob.aio
import distjob_redis
import distjob_zookeeper
from distjob import Job
from distjob.config import Settings
from distjob.errors import ConfigError
from support.backends.redis import StreamingProvider
from support.servers import RedisServer, ZookeeperNode

Use = Callable[[Any], None]


def use_blocking(source: Any) -> None:
    with distjob.connect(source) as jobs, jobs.begin("vm", Job.MODIFY) as lease:
        lease.check()


async def use_async(source: Any) -> None:
    async with await distjob.aio.connect(source) as jobs, jobs.begin("vm", Job.MODIFY) as lease:
        lease.check()


@pytest.fixture(params=["threads", "asyncio"])
def use(request: pytest.FixtureRequest) -> Use:
    """Return a function that connects, holds a job, and closes distjob."""
    if request.param == "threads":
        return use_blocking
    return lambda source: asyncio.run(use_async(source))


@pytest.fixture
def kazoo(zookeeper_server: ZookeeperNode) -> Iterator[KazooClient]:
    client = KazooClient(zookeeper_server.address, timeout=30.0)
    client.start(60.0)
    yield client
    client.stop()
    client.close()


def test_factory_that_returns_a_running_kazoo_client_is_refused_and_keeps_its_session(
    use: Use, kazoo: KazooClient, zookeeper_server: ZookeeperNode, fresh_namespace: str
) -> None:
    node = kazoo.create(f"/own-{fresh_namespace}", ephemeral=True)
    section = distjob_zookeeper.ZookeeperRecipe(
        hosts=zookeeper_server.address, make=lambda **_: kazoo
    )
    with pytest.raises(ConfigError, match=r"ZookeeperRecipe\.make"):
        use(Settings(backend="zookeeper", section=section))
    assert kazoo.exists(node)


def sharing(client: Any, server: RedisServer, namespace: str) -> Settings:
    """Return settings whose factory returns the application's own Redis client."""
    section = distjob_redis.RedisRecipe(url=server.url, make=lambda _module, _options: client)
    return Settings(backend="redis", namespace=namespace, section=section)


@pytest.fixture(params=["plain", "streaming"])
def options(request: pytest.FixtureRequest, redis_server: RedisServer) -> dict[str, Any]:
    """Return the arguments of a Redis client, without and with a provider of rotating tokens."""
    provider = StreamingProvider() if request.param == "streaming" else None
    address = {"host": redis_server.host, "port": redis_server.port}
    return {**address, "protocol": 2, "max_connections": 5, "credential_provider": provider}


def test_factory_that_returns_the_applications_redis_client_keeps_its_connection(
    redis_server: RedisServer, fresh_namespace: str, options: dict[str, Any]
) -> None:
    with redis.Redis(**options) as client:
        connection_id = client.client_id()
        use_blocking(sharing(client, redis_server, fresh_namespace))
        assert client.client_id() == connection_id
        assert client.connection_pool.max_connections == 5


def test_factory_that_returns_the_applications_asyncio_redis_client_keeps_its_connection(
    redis_server: RedisServer, fresh_namespace: str, options: dict[str, Any]
) -> None:
    async def steps() -> None:
        async with redis.asyncio.Redis(**options) as client:
            connection_id = await client.client_id()
            with pytest.raises(ConfigError, match="client=client"):
                await use_async(client)
            await use_async(sharing(client, redis_server, fresh_namespace))
            assert await client.client_id() == connection_id

    asyncio.run(steps())
