"""Fixtures and helpers for the ZooKeeper tests: stores, a fault proxy and a plain kazoo client."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import pytest
from kazoo.client import KazooClient

from distjob.backend.wrappers import Blocking
from distjob.config import opening
from distjob.testing.tcp_proxy import Proxy
from distjob_zookeeper import ZookeeperSettings
from distjob_zookeeper.layout import Layout
from distjob_zookeeper.store_connection import ZookeeperStoreConnection
from support.backends.own_client import section_with_client
from support.closing import closing_all
from support.servers import ZookeeperNode, wait_for

TTL = 10.0
Open = Callable[..., Blocking]


@pytest.fixture
def proxy(zookeeper_server: ZookeeperNode) -> Iterator[Proxy]:
    """Yield a fault-injecting TCP proxy in front of the ZooKeeper server."""
    with Proxy((zookeeper_server.host, zookeeper_server.port)) as proxy:
        yield proxy


@pytest.fixture
def proxy_hosts(proxy: Proxy) -> str:
    """Return the ``hosts`` setting that connects through the proxy."""
    return f"127.0.0.1:{proxy.port}"


@pytest.fixture
def hosts(zookeeper_server: ZookeeperNode) -> str:
    """Return the ``hosts`` setting that connects directly to the server."""
    return zookeeper_server.hosts


@pytest.fixture
def open_zookeeper(fresh_namespace: str) -> Iterator[Open]:
    """Yield ``open_zookeeper(hosts, ttl, client, **settings)``, which opens a blocking store.

    All stores share the test's namespace and are closed after the test. ``client`` holds the
    keyword arguments of the user's `KazooClient`.
    """

    def open_zookeeper(
        hosts: str, ttl: float = TTL, client: dict[str, Any] | None = None, **settings: Any
    ) -> Blocking:
        settings = {"timeout": min(2.0, ttl), **settings}
        section = ZookeeperSettings(hosts=hosts, **settings)
        if client is not None:
            section = section_with_client("zookeeper", section, partial(KazooClient, **client))
        store = opening.connect("zookeeper", section, fresh_namespace, ttl)
        assert isinstance(store, Blocking)
        return store

    yield from closing_all(open_zookeeper)


@pytest.fixture
def admin(hosts: str) -> Iterator[KazooClient]:
    """Yield a plain kazoo client, with which a test inspects and changes nodes directly."""
    client = KazooClient(hosts=hosts)
    client.start()
    yield client
    client.stop()
    client.close()


@pytest.fixture
def layout(fresh_namespace: str) -> Layout:
    """Return the node paths of the test's namespace."""
    return Layout(fresh_namespace)


@pytest.fixture
def no_thread_left(zookeeper_server: ZookeeperNode) -> Iterator[None]:
    """Check that all threads which the test started have ended after it."""
    before = set(threading.enumerate())
    yield
    wait_for(lambda: set(threading.enumerate()) <= before, "all threads ended", 5.0)


def connection_of(store: Any) -> ZookeeperStoreConnection:
    """Return the `ZookeeperStoreConnection` of a blocking or asyncio store."""
    store_connection = getattr(store, "operations", store).connection
    assert isinstance(store_connection, ZookeeperStoreConnection)
    return store_connection


def kazoo_of(store: Any) -> KazooClient:
    """Return the store's current kazoo client."""
    return connection_of(store).connection.client


@contextmanager
def count_requests(store: Any) -> Iterator[list[Any]]:
    """Yield a list that collects the requests which the store sends inside the block."""
    client, sent = kazoo_of(store), []
    send = client._call

    def counting(request: object, result: object) -> object:
        sent.append(request)
        return send(request, result)

    client._call = counting
    try:
        yield sent
    finally:
        client._call = send


def nodes(admin: KazooClient, path: str) -> int:
    """Count all descendants of the node at ``path``."""
    below = [f"{path}/{name}" for name in admin.get_children(path)]
    return len(below) + sum(nodes(admin, one) for one in below)


def renew_for(store: Any, session: str, seconds: float, pause: float) -> None:
    """Renew a session every ``pause`` seconds, for ``seconds`` in total."""
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        assert store.keep_alive(session)
        time.sleep(pause)
