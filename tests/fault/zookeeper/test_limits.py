"""Servers that were wiped, and servers that do not take what is asked of them: each is told."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import pytest

from distjob.errors import BackendUnavailable, ConfigError
from distjob.store import ABSENT, Committed, Store, Versioned
from distjob.testing.contract import committed, try_until
from distjob.testing.contract.faults.proxy import Proxy
from distjob_zookeeper import backend
from distjob_zookeeper.layout import Layout
from support.backends.data_loss import open_after_data_loss
from support.backends.zookeeper import TTL, Open, kazoo_of, source_of
from support.servers import ZookeeperNode
from support.wait import until

if TYPE_CHECKING:
    from kazoo.client import KazooClient

Spawn = Callable[..., ZookeeperNode]


def test_servers_that_were_wiped_under_a_store(
    zookeeper_server: ZookeeperNode, opened: Open
) -> None:
    """kazoo has seen a later zxid, and is not let in again; tokens go on rising."""
    ttl = 3.0
    store = opened(zookeeper_server.hosts, ttl)
    me = store.open_session(ttl, "me")
    for number in range(50):
        last = committed(store, f"vm-{number}", b"x", me)
    before = kazoo_of(store)
    zookeeper_server.wipe()
    zookeeper_server.start()
    again = try_until(lambda: store.open_session(ttl, "again"))
    assert kazoo_of(store) is not before
    assert not store.keep_alive(me)
    assert list(store.scan()) == []
    assert committed(store, "vm-0", b"y", again) > last


def test_a_namespace_that_was_removed_under_a_store(
    hosts: str, opened: Open, admin: KazooClient, layout: Layout
) -> None:
    """And made again by another: each goes by the base that its session began with."""
    store = opened(hosts)
    me = store.open_session(TTL, "me")
    committed(store, "vm", b"x", me)
    admin.delete(layout.root, recursive=True)
    other = opened(hosts)
    last = committed(other, "vm", b"y", other.open_session(TTL, "you"))
    again = open_after_data_loss(store, TTL, "again")
    assert store.read("vm").version == last
    assert committed(store, "vm", b"z", again) > last


def test_a_server_that_takes_little_at_once(spawn_zookeeper: Spawn, opened: Open) -> None:
    node = spawn_zookeeper(jvm="-Djute.maxbuffer=100000")
    with pytest.raises(ConfigError, match=r"1040000 bytes, so jobs.*jute\.maxbuffer"):
        opened(node.hosts)


def fill(store: Store, me: str) -> None:
    for number in range(10):
        assert isinstance(store.commit(f"vm-{number}", ABSENT, b"x", me, ()), Committed)


def test_a_connection_that_is_lost_at_the_wrong_moment_says_nothing_of_limits(
    proxy: Proxy, through: str, opened: Open
) -> None:
    proxy.drop_next_request(holding=b"x" * 1000)
    store = opened(through)
    assert proxy.dropped.is_set()
    assert store.keep_alive(store.open_session(TTL, "me"))


@pytest.mark.second_tier
def test_a_long_line_keeps_nobody_from_committing(hosts: str, opened: Open) -> None:
    """What a thousand have appended since the last commit is more than a server takes at once."""
    store, other = opened(hosts), opened(hosts)
    me = store.open_session(TTL, "me")
    version = committed(store, "vm", b"value", me)
    line = "ディスク".encode() * 300
    for _ in range(100):
        assert store.keep_alive(me)
        found = store.append("vm", line, me)
    assert isinstance(found, Versioned)
    assert found.value == b"value" + b"\n%d %b" % (version, line) * 100
    assert other.read("vm") == found
    you = other.open_session(TTL, "you")
    assert isinstance(other.commit("vm", found.version, None, you, ()), Committed)
    assert list(store.scan()) == []
    assert store.keep_alive(me)


@pytest.mark.second_tier
def test_quotas_and_a_host_with_too_many_connections(spawn_zookeeper: Spawn, opened: Open) -> None:
    node = spawn_zookeeper({"maxClientCnxns": "2"}, jvm="-Dzookeeper.enforceQuota=true")
    store = opened(node.hosts)
    me = store.open_session(TTL, "me")
    node.cli("setquota", "-N", "3", source_of(store).layout.vms)
    with pytest.raises(BackendUnavailable, match=r"a quota is exceeded: run listquota") as caught:
        fill(store, me)
    assert not caught.value.unanswered
    with pytest.raises(BackendUnavailable, match="quota"):
        opened(node.hosts)
    second = opened(f"{node.hosts}/elsewhere")
    with pytest.raises(BackendUnavailable, match="maxClientCnxns"):
        opened(node.hosts, timeout=1.0)

    def advice() -> list[str]:
        assert backend.examine is not None
        return [
            found.advice for found in backend.examine(second) if "without a response" in found.what
        ]

    # One of the two connections may be cut for a moment, which makes room.
    until(lambda: any("maxClientCnxns" in told for told in advice()))
