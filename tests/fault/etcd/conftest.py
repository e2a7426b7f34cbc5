"""Fixtures for the etcd fault tests: a fault proxy, and blocking or asyncio stores.

A test that uses `connect` runs twice: with a blocking store, and with an asyncio store on which
each call runs as a task.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

import pytest

from distjob.store import Store
from distjob.testing.sync_adapter import LoopThread, OnLoop
from distjob.testing.tcp_proxy import Proxy
from distjob_etcd import EtcdSettings
from support.backends.etcd import TTL, open_async_etcd, open_etcd
from support.closing import closing_all
from support.servers import EtcdNode

Open = Callable[[EtcdSettings, str, float], Store]
Connect = Callable[..., Store]


@pytest.fixture(params=["threads", "asyncio"])
def open_store(request: pytest.FixtureRequest) -> Iterator[Open]:
    """Yield a function that opens a store from settings, a namespace and a TTL.

    The caller must close the store.
    """
    if request.param == "threads":
        yield open_etcd
        return
    thread = LoopThread()
    # All stores share one loop, because older gRPC releases log errors if there are several.
    yield lambda section, namespace, ttl: OnLoop(
        partial(open_async_etcd, section, namespace, ttl), thread
    )
    leftovers = thread.close()
    assert not leftovers, leftovers


@pytest.fixture
def connect(open_store: Open, etcd_server: EtcdNode, fresh_namespace: str) -> Iterator[Connect]:
    """Yield a function that opens a store on the shared etcd server, or on the given addresses."""

    def connect(
        *addresses: str,
        ttl: float = TTL,
        timeout: float = 5.0,
        namespace: str = fresh_namespace,
    ) -> Store:
        endpoints = addresses or (etcd_server.address,)
        section = EtcdSettings(endpoints=endpoints, timeout=timeout)
        return open_store(section, namespace, ttl)

    yield from closing_all(connect)


@pytest.fixture
def proxy(etcd_server: EtcdNode) -> Iterator[Proxy]:
    """Yield a fault proxy in front of the shared etcd server."""
    with Proxy((etcd_server.host, etcd_server.port)) as proxy:
        yield proxy


@pytest.fixture
def proxied_store(proxy: Proxy, connect: Connect) -> Store:
    """Return a store that connects through the proxy."""
    return connect(proxy.address)
