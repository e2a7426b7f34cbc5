"""Faults that a new connection cures, and the connection that is reserved for renewals."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import redis

from distjob.config import load
from distjob.errors import BackendUnavailable
from distjob.store import ABSENT, Missed, Store, Woken
from distjob.testing.contract import try_until
from distjob.testing.tcp_proxy import Proxy
from support.aio import EVENT_TIMEOUT
from support.backends.redis import Connect, commit_and_wake, open_store, run_command
from support.backends.redis_tls import OwnServer
from support.closing import closing_all
from support.servers import RedisSentinel, RedisServer, free_port, wait_for

LONG_TTL = 300.0
"""A TTL with which no subscription is pinged during a test."""
Open = Callable[..., Store]
pytestmark = pytest.mark.third_tier


@pytest.fixture
def open_with(api: str, fresh_namespace: str) -> Iterator[Open]:
    """A function that opens a store from the keys of a ``redis`` section."""

    def open_with(**section: Any) -> Store:
        loaded = load(
            {"redis": {"timeout": 10, **section}, "session": {"ttl": LONG_TTL}, "disposable": True}
        )
        return open_store(api, loaded.section, fresh_namespace, LONG_TTL)

    yield from closing_all(open_with)


class Nat:
    """Routes this process's new connections to ``servers`` through proxies."""

    def __init__(self, servers: list[RedisServer], closing: contextlib.ExitStack) -> None:
        self._addresses = [(server.host, server.port) for server in servers]
        self._closing = closing
        self._proxies: dict[tuple[str, int], Proxy] = {}
        self.lose_state()

    def lose_state(self) -> None:
        """Silence all open connections. New ones work."""
        for proxy in self._proxies.values():
            proxy.stall()
        self._proxies = {to: self._closing.enter_context(Proxy(to)) for to in self._addresses}

    def route(self, address: Any) -> Any:
        """Return the address to connect to in place of ``address``."""
        if address not in self._proxies or threading.current_thread().name == "proxy":
            return address
        return "127.0.0.1", self._proxies[address].port


@pytest.fixture
def behind_nat(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[list[RedisServer]], Nat]]:
    connect = socket.socket.connect
    with contextlib.ExitStack() as closing, monkeypatch.context() as patch:

        def behind_nat(servers: list[RedisServer]) -> Nat:
            nat = Nat(servers, closing)
            patch.setattr(socket.socket, "connect", lambda sock, to: connect(sock, nat.route(to)))
            return nat

        yield behind_nat


def read_concurrently(store: Store, admin: RedisServer, count: int) -> None:
    """Read with ``count`` threads, whose commands all wait in the server at the same time."""
    run_command(admin, "CLIENT", "PAUSE", "500", "WRITE")
    with ThreadPoolExecutor(count) as pool:
        assert {found.version for found in pool.map(store.read, ["vm"] * count)} == {ABSENT}


@pytest.mark.parametrize("kind", ["server", "sentinel", "cluster"])
def test_one_timeout_replaces_all_silent_connections(
    kind: str,
    request: pytest.FixtureRequest,
    behind_nat: Callable[[list[RedisServer]], Nat],
    open_with: Open,
) -> None:
    servers = request.getfixturevalue(f"redis_{kind}")
    nat = behind_nat([servers] if kind == "server" else servers.nodes)
    if kind == "server":
        store = open_with(url=servers.url, timeout=3)
        read_concurrently(store, servers, 8)
    else:
        hosts = servers.watchers if kind == "sentinel" else servers.nodes
        store = open_with(**{kind: {"hosts": [node.address for node in hosts]}}, timeout=3)
    session = try_until(lambda: store.open_session(LONG_TTL, "me"))
    nat.lose_state()
    # Only the first connection times out. With sentinels or a cluster, the call then asks another
    # node and succeeds.
    if kind == "server":
        with pytest.raises(BackendUnavailable):
            store.keep_alive(session)
    assert store.keep_alive(session)
    assert store.read("vm").version == ABSENT
    # `Missed`: wake-ups (messages about changed records) may have been lost.
    assert Missed() in store.receive(session, EVENT_TIMEOUT)

    def is_woken() -> bool:  # the first attempt fails if the primary is looked up once more
        version = commit_and_wake(store, session)
        return Woken("vm", version, b"woken") in store.receive(session, 1.0)

    wait_for(is_woken, "a wake-up")


def test_more_than_100_calls_can_wait_for_the_server(own: OwnServer, open_with: Open) -> None:
    """100 is the default size of a pool in redis-py 8."""
    store, count = open_with(url=own.start(), timeout=60), 110
    with (
        redis.Redis.from_url(own.server.url, protocol=2) as admin,
        ThreadPoolExecutor(count) as pool,
    ):
        admin.execute_command("CLIENT", "PAUSE", 60_000, "WRITE")
        calls = [pool.submit(store.read, "vm") for _ in range(count)]

        def all_wait() -> bool:
            blocked: int = admin.info("clients")["blocked_clients"]
            return blocked > 0 and all(call.running() or call.done() for call in calls)

        wait_for(all_wait, "the calls to reach the server")
        admin.execute_command("CLIENT", "UNPAUSE")
        assert {call.result().version for call in calls} == {ABSENT}


def test_renewal_needs_no_new_connection_while_another_call_hangs(
    own: OwnServer, open_with: Open, pool: ThreadPoolExecutor
) -> None:
    own.start()
    with Proxy((own.server.host, own.server.port)) as proxy:
        store = open_with(url=f"redis://{proxy.address}", timeout=60)
        session = store.open_session(LONG_TTL, "me")
        own.configure("maxclients", 1)
        proxy.hold_next_request(b"GET")
        hanging = pool.submit(store.read, "vm")
        assert proxy.holding.wait(EVENT_TIMEOUT)
        assert pool.submit(store.keep_alive, session).result(EVENT_TIMEOUT)
        assert not hanging.done()


def test_host_name_is_resolved_again_after_a_timeout(
    proxy: Proxy, redis_server: RedisServer, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolve, target = socket.getaddrinfo, ["127.0.0.1", proxy.port]

    def lookup(host: str, port: int, *args: Any, **named: Any) -> Any:
        return resolve(*(target if host == "redis.test" else (host, port)), *args, **named)

    monkeypatch.setattr(socket, "getaddrinfo", lookup)
    store = connect("redis://redis.test", ttl=LONG_TTL, timeout=2.0)
    session = store.open_session(LONG_TTL, "me")
    proxy.stall()
    target[:] = redis_server.host, redis_server.port
    with pytest.raises(BackendUnavailable):
        store.read("vm")
    assert store.keep_alive(session)


def test_replaced_certificates_are_used_by_new_connections(own: OwnServer, open_with: Open) -> None:
    section = own.start_with_tls()
    store = open_with(**section)
    session = store.open_session(LONG_TTL, "me")
    Path(section["ca_file"]).unlink()
    run_command(own.server, "CLIENT", "KILL", "TYPE", "normal")

    def reports_the_file() -> bool:
        with pytest.raises(BackendUnavailable) as caught:
            store.keep_alive(session)
        return "redis.ca_file" in str(caught.value)

    wait_for(reports_the_file, "an error that names the missing file")
    own.issue_certificates()
    assert store.keep_alive(session)
    assert store.read("vm").version == ABSENT


@pytest.mark.parametrize("key", ["password_file", "url_file"])
def test_replaced_password_is_used_by_new_connections(
    own: OwnServer, open_with: Open, key: str
) -> None:
    url, file = own.start(), own.folder / "secret"
    template = "{}\n" if key == "password_file" else url.replace("//", "//:{}@")
    with redis.Redis.from_url(url, protocol=2) as admin:
        admin.execute_command("ACL", "SETUSER", "default", "resetpass", ">old")
        file.write_text(template.format("old"))
        store = open_with(**{key: str(file)}, **({"url": url} if key == "password_file" else {}))
        session = store.open_session(LONG_TTL, "me")
        file.write_text(template.format("new"))
        admin.execute_command("ACL", "SETUSER", "default", "resetpass", ">new")
        admin.client_kill_filter(_type="normal", skipme=True)
    assert try_until(lambda: store.keep_alive(session))


def test_password_in_a_replaced_url_of_another_server_is_not_used(
    own: OwnServer, open_with: Open
) -> None:
    """The new URL is meant for the next start, and its password for the other server."""
    url, file = own.start(), own.folder / "url"
    with redis.Redis.from_url(url, protocol=2) as admin:
        admin.execute_command("ACL", "SETUSER", "default", "resetpass", ">old")
        file.write_text(url.replace("//", "//:old@"))
        store = open_with(url_file=str(file))
        session = store.open_session(LONG_TTL, "me")
        file.write_text(f"redis://:new@127.0.0.1:{free_port()}/0")
        admin.client_kill_filter(_type="normal", skipme=True)
        assert try_until(lambda: store.keep_alive(session))
        assert admin.acl_log() == []


def test_replaced_sentinel_password_is_used_by_new_connections(
    redis_sentinel: RedisSentinel, open_with: Open, tmp_path: Path
) -> None:
    def set_password(password: str) -> None:
        (tmp_path / "secret").write_text(password)
        for node in redis_sentinel.watchers:
            rules = ("reset", "on", f">{password}", "+@all", "allchannels")
            run_command(node, "ACL", "SETUSER", "rotated", *rules)
            run_command(node, "CLIENT", "KILL", "USER", "rotated")

    hosts = [node.address for node in redis_sentinel.watchers]
    login = {"user": "rotated", "password_file": str(tmp_path / "secret")}
    try:
        set_password("old")
        store = open_with(sentinel={"hosts": hosts, **login})
        session = try_until(lambda: store.open_session(LONG_TTL, "me"))
        set_password("new")
        assert try_until(lambda: store.keep_alive(session))
    finally:
        for node in redis_sentinel.watchers:
            run_command(node, "ACL", "DELUSER", "rotated")
