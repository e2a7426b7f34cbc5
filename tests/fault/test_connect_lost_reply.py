"""``connect`` survives the loss of any one reply, and makes no attempt that cannot help."""

import asyncio
import itertools
import os
import threading
from contextlib import closing

import pytest

import distjob
from distjob import BackendUnavailable
from distjob._util import failover
from distjob.testing.tcp_proxy import Proxy
from support.fixtures.stores import create_namespace
from support.servers import free_port
from support.wait import until

pytestmark = pytest.mark.timeout(300)


class LossyProxy(Proxy):
    """Loses the reply to the request with the number ``lost``, counted from 1."""

    def __init__(self, server, lost, *, hangs):
        super().__init__((server.host, server.port))
        self._lost, self._keep_open = lost, hangs

    def _should_drop(self, sock, data):
        if sock in self._clients and self.requests == self._lost:
            self._drop_reply_pattern = b""
        return super()._should_drop(sock, data)


@pytest.fixture(params=["redis", "etcd", "zookeeper"])
def kind(request):
    return request.param


@pytest.fixture
def server(kind, request):
    return request.getfixturevalue(f"{kind}_server")


@pytest.fixture
def settings_for(kind, fresh_namespace):
    def settings_for(address, **keys):
        sections = {
            "redis": {"url": f"redis://{address}"},
            "etcd": {"endpoints": [address]},
            "zookeeper": {"hosts": address},
        }
        return {"namespace": fresh_namespace, "session": {"ttl": 30}, kind: sections[kind] | keys}

    return settings_for


@pytest.fixture(params=["blocking", "asyncio"])
def connect(request):
    """A function that opens a client, calls ``then`` and closes the client."""

    def connect(settings, then=lambda: None):
        with distjob.connect(settings):
            return then()

    async def connect_async(settings, then=lambda: None):
        async with distjob.aio.connect(settings):
            return then()

    if request.param == "blocking":
        return connect
    return lambda *arguments: asyncio.run(connect_async(*arguments))


@pytest.fixture
def delays(monkeypatch):
    """The decision after each failed attempt: the delay of the next one, or None."""
    seen, decide = [], failover.Retries.delay_after

    def record(retries, error):
        seen.append(delay := decide(retries, error))
        return delay

    monkeypatch.setattr(failover.Retries, "delay_after", record)
    return seen


def descriptors():
    return len(os.listdir("/proc/self/fd"))  # noqa: PTH208


@pytest.mark.parametrize("loss", ["closed", pytest.param("silent", marks=pytest.mark.third_tier)])
def test_connect_survives_the_loss_of_each_reply(server, settings_for, connect, loss, delays):
    connect(create_namespace(settings_for(server.address)))
    threads, files = set(threading.enumerate()), descriptors()
    failures = {}
    for lost in itertools.count(1):
        with LossyProxy(server, lost, hangs=loss == "silent") as proxy:

            def stop_losing(proxy=proxy):
                proxy._lost = None
                return proxy.requests

            try:
                requests = connect(settings_for(proxy.address), stop_losing)
            except BackendUnavailable as error:
                failures[lost] = str(error)
                continue
        if requests < lost:
            break
    assert failures == {}
    assert delays, "no loss has failed an attempt"
    until(lambda: set(threading.enumerate()) <= threads and descriptors() <= files)


@pytest.mark.third_tier
def test_frozen_server_is_reported_after_the_second_attempt(server, settings_for, connect, delays):
    with closing(Proxy((server.host, server.port))) as proxy:
        proxy.stall()
        with pytest.raises(BackendUnavailable):
            connect(settings_for(proxy.address, timeout=0.5))
    assert delays == [0.0, None]


def test_refused_connection_gets_one_attempt(settings_for, connect, delays):
    with pytest.raises(BackendUnavailable):
        connect(settings_for(f"127.0.0.1:{free_port()}", timeout=0.5))
    assert delays == [None]
