"""One address that comes to lead to another server, while old connections stay open."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from distjob.errors import BackendUnavailable
from distjob.store import ABSENT, Committed, Missed, Versioned, Woken
from distjob.testing.contract import committed
from distjob.testing.tcp_proxy import Proxy
from distjob_redis import RedisSettings, doctor
from distjob_redis.layout import Layout
from support.backends.redis import TTL, Connect, open_blocking_store, open_store
from support.servers import RedisServer
from support.servers.plan import process_plan
from support.servers.redis_one import redis_process


@pytest.fixture
def servers(tmp_path: Path, fresh_namespace: str) -> Iterator[tuple[RedisServer, RedisServer]]:
    """Two servers whose namespace has the same identity (unique id), like a primary and a copy."""
    nodes = []
    for name in "ab":
        (tmp_path / name).mkdir()
        nodes.append(redis_process(process_plan("redis"), tmp_path / name))
    try:
        for server in nodes:
            server.wait_until_ready()
            server.ask("SET", Layout(fresh_namespace).identity.decode(), "copied")
        yield nodes[0], nodes[1]
    finally:
        for server in nodes:
            server.kill()


@pytest.mark.parametrize("operation", ["remaining", "read", "scan"])
def test_store_reconnects_when_its_server_becomes_a_replica(
    servers: tuple[RedisServer, RedisServer], fresh_namespace: str, api: str, operation: str
) -> None:
    old, new = servers
    with Proxy((old.host, old.port)) as proxy:
        store = open_store(api, RedisSettings(url=f"redis://{proxy.address}"), fresh_namespace)
        store.open_session(60.0, "me")
        # New connections now go to the new server. Existing ones stay on the old one.
        proxy._target = new.host, new.port
        old.ask("REPLICAOF", "127.0.0.1", "1")  # an unreachable primary, so its data stays stale
        other = open_store(api, RedisSettings(url=new.url), fresh_namespace)
        other_session = other.open_session(TTL, "you")
        held = Versioned(committed(other, "vm", b"held", other_session), b"held")
        checks: dict[str, Callable[[], object]] = {
            "remaining": lambda: store.remaining([other_session])[other_session] > 0,
            "read": lambda: store.read("vm") == held,
            "scan": lambda: dict(store.scan()) == {"vm": held},
        }
        with pytest.raises(BackendUnavailable, match="replica"):
            checks[operation]()
        assert checks[operation]()
        session = store.open_session(TTL, "me")
        assert isinstance(store.commit("vm-2", ABSENT, b"x", session, ()), Committed)
        assert list(store.receive(session, 3.0)) == [Missed()], "the subscription must move too"
        version = committed(other, "vm-3", b"y", other_session, session)
        assert list(store.receive(session, 5.0)) == [Woken("vm-3", version, b"y")]
        store.close()
        other.close()


class Balancer(Proxy):
    """A round-robin load balancer."""

    def __init__(self, *servers: RedisServer) -> None:
        self._targets = itertools.cycle([(server.host, server.port) for server in servers])
        super().__init__(next(self._targets))

    def _accept_client(self) -> None:
        self._target = next(self._targets)
        super()._accept_client()


@pytest.mark.parametrize("count", [1, 2])
def test_doctor_detects_an_address_that_leads_to_several_servers(
    servers: tuple[RedisServer, RedisServer], fresh_namespace: str, count: int
) -> None:
    """Each of these servers could grant the same job."""
    with Balancer(*servers[:count]) as balancer:
        store = open_blocking_store(
            RedisSettings(url=f"redis://{balancer.address}"), fresh_namespace
        )
        findings = [finding.what for finding in doctor.examine(store)]
        texts = [text for text in findings if "independent servers" in text]
        # One server gives no such finding, and two servers give exactly one.
        assert [" leads to 2 independent servers" in text for text in texts] == [True] * (count - 1)
        store.close()


def test_remaining_works_while_the_primary_refuses_writes(
    connect: Connect, configure_server: Callable[..., None]
) -> None:
    store = connect()
    session = store.open_session(TTL, "me")
    configure_server(min_replicas_to_write=1)
    with pytest.raises(BackendUnavailable, match="NOREPLICAS"):
        store.commit("vm", ABSENT, b"x", session, ())
    assert store.remaining([session])[session] > 0
