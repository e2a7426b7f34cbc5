"""How the application's client is combined with the settings. No test opens a connection."""

from __future__ import annotations

import socket
from functools import partial

import pytest
import redis
import redis.asyncio
from kazoo.client import KazooClient
from msgspec.structs import asdict, replace
from redis.backoff import NoBackoff
from redis.retry import Retry

from distjob import ConfigError
from distjob.config import load
from distjob.config._own_client import with_client
from distjob.sync.forks import settings_for_children
from distjob_etcd.settings import _WithClient
from distjob_zookeeper.client.factory import client_factory
from support import leaks

SECRET = "own-s3cret"
REDIS = "redis://a:1/2"
SENTINEL = {"redis": {"sentinel": {"hosts": ["a:1"], "name": "main"}}}
CLUSTER = {"redis": {"cluster": {"hosts": ["a:1"]}}}
ZOOKEEPER = "zookeeper://a:1/vms"
ZOOKEEPER_TLS = {"zookeeper": {"hosts": "a:1", "tls": True}}


class Tunnel(redis.Connection):
    """A connection class that could lead anywhere."""


def section(source, client, *, asyncio=False):
    return with_client(load(source), client, asyncio=asyncio).section


def sentinel(host="a", **arguments):
    return redis.Sentinel([(host, 1)], **arguments)


def redis_options(source, client, **from_settings):
    return section(source, client).make(redis, from_settings).connection_pool.connection_kwargs


@pytest.mark.parametrize(
    ("source", "client", "message"),
    [
        ("sqlite:///srv/jobs.db", redis.Redis, "needs settings for redis"),
        (REDIS, KazooClient, "is for zookeeper, but the settings select redis"),
        (REDIS, redis.asyncio.Redis, "needs a redis.Redis"),
        (REDIS, sentinel, "master_for"),
        (REDIS, f"redis://:{SECRET}@a", "got a builtins.str"),
        (REDIS, lambda _module, _options: None, "called without arguments"),
        (REDIS, partial(redis.Redis, "b", 1, password=SECRET), "host or port"),
        (REDIS, partial(redis.Redis, "a", 2), "host or port"),
        (REDIS, partial(redis.Redis, unix_socket_path="/a"), "unix_socket_path"),
        (REDIS, partial(redis.Redis, socket_timeout=11), "socket_timeout=11"),
        (REDIS, partial(redis.Redis, socket_connect_timeout=11), "socket_connect_timeout=11"),
        (REDIS, partial(redis.Redis, retry=Retry(NoBackoff(), 3)), "control retry;"),
        (REDIS, partial(redis.Redis, retry_on_timeout=True), "control retry_on_timeout"),
        (REDIS, partial(redis.from_url, REDIS, connection_class=Tunnel), "connection_class"),
        (REDIS, lambda: sentinel().master_for("main"), "without redis.sentinel"),
        (SENTINEL, partial(redis.Redis, "a", 1), "a single host"),
        (SENTINEL, lambda: sentinel().master_for("other"), "service_name"),
        (SENTINEL, lambda: sentinel().slave_for("main"), "use master_for"),
        (SENTINEL, lambda: sentinel("b").master_for("main"), "redis.sentinel.hosts"),
        (ZOOKEEPER, object, "must be a KazooClient"),
        (ZOOKEEPER, partial(KazooClient, "b:1/vms"), "client: hosts"),
        (ZOOKEEPER, partial(KazooClient, timeout=5), "timeout=5"),
        (ZOOKEEPER, partial(KazooClient, read_only=True), "control read_only"),
        (ZOOKEEPER, partial(KazooClient, client_id=(1, b"")), "control client_id"),
        (ZOOKEEPER_TLS, partial(KazooClient, verify_certs=False), "verify_certs"),
        (ZOOKEEPER_TLS, partial(KazooClient, keyfile_password=SECRET), "keyfile_password"),
        ("etcd://a:1", object, "etcd3 client or grpc channel"),
    ],
)
def test_unsuitable_client_is_refused_without_showing_secrets(source, client, message):
    with pytest.raises(ConfigError, match=message) as caught:
        section(source, client)
    assert list(leaks.in_error(caught.value, SECRET)) == []


@pytest.mark.parametrize(
    ("source", "message"), [(REDIS, "without redis.cluster"), (CLUSTER, "address_remap")]
)
def test_unsuitable_cluster_client_is_refused(source, message):
    client = redis.asyncio.RedisCluster("a", 1, address_remap=lambda address: address)
    with pytest.raises(ConfigError, match=message):
        section(source, client, asyncio=True)


@pytest.mark.parametrize("client", [redis.Redis, redis.Redis(), KazooClient()])
def test_client_in_place_of_the_settings_gets_a_hint(client):
    with pytest.raises(ConfigError, match=r"connect\('distjob.yaml', client=client\)"):
        load(client)


def test_all_settings_are_kept_and_the_password_is_hidden():
    before = load({"namespace": "prod", "limits": {"a": 1}, "history": True, **SENTINEL})
    after = with_client(before, partial(redis.Redis, password=SECRET), asyncio=False)
    assert replace(after, section=before.section) == before
    assert asdict(after.section) == asdict(before.section) | {"make": after.section.make}
    assert list(leaks.in_objects(after, SECRET)) == []


def test_loopback_names_are_one_host():
    assert section("redis://LOCALHOST:1", redis.Redis("127.0.0.1", "1"))


def test_defaults_and_retries_of_a_client_leave_distjobs_options():
    ours = {"db": 2, "host": "a", "password": "ours", "socket_timeout": 2, "retry": None}
    options = redis_options(REDIS, redis.Redis(retry=Retry(NoBackoff(), 3)), **ours)
    assert {name: options[name] for name in ours} == ours


def test_partial_applies_a_value_that_is_also_the_default():
    options = redis_options(REDIS, partial(redis.Redis, socket_timeout=5), db=2, socket_timeout=2)
    assert options["socket_timeout"] == 5


def test_login_and_key_pair_are_replaced_as_a_whole():
    client = redis.Redis(password="theirs", ssl=True, ssl_certfile="both.pem")
    options = redis_options(REDIS, client, db=2, username="ours", ssl_keyfile="ours.key")
    assert (options["username"], options["ssl_keyfile"]) == (None, None)


def test_sentinels_and_the_primary_get_their_own_passwords():
    client = sentinel(sentinel_kwargs={"password": "watch"}).master_for("main", password="data")
    assert redis_options(SENTINEL, client)["password"] == "watch"
    assert redis_options(SENTINEL, client, db=0)["password"] == "data"


@pytest.mark.parametrize(("given", "requested_ms"), [(10, 20_000), (30, 30_000)])
def test_kazoo_timeout_of_a_partial_applies_unless_it_is_the_default(given, requested_ms):
    make, _ = client_factory(section(ZOOKEEPER, partial(KazooClient, timeout=given)), 20.0)
    assert make()._session_timeout == requested_ms


def test_forked_child_gets_no_settings_with_an_etcd_client():
    settings = load("etcd://a:1")
    assert settings_for_children(settings) == settings
    assert settings_for_children(replace(settings, section=_WithClient(client=object()))) is None


def tuning(seconds, *, keepalive):
    return {
        "socket_timeout": seconds,
        "socket_connect_timeout": seconds,
        "socket_keepalive": keepalive,
        "socket_keepalive_options": {socket.TCP_KEEPINTVL: int(seconds) + 1},
    }


@pytest.mark.parametrize("module", [redis, redis.asyncio])
@pytest.mark.parametrize("seconds", [0.1, 10, 30])
def test_existing_client_supplies_neither_timeouts_nor_the_database(module, seconds):
    theirs, ours = tuning(seconds, keepalive=False), tuning(2, keepalive=True)
    primary = module.Sentinel([("a", 1)], **theirs).master_for("main", db=1)
    cases = [
        (REDIS, module.Redis(db=1, **theirs), ours | {"db": 2}),
        (REDIS, lambda: module.from_url("redis://a:1/1", **theirs), ours | {"db": 2}),
        (SENTINEL, primary, ours | {"db": 0}),
        (SENTINEL, primary, ours),  # the connection to a sentinel
    ]
    if module is redis.asyncio:  # the blocking class would connect
        cases.append((CLUSTER, module.RedisCluster("a", 1, **theirs), ours | {"db": 0}))
    for source, client, expected in cases:
        made = section(source, client, asyncio=module is redis.asyncio).make(module, expected)
        assert {name: made.connection_pool.connection_kwargs[name] for name in expected} == expected


@pytest.mark.second_tier
@pytest.mark.dev_extra
def test_proxy_of_a_client_is_not_taken_for_a_factory():
    from werkzeug.local import LocalProxy

    client = redis.Redis(client_name="api")
    assert redis_options(REDIS, LocalProxy(lambda: client), db=2)["client_name"] == "api"
