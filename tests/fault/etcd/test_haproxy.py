"""Jobs behind HAProxy in ``mode http``, whose connection to etcd breaks during a write.

HAProxy then resets the client's stream with REFUSED_STREAM, although it has forwarded the request.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import grpc
import pytest

from distjob import Client, Job
from distjob.testing.sync_adapter import ProxyClient
from distjob.testing.tcp_proxy import Proxy
from distjob_etcd import EtcdSettings
from support.backends.etcd import open_async_etcd, open_etcd
from support.backends.own_client import section_with_client
from support.servers import EtcdNode, proxies
from support.wait import until

pytestmark = pytest.mark.third_tier

TTL = 60.0
VM = "vm-1"
WRITE = b"/vm/vm-1/value"
"""A read does not contain this key, because it names only the range of the VM's keys."""


@pytest.fixture
def haproxy(proxy: Proxy) -> Iterator[str]:
    """Yield the address of a HAProxy that reaches etcd through ``proxy``."""
    with proxies.haproxy(proxy.address) as front:
        yield front.address


@pytest.fixture(params=["blocking", "asyncio", "grpcio"])
def client(request: pytest.FixtureRequest, haproxy: str, fresh_namespace: str) -> Iterator[Any]:
    with contextlib.ExitStack() as stack:
        section = EtcdSettings(endpoints=(haproxy,))
        if request.param == "grpcio":
            channel = stack.enter_context(grpc.insecure_channel(haproxy))
            section = section_with_client("etcd", section, channel)
        arguments = section, fresh_namespace, TTL
        if request.param == "asyncio":
            client: Any = ProxyClient(partial(open_async_etcd, *arguments), ttl=TTL)
        else:
            client = Client(open_etcd(*arguments), ttl=TTL)
        with client:
            yield client


def test_end_succeeds_if_its_reply_is_lost(client: Any, proxy: Proxy) -> None:
    lease = client.begin(VM, Job.MODIFY)
    proxy.drop_next_reply(to=WRITE)
    lease.end()
    assert proxy.dropped.is_set()
    assert client.status(VM).idle


def test_delayed_begin_is_not_applied_after_the_job_has_ended(
    client: Any, proxy: Proxy, etcd_server: EtcdNode
) -> None:
    proxy.hold_next_request(holding=WRITE)
    with ThreadPoolExecutor(1) as pool:
        begin = pool.submit(client.begin, VM, Job.MODIFY)
        assert proxy.holding.wait(TTL)
        proxy.cut()
        begin.result().end()
    before = int(etcd_server.status()["raftAppliedIndex"])
    proxy.release()
    until(lambda: int(etcd_server.status()["raftAppliedIndex"]) > before)
    assert client.status(VM).idle
