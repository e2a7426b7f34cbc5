"""Stores and clients whose only endpoint is ``etcd grpc-proxy``, of an old and a new release.

A wake-up (`Woken`) tells a session about a changed record, and `Missed` says that wake-ups may have
been lost. `received` waits for an event, and fails on a timeout.
"""

from __future__ import annotations

import contextlib
import json
import socket
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from distjob import Client, Job, LeaseLost
from distjob._util import clock
from distjob._util.deadline import suspended, wait_until
from distjob.config import load, open_backend, open_backend_async
from distjob.errors import ConfigError
from distjob.store import Missed, Store, Woken
from distjob.testing.contract import try_until
from distjob.testing.contract.faults.base import failed
from distjob.testing.sync_adapter import ProxyClient
from distjob.testing.tcp_proxy import Proxy
from distjob_etcd import EtcdSettings, backend
from distjob_etcd.layout import lease_of
from support.backends.etcd import (
    check_end_is_reported,
    check_ranges_and_stages,
    commit_waking,
    open_etcd,
    ping,
    received,
    subscription_of,
)
from support.servers import EtcdNode
from support.servers.etcd_fixtures import grpc_proxy
from support.servers.plan import prepared_newer_etcd, process_plan, required
from support.wait import until

TTL = 60.0
Open = Callable[[EtcdSettings, str, float], Store]
StartProxy = Callable[[str], EtcdNode]


@pytest.fixture
def start_proxy(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[StartProxy]:
    """Yield a function that starts a gRPC proxy in front of an address."""
    plan = process_plan("etcd")
    if getattr(request, "param", "") == "newer":
        newer = required(prepared_newer_etcd())
        plan = plan if newer.origin == "docker" else newer
    with contextlib.ExitStack() as stack:
        yield lambda upstream: stack.enter_context(grpc_proxy(plan, upstream, tmp_path))


both_releases = pytest.mark.parametrize("start_proxy", ["usual", "newer"], indirect=True)


@pytest.fixture
def front(start_proxy: StartProxy, etcd_server: EtcdNode) -> EtcdNode:
    """Return a gRPC proxy in front of the shared server."""
    return start_proxy(etcd_server.address)


@pytest.fixture(params=["threads", "asyncio"])
def clients(
    request: pytest.FixtureRequest, front: EtcdNode, fresh_namespace: str
) -> Iterator[list[Any]]:
    """Yield two clients of the proxy. With their TTL, only the watch can wake them in a test."""
    etcd = {"endpoints": front.endpoints, "timeout": 20.0}
    settings = load(
        {"namespace": fresh_namespace, "etcd": etcd, "session": {"ttl": 600.0}, "disposable": True}
    )

    def client(name: str) -> Any:
        if request.param == "asyncio":
            return ProxyClient(partial(open_backend_async, settings), controller=name, ttl=600.0)
        return Client(open_backend(settings), controller=name, ttl=600.0)

    with client("one") as one, client("two") as two:
        yield [one, two]


def keep_alive_within(seconds: float, store: Store, session: str) -> object:
    with suspended():
        # This does not block: it sets the deadline for the store requests in this block.
        wait_until(clock.monotonic() + seconds)
        return store.keep_alive(session)


def renew(store: Store, session: str) -> object:
    """Renew with retries, as a client does.

    The proxy drops etcd's response if it arrives before the proxy has counted the request.
    """
    return try_until(lambda: keep_alive_within(4.0, store, session))


@both_releases
def test_job_is_handed_over_between_two_clients(clients: list[Any]) -> None:
    holder, waiter = clients
    lease = holder.begin("vm", Job.MODIFY)
    with ThreadPoolExecutor(1) as pool:
        for _ in range(3):
            waiting = pool.submit(waiter.begin, "vm", Job.MODIFY, wait=90.0)
            until(lambda: clients[0].status("vm").waiters)
            lease.end()
            previous, lease = lease, waiting.result(60.0)
            assert lease.token > previous.token
            holder, waiter = waiter, holder
    lease.end()
    assert list(holder.list()) == []


@both_releases
def test_lost_session_frees_the_job_and_fails_the_holders_check(
    clients: list[Any], etcd_server: EtcdNode, fresh_namespace: str
) -> None:
    holder, waiter = clients
    lease = holder.begin("vm", Job.MODIFY)
    prefix = f"distjob/{fresh_namespace}/owner/"
    owners = etcd_server.cli("get", "--prefix", prefix).splitlines()
    [key] = [key for key, owner in zip(owners[::2], owners[1::2], strict=True) if "one" in owner]
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(waiter.begin, "vm", Job.MODIFY, wait=90.0)
        until(lambda: waiter.status("vm").waiters)
        etcd_server.cli("lease", "revoke", f"{lease_of(key.removeprefix(prefix)):x}")
        successor = waiting.result(60.0)
    assert successor.token > lease.token
    with pytest.raises(LeaseLost):
        until(lease.check)  # returns None until the holder's watch reports the loss
    successor.end()


@both_releases
def test_session_is_renewed_until_it_ends(
    connect: Callable[..., Store], front: EtcdNode, etcd_server: EtcdNode
) -> None:
    store = connect(front.address, ttl=TTL, timeout=20.0)
    session = store.open_session(TTL, "me")
    assert renew(store, session) is True
    etcd_server.cli("lease", "revoke", f"{lease_of(session):x}")
    assert renew(store, session) is False
    store.close_session(session)  # the proxy reports the missing lease with another status code


@both_releases
def test_idle_watch_is_pinged_and_stays_open(
    connect: Callable[..., Store], front: EtcdNode
) -> None:
    """A progress request crashes the proxy of 3.4, and later releases do not answer it."""
    store = connect(front.address, ttl=TTL, timeout=20.0)
    session = store.open_session(TTL, "me")
    assert list(store.receive(session, 0.0)) == []
    subscription = subscription_of(store)
    stream = subscription._stream
    ping(subscription)
    until(lambda: subscription._received)
    assert received(store, session, Woken("vm", commit_waking(store, session), b"woken"))
    assert subscription._stream is stream


@both_releases
def test_wakeups_arrive_after_a_watch_has_resumed_in_compacted_history(
    connect: Callable[..., Store], front: EtcdNode, etcd_server: EtcdNode
) -> None:
    """The proxy would merge the new watch into the compacted one if their ranges were equal."""
    with Proxy((front.host, front.port)) as link:
        store, direct = connect(link.address, ttl=TTL, timeout=20.0), connect(ttl=TTL, timeout=20.0)
        session, other = store.open_session(TTL, "me"), direct.open_session(TTL, "other")
        link.refuse()
        for _ in range(3):
            commit_waking(direct, other)
        etcd_server.cli("compact", str(etcd_server.status()["header"]["revision"]))
        link.accept()
        assert received(store, session, Missed())
        assert received(
            store, session, Woken("vm", commit_waking(direct, other, session), b"woken")
        )


def test_wakeups_arrive_after_a_backup_is_restored(
    connect: Callable[..., Store], start_proxy: StartProxy, spawn_etcd: Callable[..., EtcdNode]
) -> None:
    """The proxy keeps the stream open, and resumes its watches at revisions in etcd's future."""
    node = spawn_etcd()
    store = connect(start_proxy(node.address).address, ttl=TTL, timeout=20.0)
    backup = node.back_up()
    session = store.open_session(TTL, "me")
    for _ in range(30):
        version = commit_waking(store, session)
    assert received(store, session, Woken("vm", version, b"woken"))
    node.restore(backup)
    node.start()
    session = try_until(lambda: store.open_session(TTL, "me"))
    assert received(store, session, Missed())
    assert received(store, session, Woken("vm", commit_waking(store, session), b"woken"))


class ReplyDelayingProxy(Proxy):
    """A TCP proxy that can delay the server's replies while it still forwards requests."""

    _replies: list[tuple[socket.socket, bytes]] | None = None

    def hold_replies(self) -> None:
        self._execute(lambda: setattr(self, "_replies", []))

    def release_replies(self) -> None:
        def release() -> None:
            for client, data in self._replies or ():
                client.sendall(data)
            self._replies = None

        self._execute(release)

    def _forward(self, sock: socket.socket) -> None:
        if self._replies is None or sock in self._clients:
            super()._forward(sock)
        else:
            self._replies.append((self._peers[sock], sock.recv(1 << 16)))


@pytest.mark.second_tier
def test_delayed_response_to_an_earlier_keep_alive_is_not_a_renewal(
    connect: Callable[..., Store], start_proxy: StartProxy, etcd_server: EtcdNode
) -> None:
    """The proxy sends keep-alives twice a second, and passes any response to a waiting client."""
    with ReplyDelayingProxy((etcd_server.host, etcd_server.port)) as link:
        front = start_proxy(link.address)
        store = connect(front.address, ttl=TTL, timeout=20.0)
        session = store.open_session(TTL, "me")

        def seconds_left() -> int:
            lease = f"{lease_of(session):x}"
            return int(json.loads(etcd_server.cli("lease", "timetolive", "-wjson", lease))["ttl"])

        link.hold_replies()
        failed(lambda: keep_alive_within(1.0, store, session))
        until(lambda: seconds_left() < TTL - 2)
        started = clock.monotonic()
        with ThreadPoolExecutor(1) as pool:
            renewal = pool.submit(renew, store, session)
            # Give the request time to reach the proxy. Any timing must give a correct result.
            wait([renewal], 0.05)
            link.release_replies()
            assert renewal.result() is True
        # etcd rounds the remaining time down.
        assert seconds_left() + 1 + clock.monotonic() >= started + TTL


@both_releases
def test_ends_are_reported_after_pings_and_cancelled_watches(
    connect: Callable[..., Store], front: EtcdNode
) -> None:
    """The proxy assigns the watch ids itself, and the client must predict them."""
    store, direct = connect(front.address, ttl=TTL, timeout=20.0), connect(ttl=TTL, timeout=20.0)
    session = store.open_session(TTL, "me")
    for _ in range(3):
        check_end_is_reported(store, session, direct)
        ping(subscription_of(store))


def test_login_is_checked_and_renewed_through_the_proxy(
    open_store: Open, start_proxy: StartProxy, spawn_etcd: Callable[..., EtcdNode]
) -> None:
    node = spawn_etcd("--bcrypt-cost=4")
    front = start_proxy(node.address)
    node.cli("user", "add", "root:secret")
    node.cli("user", "grant-role", "root", "root")
    node.cli("auth", "enable")
    section = partial(EtcdSettings, endpoints=(front.address,), timeout=20.0, user="root")
    with pytest.raises(ConfigError, match="password"):
        open_store(section(password="wrong"), "ns", TTL)
    with contextlib.closing(open_store(section(password="secret"), "ns", TTL)) as store:
        session = store.open_session(TTL, "me")
        node.cli("--user=root:secret", "auth", "disable")  # invalidates all tokens
        node.cli("auth", "enable")
        assert received(store, session, Woken("vm", commit_waking(store, session), b"woken"))
        assert renew(store, session) is True
        with contextlib.closing(
            open_store(section(password="secret", endpoints=(node.address,)), "ns", TTL)
        ) as direct:
            check_end_is_reported(store, session, direct)


@both_releases
def test_ranges_and_stages_work_through_the_proxy(
    open_store: Open, front: EtcdNode, etcd_server: EtcdNode, fresh_namespace: str
) -> None:
    etcd_server.cli("put", f"distjob/{fresh_namespace}/format", "3 1")
    section = EtcdSettings(endpoints=(front.address,), timeout=20.0)
    with contextlib.closing(open_store(section, fresh_namespace, TTL)) as store:
        check_ranges_and_stages(store)


def test_doctor_names_the_proxy(
    front: EtcdNode, etcd_server: EtcdNode, fresh_namespace: str
) -> None:
    section = EtcdSettings(endpoints=(front.address,), timeout=20.0)
    with contextlib.closing(open_etcd(section, fresh_namespace, TTL)) as store:
        etcd_server.cli("compact", str(etcd_server.status()["header"]["revision"]))
        assert backend.examine is not None
        findings = [finding.what for finding in backend.examine(store)]
    assert f"{front.address} is a gRPC proxy: the members behind it cannot be checked" in findings
    assert "etcd has compacted its history" in findings
    assert not [finding for finding in findings if "has one member" in finding]
