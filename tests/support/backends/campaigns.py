"""Grounds for campaigns: each kind of store on the tests' servers, and what is done to these."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Any

from redis.crc import key_slot

from distjob.rules.shards import shard_of
from distjob.testing.campaign.ground import Blow, Ground
from distjob.testing.contract.faults.proxy import Proxy
from distjob_redis.layout import Layout
from distjob_redis.settings import SHARDS
from support.fixtures.stores import settings_of
from support.servers.containers import Container
from support.servers.machine import output
from support.servers.node import Group, Node, wait_for
from support.servers.plan import run
from support.servers.redis_one import RedisServer
from support.servers.redis_sentinel import FAILOVER

if TYPE_CHECKING:
    import pytest

DISK = "32m"


@contextmanager
def ground_of(
    kind: str, request: pytest.FixtureRequest, folder: Path, namespace: str
) -> Iterator[Ground]:
    """The ground of this kind of store (see `stores.REAL`), whose servers are started."""
    with ExitStack() as stack:
        if kind == "sqlite":
            small = stack.enter_context(_mounted(folder))
            yield OneFile(settings_of(kind, request, folder, namespace), folder, small=small)
            return
        settings = settings_of(kind, request, folder, namespace)
        fixture = kind.replace("-", "_") if "-" in kind else f"{kind}_server"
        there = _KINDS.get(kind, Servers)(settings, request.getfixturevalue(fixture))
        stack.enter_context(there.ready())
        yield there


# -- SQLite ---------------------------------------------------------------------------------------


@contextmanager
def _mounted(folder: Path) -> Iterator[bool]:
    """A small file system at ``folder``, if this is root; whether there is one."""
    command = ["mount", "-t", "tmpfs", "-o", f"size={DISK}", "tmpfs", str(folder)]
    small = not os.geteuid() and run(*command) is not None
    try:
        yield small
    finally:
        if small:
            subprocess.run(["umount", "--lazy", str(folder)], check=True)


class OneFile(Ground):
    """SQLite has no server; but its disk may be full."""

    def __init__(self, settings: dict[str, Any], folder: Path, *, small: bool) -> None:
        self.settings = settings
        self._folder = folder
        self._small = small

    def faults(self) -> Sequence[Blow]:
        return [Blow("the disk is full", self._full, 0.2, 1.5)] if self._small else []

    @contextmanager
    def _full(self, _: Random) -> Iterator[str]:
        filler = self._folder / "filler"
        with suppress(OSError), filler.open("wb", buffering=0) as file:
            while True:
                file.write(b"x" * 4096)
        try:
            yield str(self._folder)
        finally:
            filler.unlink()


def _send(name: str, node: Node) -> None:
    """A signal to the server. On a busy host Docker may believe that it has paused what runs."""
    if isinstance(node.machine, Container):
        output(["docker", "kill", "--signal", name, node.machine.name])
    elif name == "STOP":
        node.machine.pause()
    else:
        node.machine.resume()


# -- servers --------------------------------------------------------------------------------------


class Servers(Ground):
    """One server, or several that are one."""

    def __init__(self, settings: dict[str, Any], there: Any) -> None:
        self.settings = settings
        self.there: Any = there
        self.nodes: Sequence[Node] = there.nodes if isinstance(there, Group) else [there]
        self.servers = [node.address for node in self.nodes]

    @contextmanager
    def ready(self) -> Iterator[None]:
        """Set up what the campaign needs, for as long as it lasts."""
        yield

    def heal(self) -> None:
        self.there.heal()
        self.there.wait_until_ready()

    def started(self, node: Node) -> None:
        """``node`` runs again."""

    def faults(self) -> Sequence[Blow]:
        alone = len(self.nodes) == 1
        one = "the server" if alone else "a server"
        found = [
            Blow(f"{one} is killed, and restarted", self._killed, 0.0, 1.0),
            Blow(f"{one} is stopped for less than a TTL", self._stopped, 0.1, 0.8),
            Blow(f"{one} is stopped for more than a TTL", self._stopped, 1.1, 2.0),
        ]
        if alone:
            return found
        found += [
            Blow("all servers are killed at once", self._all_killed, 0.0, 0.3),
            Blow("another server leads, in good order", self._failed_over, 0.0, 0.1),
        ]
        if all(isinstance(node.machine, Container) for node in self.nodes):
            found.append(Blow("a server is cut off from all", self._cut_off, 0.5, 2.0))
            if not os.geteuid() and shutil.which("nsenter") and shutil.which("ip"):
                strike = self._cut_from_others
                found.append(Blow("a server is cut off from the others", strike, 0.5, 2.0))
        return found

    def leaders(self) -> Sequence[Node]:
        """Who matters most."""
        return [self.there.leader()] if len(self.nodes) > 1 else self.nodes

    def _one(self, rng: Random) -> Node:
        nodes = self.leaders() if rng.random() < 0.6 else self.nodes
        return nodes[int(rng.random() * len(nodes))]

    def _struck(
        self, rng: Random, begin: Callable[[Node], None], end: Callable[[Node], None]
    ) -> Iterator[str]:
        node = self._one(rng)
        begin(node)
        try:
            yield node.address
        finally:
            end(node)
            self.heal()

    def _start(self, node: Node) -> None:
        node.start()
        self.started(node)

    @contextmanager
    def _killed(self, rng: Random) -> Iterator[str]:
        yield from self._struck(rng, Node.kill, self._start)

    @contextmanager
    def _stopped(self, rng: Random) -> Iterator[str]:
        yield from self._struck(rng, partial(_send, "STOP"), partial(_send, "CONT"))

    @contextmanager
    def _cut_off(self, rng: Random) -> Iterator[str]:
        yield from self._struck(rng, Node.cut_off, Node.rejoin)

    @contextmanager
    def _cut_from_others(self, rng: Random) -> Iterator[str]:
        """Clients reach it still."""
        yield from self._struck(rng, partial(self._route, "add"), partial(self._route, "del"))

    def _route(self, verb: str, node: Node) -> None:
        assert isinstance(node.machine, Container)
        pid = run("docker", "inspect", "-f", "{{.State.Pid}}", node.machine.name)
        for host in sorted({other.host for other in self.nodes} - {node.host}):
            enter = ("nsenter", "-t", str(pid), "-n")
            assert run(*enter, "ip", "route", verb, "blackhole", host) is not None

    @contextmanager
    def _all_killed(self, _: Random) -> Iterator[str]:
        for node in self.nodes:
            node.kill()
        try:
            yield "all"
        finally:
            for node in self.nodes:
                node.machine.start()  # no one is ready before most are
            for node in self.nodes:
                self._start(node)
            self.heal()

    @contextmanager
    def _failed_over(self, _: Random) -> Iterator[str]:
        yield self.there.fail_over().address


class Redis(Servers):
    """Each write is on disk before it is answered, as the guarantees want it."""

    @contextmanager
    def ready(self) -> Iterator[None]:
        for node in self.nodes:
            self.started(node)
        try:
            yield
        finally:
            self.heal()
            self._fsync("everysec")

    def started(self, node: Node) -> None:
        assert isinstance(node, RedisServer)
        node.ask("CONFIG", "SET", "appendfsync", "always")

    def _fsync(self, policy: str) -> None:
        for node in self.nodes:
            assert isinstance(node, RedisServer)
            node.ask("CONFIG", "SET", "appendfsync", policy)


class Sentinel(Redis):
    """Fail-overs may lose what was acknowledged last."""

    lossy = True

    def leaders(self) -> Sequence[Node]:
        return [self.there.primary()]

    def reign(self) -> Hashable:
        return reigns(self.there.redises, 1)

    @contextmanager
    def stalled(self, rng: Random) -> Iterator[Callable[[], str]]:
        """The replica follows through a proxy that forwards nothing."""
        old, new = self.there.primary(), self.there.replica()
        with ExitStack() as stack:
            stack.callback(self.heal)
            if isinstance(new.machine, Container):  # it cannot reach a proxy: its link goes down
                stack.callback(new.ask, "CONFIG", "SET", "masterauth", '""')
                new.ask("CONFIG", "SET", "masterauth", "refused")
                old.ask("CLIENT", "KILL", "TYPE", "replica")
            else:
                # After this timeout a sentinel points the replica back at the old primary.
                setting = ("SENTINEL", "SET", self.there.name, "failover-timeout")
                for watcher in self.there.watchers:
                    watcher.ask(*setting, "600000")
                    stack.callback(watcher.ask, *setting, f"{FAILOVER * 1000:.0f}")
                proxy = stack.enter_context(Proxy((old.host, old.port)))
                new.ask("REPLICAOF", "127.0.0.1", str(proxy.port))
                wait_for(lambda: _replication(new).get("master_link_status") == "up", "a replica")
                proxy.stall()
            yield partial(_promoted, old, new, self.there.fail_over)


class Cluster(Redis):
    """The same, in each shard."""

    lossy = True

    def leaders(self) -> Sequence[Node]:
        return self.there.primaries()

    def reign(self) -> Hashable:
        return reigns(self.there.nodes, 3)

    @contextmanager
    def stalled(self, rng: Random) -> Iterator[Callable[[], str]]:
        """The replica of the primary that has one of the first VMs applies no more writes."""
        shard = shard_of(f"vm-{rng.randrange(2)}", SHARDS)
        old = self.there.owner(key_slot(Layout(self.settings["namespace"], shard).prefix))
        new = self.there.replica_of(old)

        def promote() -> None:
            def promoted() -> bool:
                new.ask("CLUSTER", "FAILOVER", "FORCE")
                return try_for(lambda: _replication(new).get("role") == "master", 3.0)

            wait_for(promoted, f"{new.address} as primary")
            new.ask("CLIENT", "UNPAUSE")

        new.ask("CLIENT", "PAUSE", "600000", "WRITE")
        try:
            yield partial(_promoted, old, new, promote)
        finally:
            new.ask("CLIENT", "UNPAUSE")
            self.heal()


def try_for(condition: Callable[[], bool], seconds: float) -> bool:
    """Return whether ``condition`` becomes true within ``seconds``."""
    with suppress(RuntimeError):
        wait_for(condition, "", seconds)
        return True
    return False


def _promoted(old: RedisServer, new: RedisServer, promote: Callable[[], object]) -> str:
    written = int(_replication(old)["master_repl_offset"])
    promote()
    lost = max(0, written + 1 - int(_replication(new)["second_repl_offset"]))
    return f"{old.address} to {new.address}, at least {lost} bytes lost"


def reigns(nodes: Sequence[RedisServer], shards: int) -> Hashable:
    """The names of the histories that primaries write, if in each shard a replica has all of it.

    While a shard has two primaries, the writes to one of them are lost, though it may be the one
    that was there before: then each answer is another.
    """
    told = {node: _replication(node) for node in nodes}
    if sum(one.get("role") == "master" for one in told.values()) > shards:
        return object()
    found = []
    for primary in told.values():
        if primary.get("role") != "master":
            continue
        name, written = primary["master_replid"], int(primary["master_repl_offset"])
        for node, before in told.items():
            if before.get("role") != "slave" or before["master_replid"] != name:
                continue
            now = _replication(node)
            up = now.get("master_link_status") == "up" and now["master_replid"] == name
            if up and int(now["slave_repl_offset"]) >= written:
                found.append(name)
    return tuple(sorted(found)) if len(found) == shards else None


def _replication(node: RedisServer) -> dict[str, str]:
    return dict(re.findall(r"(\w+):([^\r\n]*)", node.ask("INFO", "replication")))


_KINDS: dict[str, type[Servers]] = {
    "redis": Redis,
    "redis-sentinel": Sentinel,
    "redis-cluster": Cluster,
}
