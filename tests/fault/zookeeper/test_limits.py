"""Wiped servers, and servers that limit request size, node count or connections.

The fixture `open_zookeeper` opens a store, either directly (`hosts`) or through the fault proxy
(`proxy_hosts`). A token is the version of a commit: the zxid plus the version base, an offset that
is stored in the namespace.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from typing import TYPE_CHECKING
from unittest.mock import AsyncMock

import pytest

from distjob.errors import BackendUnavailable, ConfigError, RecordError
from distjob.store import ABSENT, Committed, Store, Versioned
from distjob.testing.contract import committed, try_until
from distjob.testing.contract.faults.base import failed
from distjob.testing.tcp_proxy import Proxy
from distjob_zookeeper import backend, connecting
from distjob_zookeeper.layout import Layout
from support.backends.data_loss import open_after_data_loss
from support.backends.zookeeper import TTL, Open, connection_of, kazoo_of
from support.backends.zookeeper_aio import connected
from support.servers import ZookeeperNode
from support.wait import until

if TYPE_CHECKING:
    from kazoo.client import KazooClient

Spawn = Callable[..., ZookeeperNode]


def test_wiped_servers_end_the_session_and_tokens_keep_increasing(
    zookeeper_server: ZookeeperNode, open_zookeeper: Open
) -> None:
    """The servers reject the kazoo client, which has seen a later zxid, so it must be replaced."""
    ttl = 3.0
    store = open_zookeeper(zookeeper_server.hosts, ttl)
    session = store.open_session(ttl, "me")
    for number in range(50):
        assert store.keep_alive(session)
        last = committed(store, f"vm-{number}", b"x", session)
    before = kazoo_of(store)
    zookeeper_server.wipe()
    zookeeper_server.start()
    new_session = try_until(lambda: store.open_session(ttl, "again"))
    assert kazoo_of(store) is not before
    assert not store.keep_alive(session)
    assert list(store.scan()) == []
    assert committed(store, "vm-0", b"y", new_session) > last


def test_tokens_keep_increasing_after_the_namespace_is_deleted_and_recreated(
    hosts: str, open_zookeeper: Open, admin: KazooClient, layout: Layout
) -> None:
    """Another client recreates it. Each client uses the version base of its current session."""
    store = open_zookeeper(hosts)
    session = store.open_session(TTL, "me")
    committed(store, "vm", b"x", session)
    admin.delete(layout.root, recursive=True)
    other = open_zookeeper(hosts)
    last = committed(other, "vm", b"y", other.open_session(TTL, "you"))
    # This also asserts that the first attempt fails, because the namespace's unique id has changed.
    new_session = open_after_data_loss(store, TTL, "again")
    assert store.read("vm").version == last
    assert committed(store, "vm", b"z", new_session) > last


def test_server_with_a_small_request_limit_is_rejected(
    spawn_zookeeper: Spawn, open_zookeeper: Open
) -> None:
    node = spawn_zookeeper(jvm="-Djute.maxbuffer=100000")
    for _ in range(2):  # the first attempt must not create the namespace
        with pytest.raises(ConfigError, match=r"1040000 bytes, so jobs.*jute\.maxbuffer"):
            open_zookeeper(node.hosts)


def test_only_the_first_connect_tests_the_request_limit(
    zookeeper_server: ZookeeperNode, open_zookeeper: Open
) -> None:
    def bytes_received() -> int:
        return int(re.findall(r"bytes_received_count\t(\d+)", zookeeper_server.ask("mntr"))[0])

    def bytes_of_a_connect() -> int:
        before = bytes_received()
        open_zookeeper(zookeeper_server.hosts).close()
        return bytes_received() - before

    assert 1_000_000 < bytes_of_a_connect() < 1_100_000
    assert bytes_of_a_connect() < 10_000


@pytest.fixture
def lowered(spawn_zookeeper: Spawn, open_zookeeper: Open, monkeypatch: pytest.MonkeyPatch) -> str:
    """Return the address of a server that has the namespace, and a request limit of 100 kB."""
    node = spawn_zookeeper(jvm="-Djute.maxbuffer=100000")
    with monkeypatch.context() as patch:
        patch.setattr(connecting, "check_request_size", AsyncMock())
        open_zookeeper(node.hosts, timeout=10.0).close()
    return node.hosts


def test_lowered_request_limit_is_named_by_the_retry_and_by_doctor(
    lowered: str, open_zookeeper: Open, caplog: pytest.LogCaptureFixture
) -> None:
    store = open_zookeeper(lowered, timeout=10.0)
    session = store.open_session(60.0, "me")

    def commit(size: int) -> object:
        return store.commit("vm", ABSENT, b"x" * size, session, ())

    assert failed(lambda: commit(99_900)).unanswered
    with pytest.raises(RecordError, match=r"rejects a commit.*jute\.maxbuffer") as caught:
        try_until(lambda: commit(99_900))
    assert caught.value.too_large
    assert "jute.maxbuffer" in caplog.text
    assert isinstance(commit(99_200), Committed)
    assert backend.examine is not None
    [finding] = [finding for finding in backend.examine(store) if finding.level == "danger"]
    assert "jute.maxbuffer" in finding.advice


def test_groups_shrink_to_a_lowered_request_limit(lowered: str, fresh_namespace: str) -> None:
    async def scenario() -> None:
        async with connected(lowered, fresh_namespace, TTL, timeout=10.0) as store:
            session = await store.open_session(60.0, "me")
            for attempt in range(3):
                await connection_of(store).connection.wait_connected()
                await store.read("vm")
                # Commits form groups only while another request is in flight.
                connection_of(store).connection.limiter._reserved["another"] = 1
                vms = [f"{attempt}-{number}" for number in range(16)]
                commits = (store.commit(vm, ABSENT, b"x" * 10_000, session, ()) for vm in vms)
                replies = await asyncio.gather(*commits, return_exceptions=True)
                if all(isinstance(reply, Committed) for reply in replies):
                    break
            assert attempt == 1

    asyncio.run(scenario())


def commit_ten_records(store: Store, session: str) -> None:
    for number in range(10):
        assert isinstance(store.commit(f"vm-{number}", ABSENT, b"x", session, ()), Committed)


def test_disconnect_during_the_size_check_is_not_mistaken_for_a_limit(
    proxy: Proxy, proxy_hosts: str, open_zookeeper: Open
) -> None:
    # The first connect sends a long path of "x" to test the server's request size limit. Drop
    # the request that contains these bytes.
    proxy.drop_next_request(holding=b"x" * 1000)
    store = open_zookeeper(proxy_hosts)
    assert proxy.dropped.is_set()
    assert store.keep_alive(store.open_session(TTL, "me"))


@pytest.mark.third_tier
def test_commit_succeeds_after_many_large_log_entries(hosts: str, open_zookeeper: Open) -> None:
    """The entries appended since the last commit exceed the server's size limit for one request."""
    store, other = open_zookeeper(hosts), open_zookeeper(hosts)
    session = store.open_session(TTL, "me")
    version = committed(store, "vm", b"value", session)
    entry = "ディスク".encode() * 300
    for _ in range(100):
        assert store.keep_alive(session)
        record = store.append("vm", entry, session)
    assert isinstance(record, Versioned)
    assert record.value == b"value" + b"\n%d %b" % (version, entry) * 100
    assert other.read("vm") == record
    other_session = other.open_session(TTL, "you")
    assert isinstance(other.commit("vm", record.version, None, other_session, ()), Committed)
    assert list(store.scan()) == []
    assert store.keep_alive(session)


@pytest.mark.third_tier
def test_exceeded_quota_and_connection_limit_are_named_in_errors(
    spawn_zookeeper: Spawn, open_zookeeper: Open
) -> None:
    node = spawn_zookeeper({"maxClientCnxns": "2"}, jvm="-Dzookeeper.enforceQuota=true")
    store = open_zookeeper(node.hosts)
    session = store.open_session(TTL, "me")
    # A hard limit of three nodes, which the ten records exceed.
    node.cli("setquota", "-N", "3", connection_of(store).layout.vms)
    with pytest.raises(BackendUnavailable, match=r"a quota is exceeded: run listquota") as caught:
        commit_ten_records(store, session)
    # The commit is known not to have been applied.
    assert not caught.value.unanswered
    with pytest.raises(BackendUnavailable, match="quota"):
        open_zookeeper(node.hosts)
    second = open_zookeeper(f"{node.hosts}/elsewhere")
    with pytest.raises(BackendUnavailable, match="maxClientCnxns"):
        open_zookeeper(node.hosts, timeout=1.0)

    def advice() -> list[str]:
        """Return the advice of ``distjob doctor`` about connections closed without a response."""
        assert backend.examine is not None
        return [
            finding.advice
            for finding in backend.examine(second)
            if "without a response" in finding.what
        ]

    # One of the two connections may drop briefly, so that the doctor's is accepted. Retry.
    until(lambda: any("maxClientCnxns" in text for text in advice()))
