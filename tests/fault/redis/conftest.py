"""Fixtures for the Redis fault tests: a fault proxy, stores, server settings and an ACL user.

A test that uses `connect` runs twice: with a blocking store, and with an asyncio store on which
each call is a task.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import redis

from distjob.store import Store
from distjob.testing.tcp_proxy import Proxy
from distjob_redis import RedisSettings
from support.backends.redis import APIS, SECRET, TTL, URL_SECRET, Connect, open_store, shipped_rules
from support.backends.redis_tls import OwnServer
from support.closing import closing_all
from support.servers import RedisServer


@pytest.fixture(params=APIS)
def api(request: pytest.FixtureRequest) -> str:
    """The API under test: the test runs once with each of `APIS`."""
    name: str = request.param
    return name


@pytest.fixture
def admin(redis_server: RedisServer) -> Iterator[redis.Redis]:
    """A plain redis-py client, for inspecting and changing the server directly."""
    with redis.Redis.from_url(redis_server.url, protocol=2) as client:
        yield client


@pytest.fixture
def proxy(redis_server: RedisServer) -> Iterator[Proxy]:
    """A fault proxy in front of the test server."""
    with Proxy((redis_server.host, redis_server.port)) as proxy:
        yield proxy


@pytest.fixture
def connect(redis_server: RedisServer, fresh_namespace: str, api: str) -> Iterator[Connect]:
    """A function that opens a store, by default on the test server."""

    def connect(
        url: str = redis_server.url,
        ttl: float = TTL,
        timeout: float = 5.0,
        kind: Callable[..., RedisSettings] = RedisSettings,
        **extra: Any,
    ) -> Store:
        section = kind(url=url, timeout=timeout, **extra)
        return open_store(api, section, fresh_namespace, ttl)

    yield from closing_all(connect)


@pytest.fixture
def proxied_store(proxy: Proxy, connect: Connect) -> Store:
    """A store that connects through the proxy."""
    return connect(f"redis://{proxy.address}/0")


@pytest.fixture
def configure_server(admin: redis.Redis) -> Iterator[Callable[..., None]]:
    """A function that changes the server's configuration until the end of the test."""
    before: dict[str, str] = {}

    def configure_server(**settings: str | int) -> None:
        for name, value in settings.items():
            key = name.replace("_", "-")
            before.setdefault(key, str(admin.config_get(key)[key]))
            admin.config_set(key, value)

    yield configure_server
    for key, value in reversed(before.items()):
        admin.config_set(key, value)


@pytest.fixture
def acl_login(admin: redis.Redis) -> Iterator[str]:
    """Create the ACL user of deploy/redis/users.acl, and yield "user:password@" for a URL."""
    acl: Callable[..., object] = admin.execute_command
    acl("ACL", "SETUSER", "distjob", "reset", "on", f">{SECRET}", *shipped_rules())
    yield f"distjob:{URL_SECRET}@"
    acl("ACL", "DELUSER", "distjob")


@pytest.fixture
def own(tmp_path: Path) -> Iterator[OwnServer]:
    """A server for this test alone, which the test must start."""
    with contextlib.closing(OwnServer(tmp_path)) as server:
        yield server
