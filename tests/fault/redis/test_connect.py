"""Errors at connect (wrong address, protocol or credentials), and the findings of doctor."""

from __future__ import annotations

import contextlib
import http.server
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import pytest
import redis

from distjob._util import clock
from distjob.errors import BackendUnavailable, ConfigError, DistjobError
from distjob_redis import ClusterSettings, RedisSettings, SentinelSettings, backend
from support.backends.redis import (
    SECRET,
    assert_password_hidden,
    open_blocking_store,
    open_store,
    shipped_rules,
)
from support.servers import RedisCluster, RedisSentinel, RedisServer, free_port
from support.servers.redis_sentinel import DOWN_AFTER

TIMEOUT = 1.0
ConnectError = Callable[..., str]


def settings_for(kind: str, address: str, **extra: Any) -> RedisSettings:
    """Return settings of the topology ``kind`` for one address."""
    if kind == "url":
        login = f"distjob:{SECRET.replace('@', '%40')}@" if extra.pop("password", "") else ""
        extra.pop("user", "")
        scheme = "rediss" if extra.pop("tls", False) else "redis"
        return RedisSettings(url=f"{scheme}://{login}{address}/0", timeout=TIMEOUT, **extra)
    section: dict[str, Any] = {
        "sentinel": SentinelSettings(hosts=(address,), password=extra.get("password", "")),
        "cluster": ClusterSettings(hosts=(address,)),
    }
    return RedisSettings(**{kind: section[kind]}, timeout=TIMEOUT, **extra)


@pytest.fixture
def connect_error(api: str) -> ConnectError:
    """A function that expects a prompt connect error without the password, and returns its text."""

    def connect_error(settings: RedisSettings, kind: type[DistjobError] = ConfigError) -> str:
        started = clock.monotonic()
        with pytest.raises(kind) as caught:
            open_store(api, settings, "ns")
        assert clock.monotonic() - started < TIMEOUT + 2
        assert_password_hidden(caught.value, settings)
        return str(caught.value)

    return connect_error


ALL_TOPOLOGIES = pytest.mark.parametrize("kind", ["url", "sentinel", "cluster"])
DISCOVERED_TOPOLOGIES = pytest.mark.parametrize("kind", ["sentinel", "cluster"])
"""Omits "url", because test_contract.py runs the same cases on a standalone server."""


@DISCOVERED_TOPOLOGIES
def test_closed_port_is_reported_with_its_address(kind: str, connect_error: ConnectError) -> None:
    address = f"127.0.0.1:{free_port()}"
    message = connect_error(
        settings_for(kind, address, user="distjob", password=SECRET), BackendUnavailable
    )
    assert address in message


@DISCOVERED_TOPOLOGIES
def test_web_server_is_reported_as_wrong_protocol(kind: str, connect_error: ConnectError) -> None:
    with http.server.HTTPServer(("127.0.0.1", 0), http.server.BaseHTTPRequestHandler) as server:
        thread = threading.Thread(target=server.serve_forever, daemon=True)
        thread.start()
        address = f"127.0.0.1:{server.server_port}"
        message = connect_error(settings_for(kind, address, user="distjob", password=SECRET))
        server.shutdown()
    assert address in message
    assert "does not speak the Redis protocol" in message


@ALL_TOPOLOGIES
def test_tls_to_a_plain_server_is_a_configuration_error(
    kind: str, redis_server: RedisServer, connect_error: ConnectError
) -> None:
    """The server waits for the rest of a command, and the client waits for a certificate."""
    message = connect_error(settings_for(kind, redis_server.address, tls=True))
    assert redis_server.address in message
    assert "does not use TLS" in message


@contextlib.contextmanager
def acl_user(nodes: Sequence[RedisServer], kind: str, *rules: str) -> Iterator[None]:
    """Create the ACL user "distjob" with the documented permissions, modified by ``rules``."""
    file = "cluster.users.acl" if kind == "cluster" else "users.acl"
    granted = shipped_rules(file)
    clients = [redis.Redis(host=node.host, port=node.port) for node in nodes]
    for client in clients:
        client.execute_command(
            "ACL", "SETUSER", "distjob", "reset", "on", f">{SECRET}", *granted, *rules
        )
    yield
    for client in clients:
        client.execute_command("ACL", "DELUSER", "distjob")
        client.close()


def servers_and_address(kind: str, request: pytest.FixtureRequest) -> tuple[list[RedisServer], str]:
    """Return the data servers of the topology ``kind``, and the address to configure."""
    if kind == "url":
        server: RedisServer = request.getfixturevalue("redis_server")
        return [server], server.address
    if kind == "sentinel":
        sentinel: RedisSentinel = request.getfixturevalue("redis_sentinel")
        host, port = sentinel.sentinels[0]
        return sentinel.redises, f"{host}:{port}"
    cluster: RedisCluster = request.getfixturevalue("redis_cluster")
    return cluster.nodes, cluster.primaries()[0].address


def settings_with_login(kind: str, address: str, password: str) -> RedisSettings:
    if kind == "sentinel":
        section = SentinelSettings(hosts=(address,))
        return RedisSettings(sentinel=section, user="distjob", password=password, timeout=TIMEOUT)
    if kind == "cluster":
        nodes = ClusterSettings(hosts=(address,))
        return RedisSettings(cluster=nodes, user="distjob", password=password, timeout=TIMEOUT)
    url = f"redis://distjob:{password.replace('@', '%40')}@{address}/0"
    return RedisSettings(url=url, timeout=TIMEOUT)


@ALL_TOPOLOGIES
def test_acl_user_connects_only_with_the_right_password_and_permissions(
    kind: str, request: pytest.FixtureRequest, fresh_namespace: str, connect_error: ConnectError
) -> None:
    nodes, address = servers_and_address(kind, request)
    valid_settings = settings_with_login(kind, address, SECRET)
    with acl_user(nodes, kind):
        store = open_blocking_store(valid_settings, fresh_namespace)
        session = store.open_session(10.0, "me")
        store.commit("vm", 0, b"x", session, (session,))
        assert store.keep_alive(session)
        assert [vm for vm, _ in store.scan()] == ["vm"]
        store.close()
        wrong_password = settings_with_login(kind, address, SECRET + "x")
        assert "authentication failed" in connect_error(wrong_password)
    extra = ("-asking", "-spublish", "-ssubscribe") if kind == "cluster" else ()
    for missing in ("-set", "-evalsha", *extra):
        with acl_user(nodes, kind, missing):
            assert "users.acl" in connect_error(valid_settings)


def test_wrong_sentinel_credentials_are_reported(
    redis_sentinel: RedisSentinel, connect_error: ConnectError
) -> None:
    hosts = tuple(f"{host}:{port}" for host, port in redis_sentinel.sentinels)
    sentinel = SentinelSettings(hosts=hosts, user="distjob", password=SECRET)
    message = connect_error(RedisSettings(sentinel=sentinel, timeout=TIMEOUT))
    assert "redis.sentinel" in message


def test_one_wrong_sentinel_is_an_outage_if_the_others_can_return(
    redis_sentinel: RedisSentinel, redis_server: RedisServer, connect_error: ConnectError
) -> None:
    down = (f"127.0.0.1:{free_port()}" for _ in range(2))
    sentinel = SentinelSettings(hosts=(redis_server.address, *down))
    message = connect_error(RedisSettings(sentinel=sentinel), BackendUnavailable)
    assert "is not a sentinel" in message
    wrong = (redis_server.address, redis_sentinel.primary().address)
    sentinel = SentinelSettings(hosts=(redis_sentinel.watchers[0].address, *wrong))
    assert "is not a sentinel" in connect_error(RedisSettings(sentinel=sentinel), ConfigError)


def test_missing_database_is_reported(
    redis_server: RedisServer, redis_sentinel: RedisSentinel, connect_error: ConnectError
) -> None:
    message = connect_error(
        RedisSettings(url=f"redis://{redis_server.address}/99", timeout=TIMEOUT)
    )
    assert redis_server.address in message
    assert "no database of that number" in message
    hosts = tuple(f"{host}:{port}" for host, port in redis_sentinel.sentinels)
    sentinel = SentinelSettings(hosts=hosts)
    message = connect_error(RedisSettings(sentinel=sentinel, db=99, timeout=TIMEOUT))
    assert "no database of that number" in message


def test_standalone_server_configured_as_a_cluster_is_refused(
    redis_server: RedisServer, connect_error: ConnectError
) -> None:
    message = connect_error(settings_for("cluster", redis_server.address))
    assert redis_server.address in message
    assert "redis.url" in message


def test_cluster_node_configured_as_a_standalone_server_is_refused(
    redis_cluster: RedisCluster, connect_error: ConnectError
) -> None:
    message = connect_error(settings_for("url", redis_cluster.primaries()[0].address))
    assert "redis.cluster.hosts" in message


def findings_of(settings: RedisSettings, namespace: str) -> dict[str, str]:
    """Return the level of each doctor finding, by its text."""
    assert backend.examine is not None
    with contextlib.closing(open_blocking_store(settings, namespace)) as store:
        return {finding.what: finding.level for finding in backend.examine(store)}


def level_of(findings: dict[str, str], fragment: str) -> str:
    """Return the level of the first finding that contains ``fragment``, or "nothing"."""
    return next((level for text, level in findings.items() if fragment in text), "nothing")


def test_doctor_reports_persistence_and_memory_problems(
    redis_server: RedisServer, fresh_namespace: str
) -> None:
    settings = RedisSettings(url=redis_server.url)
    with redis.Redis.from_url(redis_server.url) as admin:
        before = admin.config_get("appendfsync")["appendfsync"]
        admin.config_set("appendfsync", "always")
        good = findings_of(settings, fresh_namespace)
        assert {*good.values()} == {"ok"}, good
        admin.config_set("appendfsync", "no")
        admin.config_set("maxmemory-policy", "allkeys-lru")
        try:
            bad = findings_of(settings, fresh_namespace)
            assert level_of(bad, "last 30 seconds") == "warning"
            assert level_of(bad, "maxmemory-policy allkeys-lru") == "warning"
            admin.config_set("appendonly", "no")
            assert (
                level_of(findings_of(settings, fresh_namespace), "no append-only file") == "danger"
            )
            admin.config_set("maxmemory-policy", "noeviction")
            # About 87 % of the limit is then in use.
            admin.config_set("maxmemory", int(1.15 * admin.info("memory")["used_memory"]))
            assert level_of(findings_of(settings, fresh_namespace), "of its maxmemory") == "warning"
        finally:
            admin.config_set("maxmemory", 0)
            admin.config_set("maxmemory-policy", "noeviction")
            admin.config_set("appendfsync", before)
            admin.config_set("appendonly", "yes")


@pytest.mark.parametrize(("value", "is_durable"), [("no", True), ("yes", False)])
def test_server_that_skips_fsync_during_a_rewrite_is_not_durable(
    redis_server: RedisServer,
    configure_server: Callable[..., None],
    fresh_namespace: str,
    value: str,
    is_durable: bool,
) -> None:
    configure_server(appendfsync="always", no_appendfsync_on_rewrite=value)
    settings = RedisSettings(url=redis_server.url)
    findings = findings_of(settings, fresh_namespace)
    assert level_of(findings, "syncs each write") == ("ok" if is_durable else "nothing")
    assert level_of(findings, "appendfsync-on-rewrite") == ("nothing" if is_durable else "warning")
    with contextlib.closing(open_blocking_store(settings, fresh_namespace)) as store:
        assert store.guarantees.durable is is_durable


@pytest.mark.parametrize(
    "arguments",
    ["status", "ls", "sweep", "doctor", "abort vm", "discard vm", "evict vm --all --yes"],
)
@pytest.mark.third_tier
def test_operator_commands_do_not_warn_about_persistence(
    redis_server: RedisServer, arguments: str
) -> None:
    """Controllers log the warning when they connect, and doctor prints it as a finding."""
    with redis.Redis.from_url(redis_server.url) as admin:
        admin.config_set("appendonly", "no")
        try:
            command = [
                sys.executable,
                "-m",
                "distjob",
                *arguments.split(),
                "--store",
                redis_server.url,
            ]
            result = subprocess.run(command, capture_output=True, text=True, check=False)
        finally:
            admin.config_set("appendonly", "yes")
    assert "append-only" not in result.stderr
    assert ("no append-only file" in result.stdout) == (arguments == "doctor")


def test_doctor_reports_sentinel_problems(
    redis_sentinel: RedisSentinel, fresh_namespace: str
) -> None:
    hosts = tuple(f"{host}:{port}" for host, port in redis_sentinel.sentinels)
    all_sentinels = RedisSettings(sentinel=SentinelSettings(hosts=hosts), timeout=TIMEOUT)
    one_sentinel = RedisSettings(sentinel=SentinelSettings(hosts=hosts[:1]), timeout=TIMEOUT)
    with redis.Redis(
        host=redis_sentinel.primary().host, port=redis_sentinel.primary().port
    ) as admin:
        name = "min-replicas-to-write"
        before = admin.config_get(name)[name]
        admin.config_set(name, 0)
        try:
            assert level_of(findings_of(all_sentinels, fresh_namespace), name) == "nothing"
            admin.config_set(name, 1)
            assert level_of(findings_of(all_sentinels, fresh_namespace), name) == "warning"
            assert (
                level_of(
                    findings_of(all_sentinels, fresh_namespace),
                    "sessions expire during a failover",
                )
                == "nothing"
            )
            redis_sentinel.watchers[0].ask("SENTINEL SET distjob down-after-milliseconds 30000")
            assert (
                level_of(
                    findings_of(all_sentinels, fresh_namespace),
                    "sessions expire during a failover",
                )
                == "warning"
            )
        finally:
            redis_sentinel.watchers[0].ask(
                f"SENTINEL SET distjob down-after-milliseconds {1000 * DOWN_AFTER:.0f}"
            )
            admin.config_set(name, before)
    assert (
        level_of(findings_of(one_sentinel, fresh_namespace), "1 sentinel(s) are configured")
        == "warning"
    )
    assert level_of(findings_of(one_sentinel, fresh_namespace), "knows 3 sentinels") == "warning"
    redis_sentinel.replica().kill()
    redis_sentinel.watchers[2].kill()
    degraded = findings_of(all_sentinels, fresh_namespace)
    assert level_of(degraded, f"the sentinel at {hosts[2]} does not answer") == "warning"


def test_doctor_reports_cluster_problems(redis_cluster: RedisCluster, fresh_namespace: str) -> None:
    hosts = tuple(f"{host}:{port}" for host, port in redis_cluster.startup)
    settings = RedisSettings(cluster=ClusterSettings(hosts=hosts), timeout=TIMEOUT)
    name = "cluster-require-full-coverage"
    node = redis_cluster.primaries()[0]
    with redis.Redis(host=node.host, port=node.port) as admin:
        before = admin.config_get(name)[name]
        admin.config_set(name, "yes")
        timeout_key = "cluster-node-timeout"
        original_timeout = admin.config_get(timeout_key)[timeout_key]
        admin.config_set(timeout_key, 15_000)
        try:
            findings = findings_of(settings, fresh_namespace)
        finally:
            admin.config_set(name, before)
            admin.config_set(timeout_key, original_timeout)
    assert level_of(findings, "stops serving when any slot") == "warning"
    assert (
        level_of(findings, f"{timeout_key} 15000: sessions expire during a failover") == "warning"
    )
    assert "danger" not in findings.values()
