"""Run the store contract on etcd, with a single server, a cluster of three, and through proxies.

The tests are inherited from `StoreContract`. Of its fixtures, ``entries`` counts the namespace's
keys, ``asked`` counts the server's requests, and ``lose`` erases the server's data.
"""

from __future__ import annotations

import re
import urllib.request
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

import grpc
import pytest

from distjob.testing.contract import Connect, StoreContract
from distjob.testing.sync_adapter import LoopThread, OnLoop
from distjob_etcd import EtcdSettings
from distjob_etcd.settings import _WithClient
from support.backends.etcd import open_async_etcd, open_etcd
from support.closing import closing_all
from support.servers import EtcdCluster, EtcdNode
from support.servers.proxies import haproxy, nginx

TIMEOUT = 10.0
"""In seconds. Generous, because the machine may be busy with other tests."""


class EtcdContract(StoreContract):
    """The fixtures that the single-server and cluster tests share."""

    @pytest.fixture
    def endpoints(self) -> list[str]:
        msg = "override the fixture `endpoints`"
        raise NotImplementedError(msg)

    @pytest.fixture
    def node(self) -> EtcdNode:
        msg = "override the fixture `node`"
        raise NotImplementedError(msg)

    @pytest.fixture
    def section(self, endpoints: list[str]) -> EtcdSettings:
        return EtcdSettings(endpoints=tuple(endpoints), timeout=TIMEOUT)

    @pytest.fixture
    def connect(self, section: EtcdSettings, fresh_namespace: str) -> Iterator[Connect]:
        yield from closing_all(lambda: open_etcd(section, fresh_namespace))

    @pytest.fixture
    def settings(self, endpoints: list[str], fresh_namespace: str) -> Mapping[str, Any]:
        etcd = {"endpoints": endpoints, "timeout": TIMEOUT}
        common = {"namespace": fresh_namespace, "session": {"ttl": TIMEOUT}, "disposable": True}
        return {**common, "backend": "etcd", "etcd": etcd, "disposable": True}

    @pytest.fixture
    def make_unmigrated(self, node: EtcdNode, fresh_namespace: str) -> Callable[[], object]:
        return lambda: node.cli("put", f"distjob/{fresh_namespace}/format", "3 1700000000000000")

    @pytest.fixture
    def entries(self, node: EtcdNode, fresh_namespace: str) -> Callable[[], int]:
        def entries() -> int:
            output = node.cli("get", "--prefix", "--keys-only", f"distjob/{fresh_namespace}/")
            return len(output.split())

        return entries

    @pytest.fixture
    def asked(self, node: EtcdNode) -> Callable[[], int]:
        def asked() -> int:
            with urllib.request.urlopen(f"http://{node.address}/metrics", timeout=10) as page:
                text = page.read().decode()
            counts = re.findall(r"(?m)^grpc_server_msg_received_total\{.*\} (\S+)$", text)
            return round(sum(map(float, counts)))

        return asked


class TestEtcd(EtcdContract):
    @pytest.fixture
    def node(self, etcd_server: EtcdNode) -> EtcdNode:
        return etcd_server

    @pytest.fixture
    def endpoints(self, etcd_server: EtcdNode) -> list[str]:
        return etcd_server.endpoints

    @pytest.fixture
    def restart(self, etcd_server: EtcdNode) -> Callable[[], None]:
        def restart() -> None:
            etcd_server.kill()
            etcd_server.start()

        return restart

    @pytest.fixture
    def lose(self, etcd_server: EtcdNode) -> Callable[[], None]:
        def lose() -> None:
            etcd_server.wipe()
            etcd_server.start()

        return lose


@pytest.mark.third_tier
class TestEtcdWithUserChannel(TestEtcd):
    """All stores share one channel with gRPC's defaults: retries, and messages of up to 4 MiB."""

    @pytest.fixture
    def section(self, endpoints: list[str]) -> Iterator[EtcdSettings]:
        with grpc.insecure_channel(endpoints[0]) as channel:
            yield _WithClient(client=channel, timeout=TIMEOUT)


class OnAsyncio(EtcdContract):
    """Runs the contract on the asyncio store. Each store has its own channels."""

    @pytest.fixture
    def loop(self) -> Iterator[LoopThread]:
        thread = LoopThread()
        yield thread
        leftovers = thread.close()
        assert not leftovers, leftovers

    @pytest.fixture
    def connect(
        self, loop: LoopThread, section: EtcdSettings, fresh_namespace: str
    ) -> Iterator[Connect]:
        yield from closing_all(
            lambda: OnLoop(partial(open_async_etcd, section, fresh_namespace), loop)
        )


@pytest.mark.third_tier
class TestEtcdOnAsyncio(OnAsyncio, TestEtcd):
    """The APIs share these operations. The gate checks the asyncio I/O in the fault contract."""


@pytest.mark.third_tier
class TestEtcdOnAsyncioWithUserChannel(OnAsyncio, TestEtcd):
    """All stores share one `grpc.aio` channel with gRPC's defaults."""

    @pytest.fixture
    def section(self, loop: LoopThread, endpoints: list[str]) -> Iterator[EtcdSettings]:
        async def open_channel() -> Any:
            return grpc.aio.insecure_channel(endpoints[0])

        channel = loop.run(open_channel())
        yield _WithClient(client=channel, timeout=TIMEOUT)
        loop.run(channel.close())


@pytest.mark.third_tier
class TestEtcdBehindNginx(TestEtcd):
    """nginx closes each connection after 20 requests, so that most tests see a GOAWAY."""

    @pytest.fixture
    def endpoints(self, etcd_server: EtcdNode) -> Iterator[list[str]]:
        with nginx(etcd_server.address, "keepalive_requests 20;") as front:
            yield [front.address]


@pytest.mark.third_tier
class TestEtcdOnAsyncioBehindHaproxy(OnAsyncio, TestEtcd):
    @pytest.fixture
    def endpoints(self, etcd_server: EtcdNode) -> Iterator[list[str]]:
        with haproxy(etcd_server.address) as front:
            yield [front.address]


class TestEtcdCluster(EtcdContract):
    @pytest.fixture
    def node(self, etcd_cluster: EtcdCluster) -> EtcdNode:
        return etcd_cluster.nodes[0]

    @pytest.fixture
    def endpoints(self, etcd_cluster: EtcdCluster) -> list[str]:
        return etcd_cluster.endpoints

    @pytest.fixture
    def restart(self, etcd_cluster: EtcdCluster) -> Callable[[], None]:
        def restart() -> None:
            for node in etcd_cluster.nodes:
                node.kill()
            for node in etcd_cluster.nodes:
                node.machine.start()
            etcd_cluster.wait_until_ready()

        return restart

    @pytest.fixture
    def lose(self, etcd_cluster: EtcdCluster) -> Callable[[], None]:
        def lose() -> None:
            for node in etcd_cluster.nodes:
                node.wipe()
            for node in etcd_cluster.nodes:
                node.machine.start()
            etcd_cluster.wait_until_ready()

        return lose

    @pytest.fixture
    def fail_over(self, etcd_cluster: EtcdCluster) -> Callable[[], None]:
        def fail_over() -> None:
            old = etcd_cluster.leader()
            old.kill()
            etcd_cluster.leader()

        return fail_over


class TestEtcdClusterOnAsyncio(OnAsyncio, TestEtcdCluster):
    pass
