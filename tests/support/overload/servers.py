"""Start the server processes of a measurement, and write the settings for them."""

from __future__ import annotations

import secrets
import shutil
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from support.fixtures.stores import TMPFS
from support.region.servers import start
from support.servers import (
    EtcdCluster,
    Node,
    RedisSentinel,
    ZookeeperCluster,
    etcd_fixtures,
    zookeeper_fixtures,
)
from support.servers.node import Group
from support.servers.plan import process_plan
from support.servers.redis_sentinel import _processes as sentinel_processes

SHIPPED_TICKS = "tickTime=500\ninitLimit=20\nsyncLimit=4\n"
"""The timing of deploy/zookeeper/cluster.compose.yaml."""


class Folders:
    """Creates temporary folders, in memory if there is room: a disk would add its own delays."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack

    def mktemp(self, name: str) -> Path:
        has_room = TMPFS.is_dir() and shutil.disk_usage(TMPFS).free > 2**30
        folder = TemporaryDirectory(prefix=name, dir=TMPFS if has_room else None)
        return Path(self._stack.enter_context(folder))


@contextmanager
def single(kind: str) -> Iterator[Node]:
    with ExitStack() as stack:
        node = start(kind, Folders(stack).mktemp(kind))
        stack.callback(node.kill)
        yield node


@contextmanager
def cluster(kind: str) -> Iterator[Group]:
    """Run three members, or a Redis primary with a replica and three sentinels."""
    with ExitStack() as stack:
        plan, folders = process_plan(kind), Folders(stack)
        if kind == "redis":
            group = RedisSentinel(*sentinel_processes(plan, folders, stack))
        elif kind == "etcd":
            group = EtcdCluster(etcd_fixtures._three_processes(plan, folders))
        else:
            group = ZookeeperCluster(zookeeper_fixtures._three_processes(plan, folders))
            for node in group.nodes:
                with (node.machine._folder / "zoo.cfg").open("a") as config:
                    config.write(SHIPPED_TICKS)
        for node in group.nodes:
            stack.callback(node.kill)
            node.machine.start()
        group.wait_until_ready()
        if kind == "zookeeper":
            group.start_pings()
            stack.callback(group.stop_pings)
        yield group


def member(group: Group, role: str) -> Node:
    """Return the "leader" or a "follower"."""
    if isinstance(group, RedisSentinel):
        return group.primary() if role == "leader" else group.replica()
    leader = group.leader()
    return leader if role == "leader" else next(n for n in group.nodes if n is not leader)


def addresses_of(group: Group) -> list[str]:
    """Return the addresses that a client's settings name."""
    nodes = group.watchers if isinstance(group, RedisSentinel) else group.nodes
    return [node.address for node in nodes]


def new_namespace() -> str:
    return secrets.token_hex(4)


def settings_for(kind: str, addresses: Sequence[str], namespace: str) -> dict[str, Any]:
    """Return the default settings. Several addresses of Redis are those of its sentinels."""
    if kind == "etcd":
        section = {"endpoints": list(addresses)}
    elif kind == "zookeeper":
        section = {"hosts": ",".join(addresses)}
    elif len(addresses) > 1:
        section = {"sentinel": {"hosts": list(addresses), "name": RedisSentinel.name}}
    else:
        section = {"url": f"redis://{addresses[0]}"}
    return {"namespace": namespace, kind: section, "disposable": True}
