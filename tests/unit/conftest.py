"""Unit tests use a server in memory. Requesting the fixture of a real server fails the test."""

from __future__ import annotations

import pytest

from distjob.testing.memory import MemoryServer

_MESSAGE = "a unit test must not start a server: move it to tests/contract or tests/fault"


@pytest.fixture
def server() -> MemoryServer:
    return MemoryServer()


def _refuse() -> None:
    pytest.fail(_MESSAGE)


@pytest.fixture(scope="session")
def redis_server() -> None:
    _refuse()


redis_sentinel = redis_cluster = etcd_server = etcd_cluster = redis_server
zookeeper_server = zookeeper_cluster = spawn_etcd = spawn_zookeeper = redis_server
