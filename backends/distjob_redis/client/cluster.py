"""Routing of commands to the Redis Cluster node that owns a hash slot.

redis-py's cluster client is not used: even with its retries off, its blocking pipeline can send a
write twice. This module reads the slot map from the nodes and sends each command once. It resends
only after a redirection (MOVED or ASK), which guarantees that the command was not executed.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import Any

from redis.crc import key_slot

from distjob.backend.connection import StoreError
from distjob_redis.client.discovery import DiscoveringRouter
from distjob_redis.client.factory import ServerFactory
from distjob_redis.client.server import Command, Server
from distjob_redis.faults import Address, FaultKind, Redirection
from distjob_redis.settings import ClusterSettings, parse_address

MAX_REDIRECTIONS = 5
"""The limit on redirections of one command. Two are normal while a slot migrates."""


class ClusterRouter(DiscoveringRouter):
    """Routes commands to the primary that owns the hash slot of the key prefix ``prefix``.

    The routers of one client share the list ``last_primaries``, and update it from each slot map.
    So the client can open another shard even if the configured hosts are down.
    """

    kind = "cluster"

    def __init__(
        self,
        factory: ServerFactory,
        settings: ClusterSettings,
        prefix: bytes,
        last_primaries: list[Address] | None = None,
    ) -> None:
        super().__init__(factory.runtime, factory.data)
        self._ranges: list[tuple[range, Server]] = []
        """The slot ranges and their primaries."""
        self._seeds = [parse_address(host, 6379) for host in settings.hosts]
        self._last_primaries = [] if last_primaries is None else last_primaries
        self._primaries: list[Server] = []
        self._nodes: dict[Address, bytes] = {}
        """The id of each node in the slot map."""
        self._suspects: set[Server] = set()
        """Nodes that failed recently. They are queried last."""
        self.slot = key_slot(prefix)
        self.name = "cluster of " + ", ".join(f"{host}:{port}" for host, port in self._seeds)

    async def scatter(
        self, commands: Sequence[Command], down: dict[Server, StoreError]
    ) -> list[Any]:
        """Send commands for any slots, in one round trip for each node, and return the replies.

        A command's first argument, or a script's first key, selects the node. The command must be
        safe to repeat. A `StoreError` stands in the place of a missing reply. Nodes in ``down`` are
        skipped; others that fail are added to it.
        """
        await self.server()
        unassigned = StoreError(f"Redis {self.name}: a slot is not assigned to any node")
        replies: list[Any] = [unassigned] * len(commands)
        groups: dict[Server, list[int]] = {}
        for index, command in enumerate(commands):
            slot = key_slot(command[3 if command[0] == "EVAL" else 1])
            if owner := next((node for slots, node in self._ranges if slot in slots), None):
                groups.setdefault(owner, []).append(index)
        for server, indexes in groups.items():
            if server not in down:
                try:
                    node_replies = await server.exchange([commands[index] for index in indexes])
                except StoreError as fault:
                    down[server] = fault
            if server in down:
                node_replies = [down[server]] * len(indexes)
            for index, reply in zip(indexes, node_replies, strict=True):
                replies[index] = await self._follow_redirections(
                    commands[index], reply, is_write=False
                )
        return replies

    async def exchange(self, commands: Sequence[Command], *, is_write: bool = False) -> list[Any]:
        replies = await super().exchange(commands, is_write=is_write)
        for index, reply in enumerate(replies):
            if isinstance(reply, StoreError) and isinstance(reply.why, Redirection):
                replies[index] = await self._follow_redirections(
                    commands[index], reply, is_write=is_write
                )
        return replies

    async def servers(self) -> Sequence[Server]:
        """Refresh the slot map and return the primaries that own at least one slot."""
        await self._refresh(share=True)
        return self._primaries

    async def holders(self, unused_key: bytes) -> AsyncIterator[Server]:
        """Yield the slot's owner, and then each node to which keys may have moved in the meantime.

        ``unused_key`` never exists. A node redirects a request for such a key while the slot
        migrates, and afterwards, which reveals the next node.
        """
        server, migrating_from = await self.server(), None
        for _ in range(MAX_REDIRECTIONS):
            yield server
            [reply] = await server.exchange([("GET", unused_key)])
            if not isinstance(reply, StoreError):
                return
            if not isinstance(reply.why, Redirection):
                raise reply
            target = self._server_at(reply.why.to)
            if target is migrating_from and reply.why.moved:
                return  # the migration is still in progress, and both nodes have been scanned
            server, migrating_from = target, None if reply.why.moved else server
        raise StoreError(f"Redis {self.name}: too many redirections for slot {self.slot}")

    async def check_same_cluster(self) -> None:
        """Raise `StoreError` if the configured hosts belong to different clusters.

        Nodes that were never joined can each own all slots. Clients that use different nodes would
        then all be granted the same job. Clusters are compared by the node ids in their slot maps.
        """
        for seed in map(self._server_at, self._seeds):
            if seed.address in self._nodes or seed in self._suspects:
                continue
            try:
                slots = await seed.execute("CLUSTER", "SLOTS")
            # An unreachable node does no harm now. Clients that reach it later repeat this check.
            except StoreError:
                continue
            seed.drop_connections()
            other_nodes = {*_nodes(slots, seed).values()}
            if other_nodes and other_nodes.isdisjoint(self._nodes.values()):
                msg = f"Redis at {seed.name} is in another cluster than {self._primaries[0].name}"
                advice = "list the nodes of only one cluster in redis.cluster.hosts, or join them"
                raise StoreError(msg, advice, permanent=True)

    async def confirm_primary(self) -> None:
        """Check that at least half of the primaries, the owner included, agree who has the slot.

        A replica is promoted by a majority, so at least one of those asked knows of a failover.
        Asking the old primary alone is not enough: it may accept writes for another
        ``cluster-node-timeout``. Raises `StoreError`.
        """
        for _ in range(2):
            owner = await self.server()
            disagreeing = await self._find_disagreeing_node(owner)
            if disagreeing is None:
                return
            # Either node may be out of date, so the next attempt asks a third one first.
            self._suspects.add(disagreeing)
            self.invalidate(owner)
        msg = f"Redis {self.name}: the primaries disagree on the owner of slot {self.slot}"
        raise StoreError(msg, "a failover is in progress", why=FaultKind.LOST)

    async def _find_disagreeing_node(self, owner: Server) -> Server | None:
        """Return a primary that names another owner; None if enough agree. Raises `StoreError`."""
        needed = (len(self._primaries) - 1) // 2  # with the owner, these overlap every majority
        other_nodes = [server for server in self._primaries if server is not owner]
        failures: list[StoreError] = []
        for server in sorted(other_nodes, key=lambda node: node in self._suspects):
            if not needed:
                break
            try:
                slots = await server.execute("CLUSTER", "SLOTS")
            except StoreError as fault:
                self._suspects.add(server)
                failures.append(fault)
                continue
            listed_owners = (node for first, last, node, *_ in slots if first <= self.slot <= last)
            if [_address(node, server) for node in listed_owners] != [owner.address]:
                return server
            self._suspects.discard(server)
            needed -= 1
        if needed:
            self.invalidate(owner)  # the list of primaries may be out of date
            msg = f"Redis {self.name}: too few primaries confirm {owner.name}: {failures[0]}"
            raise StoreError(msg, why=FaultKind.LOST)
        return None

    async def expects_failover(self) -> bool:
        # The failover of any primary can stop the whole cluster. A slot map omits failed replicas.
        return len(self._nodes) > len(self._primaries)

    def invalidate(self, server: Server) -> None:
        self._suspects.add(server)
        super().invalidate(server)

    async def _follow_redirections(self, command: Command, reply: Any, *, is_write: bool) -> Any:
        """Follow redirections from ``reply`` on. Return the final reply or a `StoreError`."""
        for _ in range(MAX_REDIRECTIONS):
            if not isinstance(reply, StoreError) or not isinstance(reply.why, Redirection):
                return reply
            target = self._server_at(reply.why.to)
            if reply.why.moved:
                if reply.why.slot == self.slot:
                    await self._switch_to(target)
                to_send: Sequence[Command] = (command,)
            else:  # the slot is migrating: the target node requires ASKING first
                to_send = (("ASKING",), command)
            try:
                reply = (await target.exchange(to_send, is_write=is_write))[-1]
            except StoreError as fault:
                if fault.why is FaultKind.LOST:
                    self.invalidate(target)
                return fault
        return StoreError(f"Redis {self.name}: too many redirections for slot {self.slot}")

    async def _discover(self) -> Server:
        """Return the slot's owner according to the first node to reply. Raises `StoreError`."""
        addresses = self._seeds if self._primaries else self._seeds + self._last_primaries
        candidates = dict.fromkeys([*self._primaries, *map(self._server_at, addresses)])
        failures: list[StoreError] = []
        for server in sorted(candidates, key=lambda node: node in self._suspects):
            try:
                return self._apply_slot_map(await server.execute("CLUSTER", "SLOTS"), server)
            except StoreError as fault:
                self._suspects.add(server)
                failures.append(fault)
        # Prefer a ``permanent`` fault: a configuration error, such as a wrong password.
        raise next((fault for fault in failures if fault.permanent), failures[0])

    def _apply_slot_map(self, slots: Sequence[Any], source: Server) -> Server:
        """Store the slot map of ``source``, and return our slot's owner. Raises `StoreError`."""
        self._suspects.discard(source)
        if not slots:
            msg = f"Redis at {source.name} is in a cluster without slots"
            raise StoreError(msg, "create the cluster first", permanent=True)
        self._nodes = _nodes(slots, source)
        owner: Server | None = None
        ranges = []
        for first, last, primary_entry, *_ in slots:
            primary = self._server_at(_address(primary_entry, source))
            ranges.append((range(first, last + 1), primary))
            if first <= self.slot <= last:
                owner = primary
        self._ranges = ranges
        self._primaries = list(dict.fromkeys(primary for _, primary in ranges))
        self._last_primaries[:] = [primary.address for primary in self._primaries]
        if owner is None:
            msg = f"Redis {self.name}: slot {self.slot} is not assigned to any node"
            raise StoreError(msg, "run redis-cli --cluster check")
        return owner


def _nodes(slots: Sequence[Any], source: Server) -> dict[Address, bytes]:
    """Return the id of each node in a slot map. Ids are empty if a proxy omits them."""
    return {_address(node, source): b"".join(node[2:3]) for _, _, *nodes in slots for node in nodes}


def _address(node: Sequence[Any], source: Server) -> Address:
    """Return a node's address from a slot map. An unknown host means the host of ``source``."""
    host = node[0].decode() if node[0] else ""
    return source.address[0] if host in ("", "?") else host, int(node[1])
