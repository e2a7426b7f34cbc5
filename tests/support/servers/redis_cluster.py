"""The fixture `redis_cluster`: three primaries with one replica each.

A node counts as failed after `NODE_TIMEOUT` seconds, so a fail-over takes three or four seconds.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass

import pytest

from distjob._util import clock
from support.servers.containers import composed
from support.servers.node import Group, running, wait_for_server
from support.servers.plan import Plan
from support.servers.redis_one import (
    FSYNC,
    PERSISTENT,
    REPLICATION,
    RedisServer,
    has_bus_protection,
    redis_plan,
    redis_process,
)

NODE_TIMEOUT = 2.0
FAILOVER_RETRY = 7.0
"""Seconds before CLUSTER FAILOVER is repeated: a replica gives up after five."""


@dataclass(frozen=True)
class Member:
    """One line of the reply to CLUSTER NODES."""

    id: str
    address: str
    flags: frozenset[str]
    primary_id: str
    connected: bool
    slots: tuple[str, ...]

    @property
    def leads(self) -> bool:
        """Whether the node is a healthy primary."""
        return "master" in self.flags and not self.flags & {"fail", "fail?"}


class RedisCluster(Group):
    """A Redis Cluster of six nodes."""

    def __init__(self, nodes: list[RedisServer]) -> None:
        self.nodes: list[RedisServer] = nodes

    @property
    def startup(self) -> list[tuple[str, int]]:
        """The host and port of each node."""
        return [(node.host, node.port) for node in self.nodes]

    def primaries(self) -> list[RedisServer]:
        """Return the healthy primaries that serve slots, as seen by the first node that replies."""
        return [
            self._node_at(member.address)
            for member in self._view()
            if member.leads and member.slots
        ]

    def owner(self, slot: int) -> RedisServer:
        """Wait until a healthy primary serves ``slot``, and return it."""
        matches: list[str] = []

        def find_owner() -> bool:
            view = [member for member in self._view() if member.leads]
            matches[:] = [
                member.address for member in view if any(_contains(s, slot) for s in member.slots)
            ]
            return bool(matches)

        wait_for_server(find_owner, f"a primary of slot {slot}")
        return self._node_at(matches[0])

    def replica_of(self, primary: RedisServer) -> RedisServer:
        """Return a healthy replica of ``primary``."""
        view = self._view()
        wanted = next(member.id for member in view if member.address == primary.address)
        matches = (
            member for member in view if member.primary_id == wanted and "fail" not in member.flags
        )
        return self._node_at(next(matches).address)

    def fail_over(self, primary: RedisServer | None = None) -> RedisServer:
        """Promote the replica of ``primary`` (default: the first primary) gracefully.

        Returns the new primary, once every node knows of it.
        """
        old = primary or self.primaries()[0]
        new = self.replica_of(old)
        due = 0.0

        def changed() -> bool:
            nonlocal due
            if clock.monotonic() >= due and not self._sees_failover(new, new, old):
                new.cli("cluster", "failover")
                due = clock.monotonic() + FAILOVER_RETRY
            return all(self._sees_failover(node, new, old) for node in self.nodes)

        wait_for_server(changed, f"{new.address} in the place of {old.address}")
        new.touched = True
        return new

    def wait_until_ready(self) -> None:
        """Wait until all nodes are connected, and each primary has a synchronized replica."""
        for node in self.nodes:
            node.wait_until_ready()
        wait_for_server(lambda: all(map(self._is_healthy, self.nodes)), "a healthy Redis Cluster")

    def _is_healthy(self, node: RedisServer) -> bool:
        view = members(node)
        all_connected = all(
            member.connected and not member.flags & {"fail", "fail?", "handshake"}
            for member in view
        )
        if len(view) != len(self.nodes) or not all_connected:
            return False
        if "cluster_state:ok" not in node.ask("CLUSTER", "INFO"):
            return False
        followed = {member.primary_id for member in view}
        if any(member.id not in followed for member in view if member.slots):
            return False
        info = node.ask("INFO", "replication")
        return "role:master" in info or "master_link_status:up" in info

    def _sees_failover(self, node: RedisServer, new: RedisServer, old: RedisServer) -> bool:
        leads = {member.address: member.leads and bool(member.slots) for member in members(node)}
        return leads.get(new.address, False) and not leads.get(old.address, True)

    def _view(self) -> list[Member]:
        return next(view for view in map(members, self.nodes) if view)

    def _node_at(self, address: str) -> RedisServer:
        return next(node for node in self.nodes if node.address == address)


def members(node: RedisServer) -> list[Member]:
    """Return the cluster's members as ``node`` sees them, or [] if it does not reply."""
    matches = []
    for line in node.ask("CLUSTER", "NODES").splitlines():
        fields = line.split()
        if len(fields) >= 8:
            name, address, flags, primary = fields[:4]
            spans = tuple(span for span in fields[8:] if not span.startswith("["))
            kinds = frozenset(flags.split(","))
            host_port = address.partition("@")[0]
            matches.append(Member(name, host_port, kinds, primary, fields[7] == "connected", spans))
    return matches


def _contains(span: str, slot: int) -> bool:
    first, _, last = span.partition("-")
    return int(first) <= slot <= int(last or first)


@pytest.fixture(scope="session")
def redis_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RedisCluster]:
    """Provide a cluster that the whole run shares. Its nodes are restored after each test.

    Fail-overs and slot moves are not undone.
    """
    plan = redis_plan()
    with ExitStack() as stack:
        if plan.origin == "docker":
            settings = {
                "DISTJOB_REDIS_IMAGE": plan.target,
                "DISTJOB_REDIS_NODE_TIMEOUT_MS": f"{NODE_TIMEOUT * 1000:.0f}",
                **FSYNC,
            }
            if not has_bus_protection(plan):
                settings["DISTJOB_REDIS_BUS_OPTION"] = "protected-mode"
            compose = composed("redis/cluster.compose.yaml", settings, net="DISTJOB_REDIS_NET")
            services = stack.enter_context(compose)
            machines = [services[f"node{i}"] for i in range(1, 7)]
            cluster = RedisCluster([RedisServer(m, 6379, m.address) for m in machines])
        else:
            cluster = RedisCluster(_processes(plan, tmp_path_factory, stack))
        cluster.wait_until_ready()
        yield stack.enter_context(running("redis_cluster", cluster))


def _processes(plan: Plan, folders: pytest.TempPathFactory, stack: ExitStack) -> list[RedisServer]:
    flags = [
        *PERSISTENT,
        *("--cluster-enabled", "yes", "--cluster-require-full-coverage", "no"),
        *("--cluster-node-timeout", f"{NODE_TIMEOUT * 1000:.0f}"),
        *REPLICATION,
    ]
    nodes = []
    for i in range(1, 7):
        node = redis_process(plan, folders.mktemp(f"node{i}"), *flags)
        stack.callback(node.kill)
        nodes.append(node)
    for node in nodes:
        node.wait_until_ready()
    _join(nodes)
    return nodes


def _join(nodes: list[RedisServer]) -> None:
    """Assign the slots to the first three nodes, and give each of them one replica."""
    size = 16384 // 3
    for i, node in enumerate(nodes[:3]):
        last = 16383 if i == 2 else (i + 1) * size - 1
        node.ask("CLUSTER", "ADDSLOTSRANGE", str(i * size), str(last))
        node.ask("CLUSTER", "SET-CONFIG-EPOCH", str(i + 1))
    for node in nodes[1:]:
        nodes[0].ask("CLUSTER", "MEET", node.host, str(node.port))
    wait_for_server(
        lambda: all(len(members(node)) == 6 for node in nodes), "nodes that know each other"
    )
    for primary, replica in zip(nodes[:3], nodes[3:], strict=True):
        primary_id = next(
            member.id for member in members(replica) if member.address == primary.address
        )
        reply = replica.ask("CLUSTER", "REPLICATE", primary_id)
        if not reply.startswith("+OK"):
            msg = f"CLUSTER REPLICATE failed: {reply}"
            raise RuntimeError(msg)
