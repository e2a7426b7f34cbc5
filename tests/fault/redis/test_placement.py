"""Claims on a VM when the network loses or delays their commit.

A claim records that a VM's guest runs on a host, and a VM's placement is the set of its claims.
``Host.start(vm, name)`` makes a claim, or raises `WrongHost` if another host has one.
"""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from distjob import Client, WrongHost
from distjob.placement.host import Host
from distjob.testing.tcp_proxy import Proxy
from distjob_redis import RedisSettings
from support.backends.redis import open_blocking_store
from support.wait import until

TTL = 600.0
CLAIM = b'"claims"'
"""These bytes identify the request that commits a claim."""


@pytest.fixture(autouse=True)
def patience(monkeypatch: pytest.MonkeyPatch) -> None:
    """Retry for long enough on a busy machine."""
    monkeypatch.setattr("distjob.protocol.retry.RETRY_PERIOD", 60.0)
    monkeypatch.setattr("distjob.protocol.retry.GRACE", 60.0)


@pytest.fixture
def proxy(redis_server) -> Iterator[Proxy]:
    with Proxy((redis_server.host, redis_server.port)) as proxy:
        yield proxy


def connect(url: str, namespace: str) -> Client:
    section = RedisSettings(url=url, timeout=60.0)
    return Client(open_blocking_store(section, namespace, TTL), ttl=TTL)


@pytest.fixture
def a(redis_server, proxy, fresh_namespace) -> Iterator[Host]:
    """Provide a host that reaches Redis through the proxy."""
    url = redis_server.url.replace(f"{redis_server.host}:{redis_server.port}", proxy.address)
    with connect(url, fresh_namespace) as client:
        yield Host(client, "a")


@pytest.fixture
def b(redis_server, fresh_namespace) -> Iterator[Host]:
    with connect(redis_server.url, fresh_namespace) as client:
        yield Host(client, "b")


@pytest.mark.parametrize("fault", ["drop_next_request", "drop_next_reply"])
def test_a_claim_is_made_once_although_a_message_is_lost(a, b, proxy, fault) -> None:
    getattr(proxy, fault)(CLAIM)
    a.start("vm", "web-1")
    assert proxy.dropped.is_set()
    assert b.client.placement("vm").hosts == ("a",)


def test_a_delayed_claim_loses_to_a_claim_that_was_made_meanwhile(a, b, proxy) -> None:
    proxy.hold_next_request(CLAIM)
    with ThreadPoolExecutor() as pool:
        start = pool.submit(a.start, "vm", "web-1")
        until(lambda: proxy._held)
        b.start("vm", "web-1")
        proxy.cut()
        with pytest.raises(WrongHost, match="is on host 'b'"):
            start.result()


def test_a_delayed_claim_does_not_appear_after_the_guest_has_stopped(a, b, proxy) -> None:
    """The placement is absent again, so a version check alone would accept the delayed commit."""
    proxy.hold_next_request(CLAIM)
    with ThreadPoolExecutor() as pool:
        start = pool.submit(a.start, "vm", "web-1")
        until(lambda: proxy._held)
        proxy.cut()
        start.result()
    a.release("vm")
    [(_, server, commit)] = proxy._held
    server.settimeout(60)
    server.sendall(commit)
    assert server.recv(1)  # Redis has answered the commit
    assert b.client.placements() == []


def test_a_claim_is_made_with_a_new_session_if_the_old_one_has_ended(a, b) -> None:
    b.client._store.close_session(a.client._state.session.id)
    a.start("vm", "web-1")
    assert b.client.placement("vm").hosts == ("a",)
