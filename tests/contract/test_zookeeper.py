"""Run the store contract on ZooKeeper, with a single server and with an ensemble of three.

The tests are inherited from `StoreContract`. Of its fixtures, ``entries`` counts the namespace's
nodes, ``asked`` counts the servers' requests, and ``lose`` erases their data.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

import pytest
from kazoo.client import KazooClient

from distjob.config import opening
from distjob.store import Store
from distjob.testing.contract import Connect, StoreContract
from distjob.testing.sync_adapter import OnLoop
from distjob_zookeeper import ZookeeperSettings
from distjob_zookeeper.layout import Layout
from support.closing import closing_all
from support.servers import ZookeeperCluster, ZookeeperNode

TTL = 10.0


def open_blocking(settings: ZookeeperSettings, namespace: str) -> Store:
    return opening.connect("zookeeper", settings, namespace, TTL)


def open_on_loop(settings: ZookeeperSettings, namespace: str) -> Store:
    return OnLoop(partial(opening.connect_async, "zookeeper", settings, namespace, TTL))


class TestZookeeper(StoreContract):
    open = staticmethod(open_blocking)

    @pytest.fixture
    def hosts(self, zookeeper_server: ZookeeperNode) -> str:
        return zookeeper_server.hosts

    @pytest.fixture
    def admin(self, hosts: str) -> Iterator[KazooClient]:
        client = KazooClient(hosts=hosts)
        client.start()
        yield client
        client.stop()
        client.close()

    @pytest.fixture
    def connect(self, hosts: str, fresh_namespace: str) -> Iterator[Connect]:
        settings = ZookeeperSettings(hosts=hosts, timeout=10.0)
        yield from closing_all(lambda: self.open(settings, fresh_namespace))

    @pytest.fixture
    def settings(self, hosts: str, fresh_namespace: str) -> Mapping[str, Any]:
        return {
            "backend": "zookeeper",
            "namespace": fresh_namespace,
            "zookeeper": {"hosts": hosts},
            "disposable": True,
        }

    @pytest.fixture
    def make_unmigrated(self, admin: KazooClient, fresh_namespace: str) -> Callable[[], None]:
        return partial(admin.create, Layout(fresh_namespace).format, b"4 1", makepath=True)

    @pytest.fixture
    def entries(self, admin: KazooClient, fresh_namespace: str) -> Callable[[], int]:
        layout = Layout(fresh_namespace)

        def entries() -> int:
            pending, count = [layout.root], 0
            while pending:
                node = pending.pop()
                children = [f"{node}/{name}" for name in admin.get_children(node)]
                pending += children
                count += len(children)
            return count

        return entries

    @pytest.fixture
    def asked(self, admin: KazooClient) -> Callable[[], int]:
        def asked() -> int:
            report = admin.command(b"srvr")
            return int(report.partition("Received: ")[2].split()[0])

        return asked

    @pytest.fixture
    def restart(self, zookeeper_server: ZookeeperNode) -> Callable[[], None]:
        def restart() -> None:
            zookeeper_server.kill()
            zookeeper_server.start()

        return restart

    @pytest.fixture
    def lose(self, zookeeper_server: ZookeeperNode) -> Callable[[], None]:
        def lose() -> None:
            zookeeper_server.wipe()
            zookeeper_server.start()

        return lose


class TestZookeeperEnsemble(TestZookeeper):
    """Three servers. Each client connects to a random one."""

    @pytest.fixture
    def hosts(self, zookeeper_cluster: ZookeeperCluster) -> str:
        return zookeeper_cluster.hosts

    @pytest.fixture
    def restart(self, zookeeper_cluster: ZookeeperCluster) -> Callable[[], None]:
        def restart() -> None:
            for node in zookeeper_cluster.nodes:
                node.kill()
            for node in zookeeper_cluster.nodes:
                node.machine.start()
            zookeeper_cluster.wait_until_ready()

        return restart

    @pytest.fixture
    def fail_over(self, zookeeper_cluster: ZookeeperCluster) -> Callable[[], None]:
        def fail_over() -> None:
            zookeeper_cluster.fail_over()

        return fail_over

    @pytest.fixture
    def asked(self, zookeeper_cluster: ZookeeperCluster) -> Iterator[Callable[[], int]]:
        nodes, call_count = zookeeper_cluster.nodes, itertools.count(1)

        def asked() -> int:
            reports = [node.ask("srvr") for node in nodes]
            received = sum(int(report.partition("Received: ")[2].split()[0]) for report in reports)
            # Count the "srvr" commands of each call as one request, as on a single server.
            return received - next(call_count) * (len(nodes) - 1)

        with zookeeper_cluster.without_pings():
            yield asked


@pytest.mark.third_tier
class TestZookeeperOnAsyncio(TestZookeeper):
    """The APIs share these operations. The gate checks the asyncio I/O in the fault contract."""

    open = staticmethod(open_on_loop)


class TestZookeeperEnsembleOnAsyncio(TestZookeeperEnsemble):
    open = staticmethod(open_on_loop)
