"""Fixtures that start real servers, and can kill, freeze and disconnect them.

`redis_server`, `redis_sentinel`, `redis_cluster`, `etcd_server`, `etcd_cluster`,
`zookeeper_server` and `zookeeper_cluster` start on first use, serve the whole run, and are repaired
after each test. `spawn_etcd`, `spawn_newer_etcd` and `spawn_zookeeper` start a server with a test's
own settings. `redis_socket` and `redis_clock` are always processes. `libvirtd` and `libvirt_pair`
are libvirt daemons.

`support.servers.plan` chooses where the servers come from; see docs/development/tests.md.
"""

from __future__ import annotations

import os
import secrets
import signal
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import FrameType

import pytest

from support.servers.etcd import EtcdCluster, EtcdNode
from support.servers.etcd_fixtures import etcd_cluster, etcd_server, spawn_etcd, spawn_newer_etcd
from support.servers.libvirt import Libvirtd, libvirt_pair, libvirtd, require_libvirt
from support.servers.machine import free_port
from support.servers.node import RUNNING, Node, wait_for
from support.servers.plan import (
    DEPLOYMENTS,
    KINDS,
    Kind,
    prepared,
    prepared_newer_etcd,
    prepared_process,
)
from support.servers.reaper import name_of_this_run, reap
from support.servers.redis_cluster import RedisCluster, redis_cluster
from support.servers.redis_one import (
    RedisClock,
    RedisServer,
    RedisSocket,
    redis_clock,
    redis_server,
    redis_socket,
)
from support.servers.redis_sentinel import RedisSentinel, redis_sentinel
from support.servers.zookeeper import ZookeeperCluster, ZookeeperNode
from support.servers.zookeeper_fixtures import (
    SUPERUSER,
    spawn_zookeeper,
    zookeeper_cluster,
    zookeeper_server,
)

__all__ = [
    "DEPLOY",
    "FIXTURES",
    "SUPERUSER",
    "EtcdCluster",
    "EtcdNode",
    "Libvirtd",
    "Node",
    "RedisClock",
    "RedisCluster",
    "RedisSentinel",
    "RedisServer",
    "RedisSocket",
    "ZookeeperCluster",
    "ZookeeperNode",
    "etcd_cluster",
    "etcd_server",
    "free_port",
    "libvirt_pair",
    "libvirtd",
    "redis_clock",
    "redis_cluster",
    "redis_sentinel",
    "redis_server",
    "redis_socket",
    "require_libvirt",
    "spawn_etcd",
    "spawn_newer_etcd",
    "spawn_zookeeper",
    "wait_for",
    "zookeeper_cluster",
    "zookeeper_server",
]

UNIT_TESTS = Path(__file__).parents[2] / "unit"
DEPLOY = DEPLOYMENTS / "redis"
FIXTURES = frozenset(
    f"{kind}_{topology}"
    for kind in ("redis", "etcd", "zookeeper")
    for topology in ("server", "cluster")
) | {"redis_sentinel"}
"""The names of the server fixtures that a whole run shares."""


def pytest_configure() -> None:
    """Handle SIGTERM like Ctrl-C, so that fixtures remove their containers."""
    pytest_pid = os.getpid()

    def end(number: int, frame: FrameType | None) -> None:
        if os.getpid() == pytest_pid:
            raise KeyboardInterrupt
        # A child that a test forked has nothing to clean up.
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.raise_signal(signal.SIGTERM)

    signal.signal(signal.SIGTERM, end)
    name_of_this_run()


def prepare(kinds: Sequence[Kind]) -> None:
    """Obtain servers now, so that a download does not count against a test's timeout."""
    if not kinds:
        return
    print(f"distjob: preparing {', '.join(kinds)}; the first run downloads them", flush=True)
    with ThreadPoolExecutor() as pool:
        list(pool.map(prepared, kinds))
    if "redis" in kinds:
        prepared_process("redis")
    if "etcd" in kinds and prepared("etcd").origin == "docker":
        prepared("redis")  # for `Container.change_files`


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_setupnodes(config: pytest.Config) -> None:
    """Prepare the servers once, before xdist starts its workers."""
    if not all(Path(argument).resolve().is_relative_to(UNIT_TESTS) for argument in config.args):
        prepare(KINDS)


def pytest_collection_finish(session: pytest.Session) -> None:
    """Prepare the servers that the selected tests name, by a fixture or by a parameter."""
    if session.config.option.collectonly:
        return
    items = [item for item in session.items if not item.path.is_relative_to(UNIT_TESTS)]
    names = {name for item in items for name in (item.name, *getattr(item, "fixturenames", ()))}
    prepare([kind for kind in KINDS if any(kind in name for name in names)])
    if any("newer_etcd" in name for name in names):
        prepared_newer_etcd()


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish(session: pytest.Session) -> None:
    """Remove the containers and processes that a killed pytest worker left behind."""
    if "PYTEST_XDIST_WORKER" in os.environ:
        return
    folder = session.config._tmp_path_factory.getbasetemp()  # type: ignore[attr-defined]
    if leftovers := reap(folder):
        print(f"\ndistjob: cleaned up: {', '.join(leftovers)}")


@pytest.fixture(autouse=True)
def servers_are_healed(request: pytest.FixtureRequest) -> Iterator[None]:
    """After a test, restore the servers that it killed, paused or disconnected."""
    yield
    for fixture, servers in RUNNING.items():
        # A test that requests a server by name may also have changed it through its own client.
        if servers.touched or fixture in request.fixturenames:
            servers.heal()


@pytest.fixture
def fresh_namespace() -> str:
    """Return a new, unique namespace."""
    return f"test-{secrets.token_hex(6)}"
