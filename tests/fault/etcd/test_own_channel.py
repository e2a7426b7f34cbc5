"""gRPC channels that the application supplies with ``client=``.

`received` waits for an event, and fails on a timeout. `failed` asserts `BackendUnavailable` and
returns the error, which is ``unanswered`` if the request may have been applied.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from typing import Any

import grpc
import grpc.aio
import pytest

import distjob.aio
from distjob import Job
from distjob.errors import ConfigError
from distjob.store import ABSENT, Committed, Store, Woken
from distjob.testing.contract import try_until
from distjob.testing.contract.faults.base import failed
from distjob.testing.tcp_proxy import Proxy
from distjob_etcd import EtcdSettings
from distjob_etcd.client.members import REVOKE
from distjob_etcd.settings import _WithClient
from support.backends.etcd import (
    TTL,
    check_ranges_and_stages,
    commit_waking,
    open_etcd,
    received,
    store_on_channel,
)
from support.closing import closing_all
from support.servers import EtcdNode


class RecordingInterceptor(grpc.UnaryUnaryClientInterceptor, grpc.StreamStreamClientInterceptor):
    """Records the called methods. Stands in for an interceptor that adds credentials."""

    def __init__(self) -> None:
        self.seen: set[str] = set()

    def intercept_unary_unary(self, continuation: Any, details: Any, request: Any) -> Any:
        self.seen.add(details.method)
        return continuation(details, request)

    def intercept_stream_stream(self, continuation: Any, details: Any, requests: Any) -> Any:
        self.seen.add(details.method)
        return continuation(details, requests)


def test_requests_and_watch_pass_through_the_interceptors_of_the_channel(
    etcd_server: EtcdNode, fresh_namespace: str
) -> None:
    """Uses the ordinary `distjob.connect`, as docs/reference/backends.md describes."""
    interceptor = RecordingInterceptor()
    settings = {
        "namespace": fresh_namespace,
        "etcd": {"endpoints": [etcd_server.address]},
        "disposable": True,
    }
    with (
        grpc.intercept_channel(grpc.insecure_channel(etcd_server.address), interceptor) as channel,
        distjob.connect(settings, client=channel) as jobs,
        jobs.begin("vm", Job.MODIFY) as lease,
    ):
        lease.check()
    assert interceptor.seen >= {"/etcdserverpb.KV/Txn", "/etcdserverpb.Watch/Watch"}


class AsyncRecordingInterceptor(grpc.aio.StreamStreamClientInterceptor):
    """Records the methods of streaming calls on an asyncio channel."""

    def __init__(self) -> None:
        self.seen: list[bytes] = []

    async def intercept_stream_stream(self, continuation: Any, details: Any, requests: Any) -> Any:
        self.seen.append(details.method)
        return await continuation(details, requests)


@pytest.mark.parametrize("api", ["asyncio"])  # the id selects the group of workers for grpc.aio
def test_watch_through_an_interceptor_resumes_after_a_disconnect(
    api: str, proxy: Proxy, fresh_namespace: str
) -> None:
    interceptor = AsyncRecordingInterceptor()
    with store_on_channel(api, proxy.address, fresh_namespace, interceptors=[interceptor]) as store:
        session = store.open_session(TTL, "me")
        assert received(store, session, Woken("vm", commit_waking(store, session), b"woken"))
        proxy.cut()
        version = try_until(lambda: commit_waking(store, session))
        assert received(store, session, Woken("vm", version, b"woken"))
    assert interceptor.seen[:2] == [b"/etcdserverpb.Watch/Watch"] * 2


# At connect, the store finds the server's minimum TTL by granting and revoking a probe lease.
class DoubleRevokeInterceptor(grpc.UnaryUnaryClientInterceptor):
    """Sends each lease revocation twice, as if the lease had already expired on a slow host."""

    def intercept_unary_unary(self, continuation: Any, details: Any, request: Any) -> Any:
        if details.method == REVOKE:
            continuation(details, request).result()
        return continuation(details, request)


def test_connect_succeeds_if_the_minimum_ttl_probe_lease_has_expired(
    etcd_server: EtcdNode, fresh_namespace: str
) -> None:
    plain = grpc.insecure_channel(etcd_server.address)
    with (
        grpc.intercept_channel(plain, DoubleRevokeInterceptor()) as channel,
        contextlib.closing(open_etcd(_WithClient(client=channel), fresh_namespace)) as store,
    ):
        assert store.guarantees.shortest_ttl >= 1


@pytest.fixture
def open_with_client(fresh_namespace: str) -> Iterator[Callable[[Any], Store]]:
    """Yield a function that opens a store on a channel that the test supplies."""

    def open_with_client(client: Any) -> Store:
        return open_etcd(_WithClient(client=client, timeout=5.0), fresh_namespace)

    yield from closing_all(open_with_client)


def test_supplied_channel_is_shared_and_not_closed(
    etcd_server: EtcdNode, open_with_client: Callable[[Any], Store]
) -> None:
    with grpc.insecure_channel(etcd_server.address) as channel:
        for _ in range(2):
            store = open_with_client(channel)
            session = store.open_session(TTL, "me")
            assert store.keep_alive(session)
            store.close()
        store = open_with_client(channel)
        channel.close()
        error = failed(lambda: store.commit("vm", ABSENT, b"x", session, ()))
        assert not error.unanswered
        assert "the channel was closed" in str(error)


def test_channel_with_retries_does_not_send_a_commit_twice(
    proxy: Proxy, open_with_client: Callable[[Any], Store]
) -> None:
    with grpc.insecure_channel(proxy.address) as channel:
        store = open_with_client(channel)
        session = store.open_session(TTL, "me")
        first = store.commit("vm", ABSENT, b"one", session, ())
        assert isinstance(first, Committed)
        for _ in range(5):
            proxy.drop_next_reply(to=b"/vm/vm")
            assert failed(lambda: store.commit("vm", first.version, b"two", session, ())).unanswered
            if (second := store.read("vm")).version != first.version:
                break
        assert second.value == b"two"
        assert second.version == first.version + 1
        store.close()


def test_large_wakeup_backlog_arrives_in_fragments(
    proxy: Proxy,
    etcd_server: EtcdNode,
    open_with_client: Callable[[Any], Store],
    fresh_namespace: str,
) -> None:
    """After the disconnect, the backlog exceeds the message size limit of the supplied channel."""
    section = EtcdSettings(endpoints=(etcd_server.address,))
    with (
        contextlib.closing(open_etcd(section, fresh_namespace)) as direct,
        grpc.insecure_channel(proxy.address) as channel,
    ):
        store = open_with_client(channel)
        session, other = store.open_session(60.0, "me"), direct.open_session(60.0, "other")
        proxy.refuse()
        version, value = ABSENT, b"x" * 60_000
        for _ in range(100):
            reply = direct.commit("vm", version, value, other, (session,))
            assert isinstance(reply, Committed)
            version = reply.version
        proxy.accept()
        events = received(store, session, Woken("vm", version, value))
        assert len([event for event in events if isinstance(event, Woken)]) == 100
        store.close()


def test_scan_uses_smaller_pages_on_a_channel_with_a_small_message_limit(
    etcd_server: EtcdNode, open_with_client: Callable[[Any], Store]
) -> None:
    options = [("grpc.max_receive_message_length", 100_000)]
    with grpc.insecure_channel(etcd_server.address, options) as channel:
        store = open_with_client(channel)
        session = store.open_session(TTL, "me")
        for number in range(20):
            store.commit(f"vm-{number}", ABSENT, b"x" * 30_000, session, ())
        assert len(list(store.scan())) == 20
        store.close()


def test_ranges_and_stages_work_on_a_channel_with_a_small_message_limit(
    etcd_server: EtcdNode, open_with_client: Callable[[Any], Store], fresh_namespace: str
) -> None:
    etcd_server.cli("put", f"distjob/{fresh_namespace}/format", "3 1")
    options = [("grpc.max_receive_message_length", 100_000)]
    with (
        grpc.insecure_channel(etcd_server.address, options) as channel,
        contextlib.closing(open_with_client(channel)) as store,
    ):
        check_ranges_and_stages(store)


def test_blocking_channel_is_rejected_on_asyncio(etcd_server: EtcdNode) -> None:
    async def steps() -> None:
        with (
            grpc.insecure_channel(etcd_server.address) as channel,
            pytest.raises(ConfigError, match=r"needs a grpc\.aio channel"),
        ):
            await distjob.aio.connect(f"etcd://{etcd_server.address}", client=channel)

    asyncio.run(steps())


_OTHER_LIBRARY_SCRIPT = """
import sys
import {first}, {second}
import pyetcd
from distjob.config import Settings, open_backend
from distjob_etcd.settings import _WithClient
host, _, port = sys.argv[1].rpartition(":")
client = pyetcd.client(host=host, port=int(port))
section = _WithClient(client=client)
settings = Settings(backend="etcd", namespace=sys.argv[2], section=section, disposable=True)
store = open_backend(settings)
session = store.open_session(10.0, "me")
reply = store.commit("vm", 0, b"x", session, (session,))
assert [event.version for event in store.receive(session, 5.0)] == [reply.version]
store.close()
client.put("distjob-test", "still open")
assert client.get("distjob-test")[0] == b"still open"
client.delete("distjob-test")
"""


@pytest.mark.third_tier
@pytest.mark.parametrize("distjob_first", [True, False])
def test_store_shares_the_client_of_another_etcd_library(
    etcd_server: EtcdNode, fresh_namespace: str, distjob_first: bool
) -> None:
    """Both libraries register an rpc.proto with protobuf. The supplied client must stay open."""
    first, second = ("distjob_etcd.store_connection", "pyetcd")[:: 1 if distjob_first else -1]
    script = _OTHER_LIBRARY_SCRIPT.format(first=first, second=second)
    subprocess.run(
        [sys.executable, "-c", script, etcd_server.address, fresh_namespace],
        timeout=30,
        check=True,
        env=os.environ,
    )
