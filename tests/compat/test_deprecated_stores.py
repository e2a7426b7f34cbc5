"""Programs for 0.1.0 that pass their own Redis, gRPC or kazoo client, ACL file or TTL."""

from __future__ import annotations

import asyncio
import importlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import grpc
import pytest
import redis
import redis.asyncio
from kazoo.client import KazooClient

import distjob
from distjob import BackendUnavailable, Client, ConfigError, Job
from distjob.aio import AsyncClient
from distjob.config import load, open_backend
from distjob.store import Committed, Versioned
from distjob_sqlite import SqliteSettings
from distjob_zookeeper.settings import longest_renewal_gap, shortest_timeout
from support.fixtures.stores import settings_of
from support.wait import until

KINDS = ("redis", "redis-sentinel", "redis-cluster", "etcd", "zookeeper")
ACL_0_1_0 = (
    "resetkeys ~distjob:* resetchannels &distjob:* -@all +ping +info +select +hello +client +get"
    " +mget +set +del +exists +pexpire +pttl +time +scan +evalsha +eval +publish +subscribe"
    " +unsubscribe"
)


def deprecated(module: str, name: str) -> Any:
    with pytest.warns(DeprecationWarning, match=r"use distjob(\.aio)?\.connect") as caught:
        value = getattr(importlib.import_module(module), name)
    assert caught[0].filename == __file__
    return value


def addresses(hosts: list[str]) -> list[tuple[str, int]]:
    return [(host, int(port)) for host, _, port in (item.rpartition(":") for item in hosts)]


def library_client(settings: dict[str, Any], *, on_asyncio: bool) -> Any:
    """Return a client of the store's own library for the servers in ``settings``."""
    section = settings[settings["backend"]]
    module: Any = redis.asyncio if on_asyncio else redis
    if "url" in section:
        return module.Redis.from_url(section["url"])
    if sentinel := section.get("sentinel"):
        return module.Sentinel(addresses(sentinel["hosts"])).master_for(sentinel["name"])
    if cluster := section.get("cluster"):
        host, port = addresses(cluster["hosts"])[0]
        return module.RedisCluster(host=host, port=port)
    if endpoints := section.get("endpoints"):
        return (grpc.aio if on_asyncio else grpc).insecure_channel(endpoints[0].split("//")[-1])
    client = KazooClient(hosts=section["hosts"], timeout=15.0)
    client.start()
    return client


@contextmanager
def stopped_afterwards(client: Any) -> Iterator[None]:
    try:
        yield
    finally:
        if isinstance(client, KazooClient):
            assert client.connected
            client.stop()
            client.close()


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.third_tier
def test_store_class_shares_jobs_with_a_configured_client(kind, request, tmp_path, fresh_namespace):
    settings = settings_of(kind, request, tmp_path, fresh_namespace)
    name = settings["backend"]
    store_class = deprecated(f"distjob_{name}.store", f"{name.title()}Store")
    client = library_client(settings, on_asyncio=False)
    with stopped_afterwards(client), distjob.connect(settings) as other:
        for _ in range(2):  # the first store leaves the caller's client usable
            store = store_class(client, fresh_namespace, 10.0)
            with Client(store) as jobs, jobs.begin("vm", Job.MODIFY):
                assert other.try_begin("vm", Job.MODIFY) is None
                with jobs.begin_many(dict.fromkeys("abcdef", Job.MODIFY)):  # several shards
                    assert not any(other.status(vm).idle for vm in "abcdef")
                if name == "zookeeper":
                    assert store.forget() == 0
    client.close()


@pytest.mark.parametrize("kind", KINDS)
def test_open_store_shares_jobs_with_a_configured_client(kind, request, tmp_path, fresh_namespace):
    settings = settings_of(kind, request, tmp_path, fresh_namespace)
    open_store = deprecated(f"distjob_{settings['backend']}.aio", "open_store")

    async def program() -> None:
        client = library_client(settings, on_asyncio=True)
        with stopped_afterwards(client):
            async with distjob.aio.connect(settings) as other:
                for _ in range(2):  # the first store leaves the caller's client usable
                    store = await open_store(client, fresh_namespace, 10.0)
                    async with AsyncClient(store) as jobs, jobs.begin("vm", Job.MODIFY):
                        assert await other.try_begin("vm", Job.MODIFY) is None
        if kind != "zookeeper":
            await (client.close() if kind == "etcd" else client.aclose())

    asyncio.run(program())


def test_sqlite_store_class_opens_its_file(tmp_path):
    store_class = deprecated("distjob_sqlite.store", "SqliteStore")
    with Client(store_class(SqliteSettings(path=str(tmp_path / "jobs.db")), "ns", 10.0)) as jobs:
        jobs.begin("vm", Job.MODIFY).end()


def test_redis_client_that_decodes_responses_is_refused(redis_server):
    store_class = deprecated("distjob_redis.store", "RedisStore")
    client = redis.Redis.from_url(redis_server.url, decode_responses=True)
    with pytest.raises(ConfigError, match="decode_responses=False"):
        store_class(client, "ns", 10.0)


@pytest.mark.third_tier
def test_zookeeper_store_uses_the_clients_chroot_and_login(zookeeper_server, fresh_namespace):
    store_class = deprecated("distjob_zookeeper.store", "ZookeeperStore")
    hosts = f"{zookeeper_server.hosts}/{fresh_namespace}"
    section = {"hosts": f"{hosts}/below", "user": "eve", "password": "secret"}
    client = KazooClient(hosts=hosts, auth_data=[("digest", "eve:secret")])
    with (
        distjob.connect({"zookeeper": section}) as other,
        Client(store_class(client, "default", 10.0, chroot="/below")) as jobs,
        jobs.begin("vm", Job.MODIFY),
    ):
        assert other.try_begin("vm", Job.MODIFY) is None


def test_old_redis_acl_allows_jobs_and_appends(redis_server, fresh_namespace):
    with redis.Redis.from_url(redis_server.url) as admin:
        admin.execute_command("ACL", "SETUSER", "old", "reset", "on", ">secret", *ACL_0_1_0.split())
        url = f"redis://old:secret@{redis_server.address}/0"
        store = open_backend(load({"namespace": fresh_namespace, "redis": {"url": url}}))
        with Client(store) as jobs:
            jobs.begin_async("vm", "backup", on_owner_loss="orphan").end()
            session = store.open_session(10.0, "test")
            first = store.commit("other", 0, b"value", session, ())
            assert isinstance(first, Committed)
            appended = store.append("other", b"line", session)
            assert isinstance(appended, Versioned)
            assert appended.value == b"value\n%d line" % first.version
            assert store.read("other") == appended
            store.commit("other", appended.version, None, session, ())
            store.close_session(session)
        admin.execute_command("ACL", "DELUSER", "old")


@pytest.mark.parametrize("kind", ["sqlite", "redis", "etcd", "zookeeper"])
def test_ttl_of_one_second_needs_no_timeout(kind, request, tmp_path, fresh_namespace):
    source = settings_of(kind, request, tmp_path, fresh_namespace) | {"session": {"ttl": 1}}
    if kind == "etcd":
        with pytest.warns(DeprecationWarning, match="at least 2"):
            settings = load(source)
    else:
        settings = load(source)
    assert settings.session.ttl == (2 if kind == "etcd" else 1)

    def holds_a_job():
        """Return None if a stall of this machine has outlasted the TTL or a timeout."""
        stalled = suppress(BackendUnavailable, distjob.LeaseLost, distjob.OutcomeUnknown)
        with stalled, distjob.connect(settings) as jobs:
            jobs.begin("vm", Job.MODIFY).end()
            return True

    until(holds_a_job)


@pytest.mark.parametrize("ttl", [22.0, 25.0, 26.6])
def test_zookeeper_session_of_40_seconds_outlives_every_lease(ttl):
    """40 s is what a server with tickTime=2000 grants."""
    gap = longest_renewal_gap(ttl, 40.0)
    assert shortest_timeout(ttl) <= 40.0
    assert gap + 0.9 * ttl + 1.5 <= 40.0
    assert gap >= ttl / 2


def test_zookeeper_refuses_only_a_late_renewal(zookeeper_server, fresh_namespace):
    """The server grants 60 s, so a TTL of 37.5 s has the proportions of 25 s in 40 s."""
    section = {"hosts": zookeeper_server.hosts}
    settings = {"namespace": fresh_namespace, "session": {"ttl": 37.5}, "zookeeper": section}
    store: Any = open_backend(load(settings))
    try:
        session = store.open_session(37.5, "test")
        own = store.operations.connection._sessions.own[session]
        own.renewed_at -= 20.0
        assert store.keep_alive(session)
        own.renewed_at -= 30.0
        with pytest.raises(BackendUnavailable, match="maxSessionTimeout"):
            store.keep_alive(session)
        assert store.remaining([session])[session] > 0
    finally:
        store.close()
