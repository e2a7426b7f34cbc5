"""A Redis Cluster: which node has a slot, and how a command gets there.

redis-py's own cluster client sends a command again after a lost reply. So this one asks the nodes
who has the slot, sends each command once, and follows redirections only, which say that nothing
was done. Knows no layout of keys.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from redis.crc import key_slot

from distjob.backend.source import Fault
from distjob_redis.client.discovery import Sought
from distjob_redis.client.factory import Maker
from distjob_redis.client.server import Command, Server
from distjob_redis.faults import Address, Elsewhere, Why
from distjob_redis.settings import ClusterSettings, address

REDIRECTIONS = 5
"""So often one command may be sent on; two are usual while a slot moves."""


class Slot(Sought):
    """All keys are in one slot: that of ``prefix``, which holds what decides of it."""

    kind = "cluster"

    def __init__(self, maker: Maker, settings: ClusterSettings, prefix: bytes) -> None:
        super().__init__(maker.world, maker.data, {})
        self._ranges: list[tuple[range, Server]] = []
        """The slots of each primary."""
        self._seeds = [address(host, 6379) for host in settings.hosts]
        self._primaries: list[Server] = []
        self._nodes: dict[Address, bytes] = {}
        """The ids of those that the map names."""
        self._suspects: set[Server] = set()
        """Servers that did not answer: they are asked last."""
        self.slot = key_slot(prefix)
        self.name = "cluster of " + ", ".join(f"{host}:{port}" for host, port in self._seeds)

    async def scatter(self, commands: Sequence[Command], down: dict[Server, Fault]) -> list[Any]:
        """Send commands for any slots, in one round trip for each node, and return the replies.

        The key is a command's first argument, and the command must be safe to repeat. A `Fault`
        stands in the place of a missing reply. Nodes in ``down`` are skipped; others that fail are
        added to it.
        """
        await self.server()
        replies: list[Any] = [Fault(f"Redis {self.name}: a slot has no node")] * len(commands)
        groups: dict[Server, list[int]] = {}
        for index, command in enumerate(commands):
            slot = key_slot(command[1])
            if owner := next((node for slots, node in self._ranges if slot in slots), None):
                groups.setdefault(owner, []).append(index)
        for server, indexes in groups.items():
            if server not in down:
                try:
                    answers = await server.exchange([commands[index] for index in indexes])
                except Fault as fault:
                    down[server] = fault
            if server in down:
                answers = [down[server]] * len(indexes)
            for index, answer in zip(indexes, answers, strict=True):
                replies[index] = await self._followed(commands[index], answer, change=False)
        return replies

    async def exchange(self, commands: Sequence[Command], *, change: bool = False) -> list[Any]:
        replies = await super().exchange(commands, change=change)
        for number, reply in enumerate(replies):
            if isinstance(reply, Fault) and isinstance(reply.why, Elsewhere):
                replies[number] = await self._followed(commands[number], reply, change=change)
        return replies

    async def servers(self) -> Sequence[Server]:
        """The primaries that have a slot."""
        await self._find(share=True)
        return self._primaries

    async def compare(self) -> None:
        """Refuse ``hosts`` of several clusters, by the nodes that each knows of. Raises `Fault`.

        Nodes that were never joined have all slots each. Clients that use different ones would all
        be granted the same job.
        """
        for seed in map(self._at, self._seeds):
            if seed.address in self._nodes or seed in self._suspects:
                continue
            try:
                slots = await seed.ask("CLUSTER", "SLOTS")
            except Fault:  # it leads nobody astray now; who can ask it later compares, too
                continue
            await seed.let_go()
            others = {*_nodes(slots, seed).values()}
            if others and others.isdisjoint(self._nodes.values()):
                msg = f"Redis at {seed.name} is in another cluster than {self._primaries[0].name}"
                advice = "name the nodes of one in redis.cluster.hosts, or make these one cluster"
                raise Fault(msg, advice, unfit=True)

    async def confirm(self) -> None:
        """Check that a majority of the primaries, its own node included, agree who has the slot.

        A replica is promoted by a majority, so at least one of them knows. The old primary itself
        may accept writes for another ``cluster-node-timeout``. Raises `Fault`.
        """
        for _ in range(2):
            owner = await self.server()
            dissenter = await self._dissenter(owner)
            if dissenter is None:
                return
            self._suspects.add(dissenter)  # either may be out of date: a third node is asked first
            self.doubt(owner)
        msg = f"Redis {self.name}: the primaries disagree on the owner of slot {self.slot}"
        raise Fault(msg, "a fail-over is under way", why=Why.LOST)

    async def _dissenter(self, owner: Server) -> Server | None:
        """Return a primary that names another owner; None if enough agree. Raises `Fault`."""
        needed = (len(self._primaries) - 1) // 2  # with the owner, these overlap every majority
        others = [server for server in self._primaries if server is not owner]
        failures: list[Fault] = []
        for server in sorted(others, key=lambda one: one in self._suspects):
            if not needed:
                break
            try:
                slots = await server.ask("CLUSTER", "SLOTS")
            except Fault as fault:
                self._suspects.add(server)
                failures.append(fault)
                continue
            named = (node for first, last, node, *_ in slots if first <= self.slot <= last)
            if [_address(node, server) for node in named] != [owner.address]:
                return server
            self._suspects.discard(server)
            needed -= 1
        if needed:
            self.doubt(owner)  # the list of primaries may be out of date
            msg = f"Redis {self.name}: too few primaries confirm {owner.name}: {failures[0]}"
            raise Fault(msg, why=Why.LOST)
        return None

    def doubt(self, server: Server) -> None:
        self._suspects.add(server)
        super().doubt(server)

    async def _followed(self, command: Command, reply: Any, *, change: bool) -> Any:
        """The reply to ``command`` from where ``reply`` redirects it to; or the fault."""
        for _ in range(REDIRECTIONS):
            if not isinstance(reply, Fault) or not isinstance(reply.why, Elsewhere):
                return reply
            there = self._at(reply.why.to)
            if reply.why.moved:
                if reply.why.slot == self.slot:
                    await self._take(there)
                sent: Sequence[Command] = (command,)
            else:  # the slot is on its way there: say that we know
                sent = (("ASKING",), command)
            try:
                reply = (await there.exchange(sent, change=change))[-1]
            except Fault as fault:
                if fault.why is Why.LOST:
                    self.doubt(there)
                return fault
        return Fault(f"Redis {self.name}: slot {self.slot} is sent from node to node")

    async def _seek(self) -> Server:
        """By the map of slots of the first node that answers."""
        order = dict.fromkeys([*self._primaries, *map(self._at, self._seeds)])
        failures: list[Fault] = []
        for server in sorted(order, key=lambda one: one in self._suspects):
            try:
                return self._found_in(await server.ask("CLUSTER", "SLOTS"), server)
            except Fault as fault:
                self._suspects.add(server)
                failures.append(fault)
        raise next((fault for fault in failures if fault.unfit), failures[0])

    def _found_in(self, slots: Sequence[Any], told_by: Server) -> Server:
        """The primary that has the slot, by the map of one node. Raises `Fault`."""
        self._suspects.discard(told_by)
        if not slots:
            msg = f"Redis at {told_by.name} is in a cluster without slots"
            raise Fault(msg, "create the cluster first", unfit=True)
        self._nodes = _nodes(slots, told_by)
        found: Server | None = None
        ranges = []
        for first, last, primary_of, *_ in slots:
            primary = self._at(_address(primary_of, told_by))
            ranges.append((range(first, last + 1), primary))
            if first <= self.slot <= last:
                found = primary
        self._ranges = ranges
        self._primaries = list(dict.fromkeys(primary for _, primary in ranges))
        if found is None:
            msg = f"Redis {self.name}: no node has slot {self.slot}"
            raise Fault(msg, "see redis-cli --cluster check")
        return found


def _nodes(slots: Sequence[Any], told_by: Server) -> dict[Address, bytes]:
    """The nodes that a map of slots names, and their ids; empty where a proxy tells none."""
    return {
        _address(node, told_by): b"".join(node[2:3]) for _, _, *nodes in slots for node in nodes
    }


def _address(node: Sequence[Any], told_by: Server) -> Address:
    """Where ``node`` is; one that does not know its own address is where it was asked."""
    host = node[0].decode() if node[0] else ""
    return told_by.address[0] if host in ("", "?") else host, int(node[1])
