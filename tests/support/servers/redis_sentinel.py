"""The fixture `redis_sentinel`: a primary, a replica and three Sentinels.

A primary counts as down after `DOWN_AFTER` seconds, so a fail-over takes three or four seconds.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import redis

from support.servers.containers import composed
from support.servers.machine import Process, free_port
from support.servers.node import Group, running, wait_for_server
from support.servers.plan import Plan
from support.servers.redis_one import (
    FSYNC,
    PERSISTENT,
    REPLICATION,
    RedisServer,
    redis_plan,
    redis_process,
)

DOWN_AFTER = 2.0
NO_ADDRESS = ("", 0)
FAILOVER = 2.0
"""Sentinel's failover-timeout in seconds. A failed fail-over is retried after twice this time."""


class RedisSentinel(Group):
    """Two Redis servers (``redises``) and the three Sentinels (``watchers``) that monitor them."""

    name = "distjob"

    def __init__(self, redises: list[RedisServer], watchers: list[RedisServer]) -> None:
        self.redises = redises
        self.watchers = watchers
        self.nodes = [*redises, *watchers]

    @property
    def sentinels(self) -> list[tuple[str, int]]:
        """The host and port of each Sentinel."""
        return [(node.host, node.port) for node in self.watchers]

    def primary(self) -> RedisServer:
        """Return the server that a majority of the Sentinels names as the primary."""
        wait_for_server(lambda: self._agreed_primary() != NO_ADDRESS, "Sentinels that agree")
        return self._node_at(self._agreed_primary())

    def replica(self) -> RedisServer:
        """Return the server that is not the primary."""
        primary = self.primary()
        return next(node for node in self.redises if node is not primary)

    def fail_over(self) -> RedisServer:
        """Promote the replica through a Sentinel, and return it once all Sentinels name it."""
        new = self.replica()

        def failover_started() -> bool:
            # Refused while another fail-over is in progress, or the replica is not synchronized.
            return self.watchers[0].ask("SENTINEL", "FAILOVER", self.name).startswith("+OK")

        wait_for_server(failover_started, "a Sentinel that begins a failover")
        wait_for_server(
            lambda: self._agreed_primary(unanimous=True) == (new.host, new.port), "the failover"
        )
        wait_for_server(lambda: _role(new) == "master", f"{new.address} as primary")
        new.touched = True
        return new

    def wait_until_ready(self) -> None:
        """Wait until all Sentinels agree on the primary and the replica follows it."""
        for node in self.nodes:
            node.wait_until_ready()
        wait_for_server(
            lambda: self._agreed_primary(unanimous=True) != NO_ADDRESS, "Sentinels that agree"
        )
        primary, replica = self.primary(), self.replica()
        if _role(replica) == "master":
            # A killed primary restarts as a primary, and Sentinel would wait 8 s to demote it.
            replica.ask("REPLICAOF", primary.host, str(primary.port))
        wait_for_server(lambda: _role(primary) == "master", f"{primary.address} as primary")
        wait_for_server(lambda: _follows(replica, primary), f"{replica.address} as replica")
        wait_for_server(
            self._sentinels_know_everyone, "Sentinels that know each other and the replica"
        )

    def _agreed_primary(self, *, unanimous: bool = False) -> tuple[str, int]:
        """Return the primary that a majority (or all) of the Sentinels name, or `NO_ADDRESS`."""
        votes = [_primary_named_by(node, self.name) for node in self.watchers]
        best = max(votes, key=votes.count)
        needed = len(votes) if unanimous else len(votes) // 2 + 1
        return best if votes.count(best) >= needed else NO_ADDRESS

    def _node_at(self, address: tuple[str, int]) -> RedisServer:
        return next(node for node in self.redises if (node.host, node.port) == address)

    def _sentinels_know_everyone(self) -> bool:
        for node in self.watchers:
            with _client(node) as client:
                state = _reply_or_none(client.sentinel_master, self.name)
                replicas = _reply_or_none(client.sentinel_slaves, self.name)
            if not state or state["num-other-sentinels"] != 2 or "down" in str(state["flags"]):
                return False
            if len(replicas) != 1 or replicas[0]["flags"] != "slave":
                return False
        return True


def _client(node: RedisServer) -> redis.Redis:
    return redis.Redis(
        host=node.host, port=node.port, protocol=2, socket_timeout=1.0, decode_responses=True
    )


def _reply_or_none(call: Any, *arguments: str) -> Any:
    """Return the reply of ``call``, or None if the server is down or refuses the command."""
    try:
        return call(*arguments)
    except redis.RedisError:
        return None


def _primary_named_by(node: RedisServer, name: str) -> tuple[str, int]:
    with _client(node) as client:
        address = _reply_or_none(client.sentinel_get_master_addr_by_name, name)
    return (str(address[0]), int(address[1])) if address else NO_ADDRESS


def _role(node: RedisServer) -> str:
    with _client(node) as client:
        role = _reply_or_none(client.role)
    return str(role[0]) if role else ""


def _follows(replica: RedisServer, primary: RedisServer) -> bool:
    with _client(replica) as client:
        role = _reply_or_none(client.role)
    return bool(role) and role[:4] == ["slave", primary.host, primary.port, "connected"]


@pytest.fixture(scope="session")
def redis_sentinel(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RedisSentinel]:
    """Provide a Sentinel setup that the whole run shares. It is restored after each test."""
    plan = redis_plan()
    with ExitStack() as stack:
        if plan.origin == "docker":
            settings = {
                "DISTJOB_REDIS_IMAGE": plan.target,
                "DISTJOB_REDIS_DOWN_AFTER_MS": f"{DOWN_AFTER * 1000:.0f}",
                "DISTJOB_REDIS_FAILOVER_MS": f"{FAILOVER * 1000:.0f}",
                **FSYNC,
            }
            compose = composed("redis/sentinel.compose.yaml", settings, net="DISTJOB_REDIS_NET")
            services = stack.enter_context(compose)
            redises = [
                RedisServer(services[name], 6379, services[name].address)
                for name in ("primary", "replica")
            ]
            names = [f"sentinel{i}" for i in (1, 2, 3)]
            watchers = [
                RedisServer(services[name], 26379, services[name].address) for name in names
            ]
        else:
            redises, watchers = _processes(plan, tmp_path_factory, stack)
        group = RedisSentinel(redises, watchers)
        group.wait_until_ready()
        yield stack.enter_context(running("redis_sentinel", group))


def _processes(
    plan: Plan, folders: pytest.TempPathFactory, stack: ExitStack
) -> tuple[list[RedisServer], list[RedisServer]]:
    primary = _redis(plan, folders.mktemp("primary"))
    stack.callback(primary.kill)
    replica = _redis(plan, folders.mktemp("replica"), f"replicaof 127.0.0.1 {primary.port}")
    stack.callback(replica.kill)
    watchers = []
    for i in (1, 2, 3):
        folder, port = folders.mktemp(f"sentinel{i}"), free_port()
        config = folder / "sentinel.conf"
        config.write_text(
            f"port {port}\nbind 127.0.0.1\ndir {folder}\n"
            f"sentinel monitor distjob 127.0.0.1 {primary.port} 2\n"
            f"sentinel down-after-milliseconds distjob {DOWN_AFTER * 1000:.0f}\n"
            f"sentinel failover-timeout distjob {FAILOVER * 1000:.0f}\n"
        )
        argv = (plan.target, str(config), "--sentinel")
        watcher = RedisServer(Process(plan, argv, folder), port)
        stack.callback(watcher.kill)
        watcher.machine.start()
        watchers.append(watcher)
    return [primary, replica], watchers


def _redis(plan: Plan, folder: Path, *lines: str) -> RedisServer:
    """Start a Redis with a config file, which Sentinel rewrites at a fail-over."""
    config = folder / "redis.conf"
    config.write_text("".join(f"{line}\n" for line in lines))
    return redis_process(plan, folder, *PERSISTENT, *REPLICATION, config=config)
