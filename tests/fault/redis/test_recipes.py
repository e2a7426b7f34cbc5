"""`RedisRecipe`: user-made redis-py clients, for example with cloud credentials."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import closing
from typing import TYPE_CHECKING, Any

import pytest
from redis.auth.token import SimpleToken
from redis.credentials import CredentialProvider

import distjob.aio
from distjob import Job
from distjob.config import Settings
from distjob.errors import ConfigError
from distjob.store import ABSENT, Committed, Missed, Store, Woken
from distjob.testing.contract.faults.base import failed
from distjob.testing.tcp_proxy import Proxy
from distjob_redis import ClusterSettings, RedisRecipe, SentinelSettings
from support.backends.redis import (
    SECRET,
    TTL,
    Connect,
    StreamingProvider,
    assert_password_hidden,
    commit_and_wake,
    open_store,
)
from support.servers import RedisCluster, RedisSentinel, RedisServer

if TYPE_CHECKING:
    import redis


class RecordingFactory:
    """A client factory that records the module and the address of each client."""

    def __init__(self, **extra: Any) -> None:
        self.created: list[tuple[str, str]] = []
        self._options = extra

    def __call__(self, module: Any, options: dict[str, Any]) -> Any:
        self.created.append((module.__name__, f"{options['host']}:{options['port']}"))
        return module.Redis(**options | self._options)


class TokenProvider(CredentialProvider):
    """A provider that is queried for each connection, like a cloud's token service."""

    def __init__(self) -> None:
        self.error: Exception | None = None
        self.calls = 0

    def get_credentials(self) -> tuple[str, str]:
        self.calls += 1
        if self.error is not None:
            raise self.error
        return "distjob", SECRET


def test_recipe_creates_the_client_of_a_standalone_server(
    connect: Connect, redis_server: RedisServer, api: str
) -> None:
    recipe = RecordingFactory()
    store = connect(kind=RedisRecipe, make=recipe)
    version = commit_and_wake(store, store.open_session(TTL, "me"))
    assert version
    module = "redis.asyncio" if api == "asyncio" else "redis"
    assert recipe.created == [(module, redis_server.address)]


def test_recipe_creates_the_clients_of_sentinels_and_primary(
    redis_sentinel: RedisSentinel, fresh_namespace: str, api: str
) -> None:
    recipe = RecordingFactory()
    hosts = tuple(f"{host}:{port}" for host, port in redis_sentinel.sentinels)
    section = RedisRecipe(
        sentinel=SentinelSettings(hosts=hosts, name=redis_sentinel.name), make=recipe
    )
    use_and_close(open_store(api, section, fresh_namespace))
    assert {address for _, address in recipe.created} == {*hosts, redis_sentinel.primary().address}


def test_recipe_creates_the_clients_of_cluster_nodes(
    redis_cluster: RedisCluster, fresh_namespace: str, api: str
) -> None:
    recipe = RecordingFactory()
    hosts = tuple(node.address for node in redis_cluster.primaries())
    section = RedisRecipe(cluster=ClusterSettings(hosts=hosts[:1]), make=recipe)
    use_and_close(open_store(api, section, fresh_namespace))
    assert {address for _, address in recipe.created} == set(hosts)


def use_and_close(store: Store) -> None:
    session = store.open_session(TTL, "me")
    reply = store.commit("vm", ABSENT, b"x", session, (session,))
    assert isinstance(reply, Committed)
    assert list(store.receive(session, 5.0)) == [Woken("vm", reply.version, b"x")]
    assert store.keep_alive(session)
    store.close()


def test_credential_provider_is_used_and_its_error_is_reported(
    connect: Connect, acl_login: str, proxy: Proxy, admin: redis.Redis
) -> None:
    assert acl_login
    provider = TokenProvider()
    store = connect(
        f"redis://{proxy.address}/0",
        kind=RedisRecipe,
        make=RecordingFactory(credential_provider=provider),
    )
    session = store.open_session(TTL, "me")
    users = {client["user"] for client in admin.client_list() if client["name"] != "x"}
    assert "distjob" in users
    calls = provider.calls
    assert calls >= 2  # the command connection and the subscription
    provider.error = RuntimeError("token service: 503")
    proxy.cut()
    # `failed` asserts `BackendUnavailable` and returns the error.
    error = failed(lambda: store.read("vm"))
    assert "RuntimeError: token service: 503" in str(error)
    assert_password_hidden(error)
    failed(lambda: store.receive(session, 5.0))
    provider.error = None
    commit_and_wake(store, session)
    # `Missed` tells the client that wake-ups may have been lost.
    assert Missed() in store.receive(session, 5.0)
    assert provider.calls > calls


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda _module, _options: None, "a builtins.NoneType"),
        (lambda module, options: module.Redis(**options).connection_pool, "ConnectionPool"),
    ],
)
def test_recipe_that_returns_no_client_is_refused(
    connect: Connect, make: Callable[..., Any], message: str
) -> None:
    with pytest.raises(ConfigError, match=rf"RedisRecipe\.make returned .*{message}"):
        connect(kind=RedisRecipe, make=make)


def test_recipe_that_returns_a_client_of_the_other_api_is_refused(
    connect: Connect, api: str
) -> None:
    import redis
    import redis.asyncio

    other = redis if api == "asyncio" else redis.asyncio
    with pytest.raises(ConfigError, match=r"it must return a redis(\.asyncio)?\.Redis"):
        connect(kind=RedisRecipe, make=lambda _, options: other.Redis(**options | {"retry": None}))


def test_health_checks_of_the_client_are_not_run(connect: Connect, proxy: Proxy) -> None:
    """After a failed check, redis-py would reconnect without checking the namespace's id."""
    make = RecordingFactory(health_check_interval=1e-9)
    store = connect(f"redis://{proxy.address}/0", ttl=300.0, kind=RedisRecipe, make=make)
    assert store.read("vm").version == ABSENT
    assert not [start for start in proxy.request_starts if b"PING" in start]


def test_new_token_is_sent_on_the_open_blocking_connections(
    redis_server: RedisServer, fresh_namespace: str, acl_login: str, admin: redis.Redis
) -> None:
    """test_tasks_cut_off.py has the test for the other API."""
    assert acl_login
    provider = StreamingProvider()
    make = RecordingFactory(credential_provider=provider)
    section = RedisRecipe(url=redis_server.url, timeout=TTL, make=make)
    with closing(open_store("threads", section, fresh_namespace)) as store:
        assert "distjob" not in {client["user"] for client in admin.client_list()}
        # -1 means that the token never expires. Its claim `oid` is the user name.
        provider.send_token(SimpleToken(SECRET, -1, 0, {"oid": "distjob"}))
        assert store.read("vm").version == ABSENT
        assert "distjob" in {client["user"] for client in admin.client_list()}


def test_size_limit_of_the_pool_does_not_apply(connect: Connect) -> None:
    store = connect(kind=RedisRecipe, make=RecordingFactory(max_connections=1))
    commit_and_wake(store, store.open_session(TTL, "me"))


def test_decode_responses_does_not_affect_binary_values(connect: Connect) -> None:
    store = connect(kind=RedisRecipe, make=RecordingFactory(decode_responses=True))
    session = store.open_session(TTL, "me")
    version = commit_and_wake(store, session, b"\xff")
    assert list(store.receive(session, 5.0)) == [Woken("vm", version, b"\xff")]
    assert store.read("vm").value == b"\xff"


def test_recipe_works_as_the_section_of_client_settings(
    redis_server: RedisServer, fresh_namespace: str
) -> None:
    recipe = RecordingFactory()
    section = RedisRecipe(url=redis_server.url, make=recipe)
    settings = Settings(backend="redis", namespace=fresh_namespace, section=section)
    with distjob.connect(settings) as jobs:
        jobs.begin("vm", Job.MODIFY).end()

    async def on_asyncio() -> None:
        async with distjob.aio.connect(settings) as jobs, jobs.begin("vm", Job.MODIFY):
            pass

    asyncio.run(on_asyncio())
    assert {module for module, _ in recipe.created} == {"redis", "redis.asyncio"}
