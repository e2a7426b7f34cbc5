"""Every connection to Redis or ZooKeeper sends TCP keep-alives before a NAT would forget it."""

from __future__ import annotations

import socket
from contextlib import closing
from functools import partial

import pytest

from distjob.config import opening
from distjob.testing.contract import try_until
from distjob.testing.sync_adapter import OnLoop
from distjob_redis import ClusterSettings, SentinelSettings
from distjob_redis.settings import _WithFactory
from distjob_zookeeper import ZookeeperSettings
from support.backends.redis import with_arguments

TTL = 20.0


@pytest.fixture(params=["blocking", "asyncio"])
def idle_times(request, fresh_namespace, monkeypatch):
    """A function that opens a session, and returns after how many seconds its sockets probe."""
    sockets, connect = [], socket.socket.connect

    def record(sock, address):
        sockets.append(sock)
        connect(sock, address)

    def idle_times(kind, section):
        monkeypatch.setattr(socket.socket, "connect", record)
        arguments = kind, section, fresh_namespace, TTL, 0
        if request.param == "asyncio":
            store = OnLoop(partial(opening.connect_async, *arguments))
        else:
            store = opening.connect(*arguments)
        with closing(store):
            try_until(lambda: store.open_session(TTL, "me"))  # also opens the subscriptions
            return {idle_time(sock) for sock in sockets if sock.fileno() >= 0}

    return idle_times


def idle_time(sock):
    if not sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE):
        return None
    return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE)


def without_times(module, options):
    """Return a client with the defaults of redis-py 5."""
    return module.Redis(**options, socket_keepalive_options=None)


@pytest.mark.parametrize("kind", ["server", "sentinel", "cluster"])
def test_redis_connections_probe_without_a_default_in_redis_py(kind, idle_times, request):
    servers = request.getfixturevalue(f"redis_{kind}")
    if kind == "server":
        where = {"url": servers.url}
    elif kind == "sentinel":
        where = {kind: SentinelSettings(hosts=tuple(node.address for node in servers.watchers))}
    else:
        where = {kind: ClusterSettings(hosts=tuple(node.address for node in servers.nodes))}
    assert idle_times("redis", _WithFactory(**where, timeout=10, make=without_times)) == {30}


def test_partial_of_a_redis_client_keeps_its_own_times(idle_times, redis_server):
    kind = with_arguments("threads", socket_keepalive_options={socket.TCP_KEEPIDLE: 77})
    assert idle_times("redis", kind(url=redis_server.url, timeout=10)) == {77}


def test_zookeeper_connection_probes(idle_times, zookeeper_server):
    section = ZookeeperSettings(hosts=zookeeper_server.address, timeout=10)
    assert idle_times("zookeeper", section) == {30}
