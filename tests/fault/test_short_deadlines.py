"""A call with little time leaves its connection open, but a client still leaves a silent server."""

from __future__ import annotations

import socket
import threading
from contextlib import ExitStack, closing, contextmanager
from functools import partial

import pytest

from distjob._util import clock, deadline
from distjob.config import load, open_backend, open_backend_async
from distjob.errors import BackendUnavailable
from distjob.store import ABSENT
from distjob.testing.contract import committed, try_until
from distjob.testing.sync_adapter import OnLoop
from distjob.testing.tcp_proxy import Proxy
from distjob_redis import subscription
from support.backends.redis import APIS, connection_of, open_store, run_command
from support.wait import until

TTL = 24.0
BOTH_STORES = pytest.mark.parametrize("kind", ["redis", "zookeeper"])


@pytest.fixture
def proxy(kind, request):
    server = request.getfixturevalue(f"{kind}_server")
    with Proxy((server.host, server.port)) as proxy:
        yield proxy


@pytest.fixture
def sockets(proxy, monkeypatch):
    """The sockets that have connected to the proxy."""
    found, connect = [], socket.socket.connect

    def record(sock, address):
        if address == ("127.0.0.1", proxy.port):
            found.append(sock)
        connect(sock, address)

    monkeypatch.setattr(socket.socket, "connect", record)
    return found


@pytest.fixture(params=["blocking", "asyncio"])
def connect(kind, proxy, sockets, fresh_namespace, request):
    """A function that opens a store through the proxy, with the given request timeout."""
    where = {"url": f"redis://{proxy.address}"} if kind == "redis" else {"hosts": proxy.address}
    with ExitStack() as stack:

        def connect(timeout):
            section = {**where, "timeout": timeout}
            settings = load(
                {
                    kind: section,
                    "namespace": fresh_namespace,
                    "session": {"ttl": TTL},
                    "disposable": True,
                }
            )
            if request.param == "asyncio":
                store = OnLoop(partial(open_backend_async, settings))
            else:
                store = open_backend(settings)
            stack.callback(store.close)
            stack.callback(proxy.flow)
            return store

        yield connect


@contextmanager
def failing_within(seconds):
    """Give the calls of the block a deadline, and expect them to fail."""
    with deadline.suspended():
        deadline.wait_until(clock.monotonic() + seconds)
        with pytest.raises(BackendUnavailable):
            yield


def still_open(sockets):
    return {sock for sock in sockets if sock.fileno() >= 0}


@BOTH_STORES
@pytest.mark.parametrize("call", ["read", "settle"])
def test_short_deadline_closes_no_connection(call, connect, proxy, sockets):
    store = connect(timeout=20)
    session = store.open_session(TTL, "me")
    version = committed(store, "vm", b"value", session)
    before, threads = still_open(sockets), set(threading.enumerate())
    proxy.stall()
    with failing_within(0.8):
        store.read("other") if call == "read" else store.settle(session)
    proxy.flow()
    until(lambda: all(new.name != "distjob-redis" for new in {*threading.enumerate()} - threads))
    assert store.read("vm").version == version, "the late reply must not answer the next call"
    assert store.keep_alive(session)
    assert before
    assert before <= still_open(sockets)


@BOTH_STORES
def test_client_with_only_short_calls_leaves_a_silent_connection(connect, proxy, sockets):
    store = connect(timeout=3)
    try_until(lambda: store.open_session(TTL, "me"))
    before = still_open(sockets)
    proxy.stall()

    def has_left():
        with failing_within(0.2):
            store.read("vm")
        return before - still_open(sockets)

    until(has_left, 20)  # kazoo itself waits for two thirds of its session timeout
    proxy.flow()
    assert try_until(lambda: store.read("vm")).version == ABSENT


@pytest.mark.parametrize("kind", ["zookeeper"])
def test_renewal_waits_only_for_the_rest_of_a_silent_servers_timeout(connect, proxy):
    store = connect(timeout=6)
    session = store.open_session(TTL, "me")
    proxy.stall()
    with failing_within(5):
        store.read("vm")
    with pytest.raises(BackendUnavailable) as caught:
        store.keep_alive(session)
    assert "did not answer within" not in str(caught.value)


@pytest.mark.parametrize("kind", ["redis"])
def test_subscription_may_take_the_whole_request_timeout(connect, proxy, monkeypatch):
    proxy.delay = 0.02
    monkeypatch.setattr(subscription, "SUBSCRIBE_TIMEOUT", 0.0)
    assert connect(timeout=20).open_session(TTL, "me")


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("kind", ["sentinel", "cluster"])
def test_short_deadline_starts_no_search_for_the_primary(kind, api, request, fresh_namespace):
    servers = request.getfixturevalue(f"redis_{kind}")
    hosts = [node.address for node in (servers.watchers if kind == "sentinel" else servers.nodes)]
    settings = load({"redis": {kind: {"hosts": hosts}, "timeout": 10}, "disposable": True})
    with closing(open_store(api, settings.section, fresh_namespace)) as store:
        session = try_until(lambda: store.open_session(TTL, "me"))
        router = connection_of(store).router
        [primary] = [node for node in servers.nodes if node.address == router._current.name]
        discoveries = router._attempts
        run_command(primary, "CLIENT", "PAUSE", "10000", "WRITE")
        try:
            with failing_within(0.2):
                store.settle(session)
        finally:
            run_command(primary, "CLIENT", "UNPAUSE")
        store.read("vm")
        assert router._attempts == discoveries
