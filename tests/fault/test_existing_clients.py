"""Run the docs' example for existing redis, etcd3 and kazoo clients against real servers."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pyetcd
import pytest
from kazoo.client import KazooState

from distjob import Client, Job
from support.servers import EtcdNode, RedisServer, ZookeeperNode

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "backends.md"


@pytest.fixture
def example() -> dict[str, Any]:
    """Execute the example and return the names that it defines."""
    blocks = re.findall(r"^```python\n(.*?)^```$", PAGE.read_text(), re.MULTILINE | re.DOTALL)
    [code] = [block for block in blocks if "def connect_etcd(" in block]
    names: dict[str, Any] = {}
    exec(compile(code, str(PAGE), "exec"), names)
    return names


def check_job_is_exclusive(jobs: Client, vm: str) -> None:
    with jobs.begin(vm, Job.MODIFY):
        assert jobs.try_begin(vm, Job.MODIFY) is None
    assert jobs.status(vm).idle


def test_etcd3_client_is_shared_and_left_open(
    example: dict[str, Any], etcd_server: EtcdNode, fresh_namespace: str
) -> None:
    """pyetcd is a fork of etcd3 that works with current versions of protobuf."""
    host, _, port = etcd_server.address.rpartition(":")
    with pyetcd.client(host=host, port=int(port)) as client:
        with example["connect_etcd"](client) as jobs:
            check_job_is_exclusive(jobs, fresh_namespace)
        assert client.get(fresh_namespace) == (None, None)


def test_redis_factory_passes_the_callers_arguments(
    example: dict[str, Any], redis_server: RedisServer, fresh_namespace: str
) -> None:
    connections = []

    def on_connect(connection: Any) -> None:
        connections.append(connection)
        connection.on_connect()

    with example["connect_redis"](redis_server.url, redis_connect_func=on_connect) as jobs:
        check_job_is_exclusive(jobs, fresh_namespace)
    assert connections


def test_kazoo_factory_passes_the_callers_arguments(
    example: dict[str, Any], zookeeper_server: ZookeeperNode, fresh_namespace: str
) -> None:
    clients = []

    class RecordingClient(example["KazooClient"]):
        def __init__(self, *, label: str, **options: Any) -> None:
            super().__init__(**options)
            clients.append((label, self))

    example["KazooClient"] = RecordingClient
    with example["connect_zookeeper"](zookeeper_server.address, label="mine") as jobs:
        check_job_is_exclusive(jobs, fresh_namespace)
        assert ("mine", KazooState.CONNECTED) in [(label, zk.state) for label, zk in clients]
