"""One name, behind which another server takes over: connections to the old one stay open."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from distjob.errors import BackendUnavailable
from distjob.store import ABSENT, Committed, Missed, Versioned, Woken
from distjob.testing.contract import committed
from distjob.testing.contract.faults.proxy import Proxy
from distjob_redis import RedisSettings, doctor
from distjob_redis.layout import Layout
from support.backends.redis import TTL, Connect, connected, opened_in
from support.servers import RedisServer
from support.servers.plan import process_plan
from support.servers.redis_one import redis_process


@pytest.fixture
def servers(tmp_path: Path, fresh_namespace: str) -> Iterator[tuple[RedisServer, RedisServer]]:
    """Two servers whose namespace has the same identity, as a primary and its copy have."""
    made = []
    for name in "ab":
        (tmp_path / name).mkdir()
        made.append(redis_process(process_plan("redis"), tmp_path / name))
    try:
        for server in made:
            server.wait_until_ready()
            server.ask("SET", Layout(fresh_namespace).identity.decode(), "copied")
        yield made[0], made[1]
    finally:
        for server in made:
            server.kill()


@pytest.mark.parametrize("way", ["remaining", "read", "scan"])
def test_a_server_that_is_a_replica_by_now_is_left(
    servers: tuple[RedisServer, RedisServer], fresh_namespace: str, world: str, way: str
) -> None:
    old, new = servers
    with Proxy((old.host, old.port)) as proxy:
        store = opened_in(world, RedisSettings(url=f"redis://{proxy.address}"), fresh_namespace)
        store.open_session(60.0, "me")
        proxy._target = new.host, new.port
        old.ask("REPLICAOF", "127.0.0.1", "1")  # which is away: it knows nothing new
        other = opened_in(world, RedisSettings(url=new.url), fresh_namespace)
        you = other.open_session(TTL, "you")
        held = Versioned(committed(other, "vm", b"held", you), b"held")
        look: dict[str, Callable[[], object]] = {
            "remaining": lambda: store.remaining([you])[you] > 0,
            "read": lambda: store.read("vm") == held,
            "scan": lambda: dict(store.scan()) == {"vm": held},
        }
        with pytest.raises(BackendUnavailable, match="replica"):
            look[way]()
        assert look[way]()
        me = store.open_session(TTL, "me")
        assert isinstance(store.commit("vm-2", ABSENT, b"x", me, ()), Committed)
        assert list(store.receive(me, 3.0)) == [Missed()], "it listens there, too"
        version = committed(other, "vm-3", b"y", you, me)
        assert list(store.receive(me, 5.0)) == [Woken("vm-3", version, b"y")]
        for one in (store, other):
            one.close()


class Balancer(Proxy):
    """One address, from which each new connection leads to the next server."""

    def __init__(self, *servers: RedisServer) -> None:
        self._turns = itertools.cycle([(one.host, one.port) for one in servers])
        super().__init__(next(self._turns))

    def _welcome(self) -> None:
        self._target = next(self._turns)
        super()._welcome()


@pytest.mark.parametrize("count", [1, 2])
def test_doctor_sees_that_one_name_leads_to_several_servers(
    servers: tuple[RedisServer, RedisServer], fresh_namespace: str, count: int
) -> None:
    """Which would each grant the same job: a client sees nothing of the others."""
    with Balancer(*servers[:count]) as balancer:
        store = connected(RedisSettings(url=f"redis://{balancer.address}"), fresh_namespace)
        told = [one.what for one in doctor.examine(store) if "independent servers" in one.what]
        assert [" leads to 2 independent servers" in one for one in told] == [True] * (count - 1)
        store.close()


def test_sessions_are_looked_at_though_nothing_can_be_written(
    connect: Connect, configured: Callable[..., None]
) -> None:
    """Without replicas the primary refuses writes, and still knows which sessions live."""
    store = connect()
    me = store.open_session(TTL, "me")
    configured(min_replicas_to_write=1)
    with pytest.raises(BackendUnavailable, match="NOREPLICAS"):
        store.commit("vm", ABSENT, b"x", me, ())
    assert store.remaining([me])[me] > 0
