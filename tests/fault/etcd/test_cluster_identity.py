"""The check that all configured endpoints belong to the same etcd cluster."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from distjob.errors import ConfigError
from distjob_etcd import EtcdSettings
from support.backends.etcd import open_etcd
from support.servers import EtcdNode

Spawn = Callable[..., EtcdNode]


def test_endpoints_of_different_clusters_are_rejected(
    etcd_server: EtcdNode, spawn_etcd: Spawn, fresh_namespace: str
) -> None:
    """Two controllers could use different servers, and both would be granted the same job."""
    endpoints = (etcd_server.address, spawn_etcd().address)
    for section in (EtcdSettings(endpoints=endpoints), EtcdSettings(endpoints=endpoints[::-1])):
        with pytest.raises(ConfigError, match="not members of the same cluster: list the members"):
            open_etcd(section, fresh_namespace)


def test_two_names_for_one_server_and_an_unreachable_endpoint_are_accepted(
    etcd_server: EtcdNode, fresh_namespace: str
) -> None:
    port = etcd_server.port
    endpoints = (f"localhost:{port}", f"127.0.0.1:{port}", "127.0.0.1:1")
    open_etcd(EtcdSettings(endpoints=endpoints), fresh_namespace).close()
