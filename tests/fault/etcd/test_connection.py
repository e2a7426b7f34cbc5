"""The connection to an etcd member: reconnects, replaced credentials and the limits of HTTP/2.

`failed` asserts `BackendUnavailable` and returns the error, which is ``unanswered`` if the request
may have been applied.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import trustme

from distjob.config import load
from distjob.store import ABSENT, Committed, Store, Woken
from distjob.testing.contract import try_until
from distjob.testing.contract.faults.base import failed
from distjob.testing.tcp_proxy import Proxy
from distjob_etcd import EtcdSettings
from support.backends.etcd import commit_waking, connection_of, received
from support.network import Network
from support.servers import EtcdNode
from support.wait import until

Connect = Callable[..., Store]
Spawn = Callable[..., EtcdNode]
LONG = 60.0
"""A TTL or timeout that does not pass during a test."""


@contextlib.contextmanager
def short_timeout(store: Store) -> Iterator[None]:
    """Shorten the timeout of the requests in the block, which are meant to time out."""
    cluster = connection_of(store).cluster
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cluster, "timeout", 1.0)
        patch.setattr(cluster.member.channel, "timeout", 1.0)
        yield


def test_request_after_a_timeout_uses_a_new_connection(connect: Connect, proxy: Proxy) -> None:
    """The first connection stays open and silent, as behind a NAT that has lost its state."""
    store = connect(proxy.address, ttl=LONG, timeout=20.0)
    session = store.open_session(LONG, "me")
    proxy.swallow_replies()
    with short_timeout(store):
        failed(lambda: store.keep_alive(session))
    assert store.keep_alive(session)
    version = commit_waking(store, session)
    assert received(store, session, Woken("vm", version, b"woken"))
    until(lambda: len(proxy._clients) == 1)  # the silent connection is closed


@pytest.mark.parametrize("old_address", ["removed", "still listed"])
def test_name_is_resolved_again_after_a_timeout(
    connect: Connect,
    proxy: Proxy,
    etcd_server: EtcdNode,
    monkeypatch: pytest.MonkeyPatch,
    old_address: str,
) -> None:
    resolve = socket.getaddrinfo
    old, new = (
        resolve("127.0.0.1", port, type=socket.SOCK_STREAM)
        for port in (proxy.port, etcd_server.port)
    )
    answer = list(old)

    def getaddrinfo(host: str, *args: Any, **keys: Any) -> Any:
        return answer if host == "etcd.test" else resolve(host, *args, **keys)

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    store = connect("etcd.test:2379", ttl=LONG, timeout=20.0)
    session = store.open_session(LONG, "me")
    proxy.stall()
    answer[:] = new if old_address == "removed" else old + new
    with short_timeout(store):
        failed(lambda: store.keep_alive(session))
    assert store.keep_alive(session)


def test_write_that_times_out_while_connecting_is_never_sent(
    connect: Connect, proxy: Proxy
) -> None:
    store = connect(proxy.address, ttl=LONG, timeout=20.0)
    session = store.open_session(LONG, "me")
    proxy.stall()
    with short_timeout(store):
        failed(lambda: store.read("vm"))  # retires the open connection
        error = failed(lambda: store.commit("vm", ABSENT, b"never", session, ()))
    assert not error.unanswered
    proxy.flow()  # the attempt to connect now succeeds
    assert isinstance(store.commit("vm", ABSENT, b"next", session, ()), Committed)
    assert store.read("vm").value == b"next"


def test_replaced_tls_files_are_read_at_the_next_connection(
    open_store: Any, spawn_etcd: Spawn, tmp_path: Path
) -> None:
    def write_files() -> None:
        ca = trustme.CA()
        ca.cert_pem.write_to_path(tmp_path / "ca.crt")
        issued = ca.issue_cert("127.0.0.1")  # for both sides
        issued.cert_chain_pems[0].write_to_path(tmp_path / "tls.crt")
        issued.private_key_pem.write_to_path(tmp_path / "tls.key")

    write_files()
    files = [tmp_path / name for name in ("ca.crt", "tls.crt", "tls.key")]
    node = spawn_etcd(
        *("--cert-file={dir}/tls.crt", "--key-file={dir}/tls.key"),
        *("--trusted-ca-file={dir}/ca.crt", "--client-cert-auth"),
        scheme="https",
        files=files,
    )
    keys: Any = dict(zip(("ca_file", "cert_file", "key_file"), map(str, files), strict=True))
    section = EtcdSettings(endpoints=(f"https://{node.address}",), timeout=20.0, **keys)
    with contextlib.closing(open_store(section, "ns", LONG)) as store:
        session = store.open_session(LONG, "me")
        node.kill()
        failed(lambda: store.read("vm"))  # the store has now noticed the lost connection
        files[0].unlink()
        assert "ca.crt cannot be read" in str(failed(lambda: store.read("vm")))
        write_files()
        for file in files:
            node.copy_in(file)
        node.start()
        assert try_until(lambda: store.keep_alive(session))


def test_replaced_password_file_is_read_at_the_next_login(
    open_store: Any, spawn_etcd: Spawn, tmp_path: Path
) -> None:
    node = spawn_etcd("--bcrypt-cost=4")
    for command in (
        *("user add root:root", "role add root", "user grant-role root root"),
        *("user add me:old", "user grant-role me root", "auth enable"),
    ):
        node.cli(*command.split())
    (file := tmp_path / "password").write_text("old\n")
    keys = {"endpoints": [node.address], "timeout": 10, "user": "me", "password_file": str(file)}
    section = load({"etcd": keys, "session": {"ttl": LONG}, "disposable": True}).section
    with contextlib.closing(open_store(section, "ns", LONG)) as store:
        session = store.open_session(LONG, "me")
        for command in ("user delete me", "user add me:new", "user grant-role me root"):
            node.cli("--user", "root:root", *command.split())
        assert "etcd.password" in str(failed(lambda: store.read("vm")))
        file.write_text("new\n")
        assert store.keep_alive(session)


def test_messages_larger_than_the_flow_control_windows_arrive(connect: Connect) -> None:
    """The requests exceed etcd's window of 64 KiB, and the scan's reply the client's of 16 MiB."""
    store = connect(ttl=LONG, timeout=LONG)
    session = store.open_session(LONG, "me")
    values = {f"vm-{number}": bytes([65 + number]) * 1_000_000 for number in range(18)}

    def commit(vm: str) -> object:
        return type(store.commit(vm, ABSENT, values[vm], session, ()))

    with ThreadPoolExecutor(4) as pool:
        assert set(pool.map(commit, values)) == {Committed}
    records = dict(store.scan())
    assert [vm for vm in values if records[vm].value != values[vm]] == []


def test_renewal_does_not_wait_for_a_stream_that_a_commit_holds(
    connect: Connect, spawn_etcd: Spawn
) -> None:
    """The server allows two streams: one for the watch, and one for all commits in turn."""
    node = spawn_etcd("--max-concurrent-streams=2")
    with Proxy((node.host, node.port)) as proxy, ThreadPoolExecutor(8) as pool:
        store = connect(proxy.address, ttl=LONG, timeout=LONG)
        session = store.open_session(LONG, "me")

        def commit(number: int) -> object:
            return type(store.commit(f"vm-{number}", ABSENT, b"x", session, ()))

        assert set(pool.map(commit, range(50))) == {Committed}
        proxy.swallow_replies(to=b"vm-50")
        stuck = pool.submit(commit, 50)
        assert proxy.dropped.wait(LONG)
        assert store.keep_alive(session)
        assert not stuck.done()
        proxy.cut()
        assert failed(stuck.result).unanswered


@pytest.mark.parametrize("how", ["is refused", "hangs"])
def test_renewal_waits_for_a_stream_if_a_second_connection_fails(
    connect: Connect, spawn_etcd: Spawn, how: str
) -> None:
    node = spawn_etcd("--max-concurrent-streams=2")
    with contextlib.ExitStack() as stack:
        network = stack.enter_context(contextlib.closing(Network([(node.host, node.port)])))
        [relay] = network.relays
        store = connect(f"127.0.0.1:{relay.address[1]}", ttl=LONG, timeout=4.0)
        session = store.open_session(LONG, "me")
        relay.refuse()
        if how == "hangs":
            stack.enter_context(socket.create_server(relay.address))
        network.delay = 0.05
        with ThreadPoolExecutor(3) as pool:
            assert all(pool.map(store.keep_alive, [session] * 3))


def test_idle_connection_answers_the_pings_of_the_server(
    connect: Connect, spawn_etcd: Spawn
) -> None:
    node = spawn_etcd("--grpc-keepalive-interval=1s")
    with Proxy((node.host, node.port)) as proxy:
        connect(proxy.address, ttl=LONG, timeout=20.0)
        # An HTTP/2 frame: length 8, type PING, flag ACK, stream 0, and a payload of zeros.
        ping_reply = b"\x00\x00\x08\x06\x01\x00\x00\x00\x00" + bytes(8)
        until(lambda: sum(ping_reply in data for data in proxy.request_starts) >= 2)
