"""Requests through nginx and HAProxy while they close connections with GOAWAY.

test_connect_failures.py has their refusals and outages, and tests/contract/test_etcd.py runs the
store contract through them.
"""

from __future__ import annotations

import asyncio
import signal
import socket
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import distjob.aio
from distjob.backend.runtime import run_sync
from distjob.backend.tasks import Tasks
from distjob.backend.threads import Threads
from distjob.store import ABSENT, Committed, Store, Versioned, Woken
from distjob_etcd import EtcdSettings
from distjob_etcd import rpc_pb2 as rpc
from distjob_etcd.client.call import Call
from distjob_etcd.client.channel import Http2Channel
from distjob_etcd.client.members import TXN, WATCH
from distjob_etcd.client.wire import Wire
from support.backends.etcd import commit_waking, received
from support.servers import EtcdNode
from support.servers.proxies import haproxy, nginx

TTL = 60.0
Connect = Callable[..., Store]


def test_burst_of_reads_outlasts_many_connections(
    etcd_server: EtcdNode, fresh_namespace: str
) -> None:
    async def burst(address: str) -> list[Any]:
        etcd = {"endpoints": [address], "timeout": TTL}
        settings = {
            "namespace": fresh_namespace,
            "etcd": etcd,
            "session": {"ttl": TTL},
            "disposable": True,
        }
        async with distjob.aio.connect(settings) as jobs:
            return await asyncio.gather(*(jobs.status(f"vm-{n}") for n in range(1000)))

    with nginx(etcd_server.address, "keepalive_requests 50;") as front:
        assert [status.idle for status in asyncio.run(burst(front.address))] == [True] * 1000


@pytest.mark.parametrize("runtime", [Threads, Tasks], ids=["threads", "asyncio"])
def test_waiting_calls_keep_their_order_and_are_queued_once(
    etcd_server: EtcdNode, monkeypatch: pytest.MonkeyPatch, runtime: Any
) -> None:
    """Only a call that was in flight at a GOAWAY, at most 4 of every 50, is started again."""
    calls, streams, started, sent = 500, 4, [], []
    start, open_stream, all_queued = Wire.start, Wire._open, threading.Event()
    data_to_send = Wire.data_to_send

    def note_start(wire: Wire, call: Call) -> None:
        started.append(call.request)
        start(wire, call)
        if len(started) == calls:
            all_queued.set()

    def send_when_all_are_queued(wire: Wire) -> bytes:
        return data_to_send(wire) if all_queued.is_set() else wire.http.data_to_send()

    monkeypatch.setattr(Wire, "start", note_start)
    monkeypatch.setattr(Wire, "data_to_send", send_when_all_are_queued)
    monkeypatch.setattr(Wire, "_open", lambda w, c: (sent.append(c.request), open_stream(w, c)))

    async def burst(address: str) -> list[Any]:
        channel = Http2Channel(address, EtcdSettings(timeout=TTL), runtime())
        reads = [rpc.RequestOp(request_range={"key": b"%d" % n}) for n in range(calls)]
        todo = [channel.call(TXN, rpc.TxnRequest(success=[read]), TTL, ()) for read in reads]
        try:
            if runtime is Tasks:
                return await asyncio.gather(*todo)
            with ThreadPoolExecutor(calls) as pool:
                return list(pool.map(run_sync, todo))
        finally:
            await channel.close()

    limits = f"keepalive_requests 50; http2_max_concurrent_streams {streams};"
    with nginx(etcd_server.address, limits) as front:
        assert all(response.succeeded for response in asyncio.run(burst(front.address)))
    assert len(started) <= calls + streams * (calls // 50 + 1)
    accepted = {request: place for place, request in enumerate(sent)}  # the last attempt counts
    delays = [accepted[request] - sent.index(request) for request in started[:calls]]
    assert max(delays) < calls / 2


@pytest.mark.parametrize("wakes", [False, True], ids=["in groups", "alone"])
def test_concurrent_commits_are_applied_once_while_connections_close(
    connect: Connect, etcd_server: EtcdNode, wakes: bool
) -> None:
    """A commit that was sent twice would find its own value, and return `Stale`."""
    with nginx(etcd_server.address, "keepalive_requests 3;") as front:
        store = connect(front.address, ttl=TTL, timeout=TTL)
        session = store.open_session(TTL, "me")

        def commit(vm: str) -> bool:
            reply = store.commit(vm, ABSENT, b"x", session, [session] * wakes)
            return isinstance(reply, Committed) and store.read(vm) == Versioned(reply.version, b"x")

        with ThreadPoolExecutor(20) as pool:
            assert all(pool.map(commit, (f"vm-{n}" for n in range(100))))
        store.close()


@pytest.mark.parametrize("requests", range(3, 13))
def test_connect_succeeds_whichever_request_is_the_last_of_a_connection(
    connect: Connect, etcd_server: EtcdNode, requests: int
) -> None:
    """With some of these limits, the last request is the watch."""
    with nginx(etcd_server.address, f"keepalive_requests {requests};") as front:
        store = connect(front.address, ttl=TTL, timeout=TTL)
        session = store.open_session(TTL, "me")
        assert received(store, session, Woken("vm", commit_waking(store, session), b"woken"))
        store.close()


class GoawayIgnoringWire(Wire):
    """Goes on sending after a GOAWAY, like a client that has not received it yet."""

    last_stream_id: int | None = None

    def on_goaway(self, last_stream_id: int, graceful: bool) -> None:
        assert graceful
        self.last_stream_id = last_stream_id


@pytest.mark.parametrize("start", [nginx, haproxy])
def test_proxy_forwards_no_request_that_its_goaway_excludes(
    start: Any, etcd_server: EtcdNode, fresh_namespace: str
) -> None:
    """The client relies on this when it sends a write again."""
    wire, keys = GoawayIgnoringWire(), {}

    def send(method: str, request: bytes | None, results: list[Any]) -> Call:
        pseudo = (":method", "POST"), (":scheme", "http"), (":path", method), (":authority", "a")
        headers = (*pseudo, ("content-type", "application/grpc"), ("te", "trailers"))
        wire.start(call := Call(headers, results.append, request, urgent=False))
        return call

    def put() -> list[Any]:
        txn, results = rpc.TxnRequest(), list[Any]()
        key = f"{fresh_namespace}/{len(keys)}"
        txn.success.add().request_put.key = key.encode()
        keys[key] = send(TXN, txn.SerializeToString(), results)
        return results

    def exchange_until(condition: Callable[[], object]) -> None:
        while not condition():
            sock.sendall(wire.data_to_send())
            wire.receive_data(data := sock.recv(1 << 16))
            assert data

    with (
        start(etcd_server.address, "keepalive_requests 5;" * (start is nginx)) as front,
        socket.create_connection(("127.0.0.1", front.port), TTL) as sock,
    ):
        send(WATCH, None, [])  # keeps the connection open
        exchange_until(put().copy)
        if start is haproxy:
            front.process.send_signal(signal.SIGUSR1)  # as in a reload
        while wire.last_stream_id is None:
            results = put()
            exchange_until(lambda: results or wire.last_stream_id is not None)  # noqa: B023
        for _ in range(10):
            put()
        sock.sendall(wire.data_to_send())
        # The proxy has read all requests when it answers this ping.
        sock.sendall(b"\x00\x00\x08\x06\x00\x00\x00\x00\x00the last")
        data = b""
        while b"the last" not in data:
            data += (part := sock.recv(1 << 16))
            assert part
        etcd_server.cli("put", f"{fresh_namespace}/later", "")
        written = etcd_server.cli("get", "--prefix", "--keys-only", f"{fresh_namespace}/").split()
    excluded = {key for key, call in keys.items() if call.stream_id > wire.last_stream_id}
    assert f"{fresh_namespace}/0" in written
    assert excluded or wire.last_stream_id == 2**31 - 1  # HAProxy may promise nothing
    assert not excluded.intersection(written)
