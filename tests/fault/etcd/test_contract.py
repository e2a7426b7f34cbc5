"""Runs the fault contract suite against etcd."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import pytest

from distjob.testing.contract import FaultContract
from distjob.testing.contract.faults import At, Harness, Secured
from support.servers import EtcdNode

CERTIFICATES = ("server.crt", "server.key", "ca.crt")


class EtcdHarness(Harness):
    # The abilities that this harness lacks. Tests that need one are skipped.
    cannot = {"small": "a full etcd may apply a rejected commit: see tests/fault/etcd/test_full.py"}  # noqa: RUF012

    def __init__(self, node: EtcdNode, secure: Callable[[], EtcdNode], files: Path) -> None:
        self._node = node
        self._secure = secure
        self._files = files
        self.host, self.port = node.host, node.port
        self.stop, self.start = node.kill, node.start
        self.freeze, self.thaw = node.pause, node.resume

    def section(self, at: At) -> tuple[str, Mapping[str, Any]]:
        return "etcd", {"endpoints": [at.address], "timeout": at.timeout}

    def reformat(self, namespace: str) -> None:
        """Mark the namespace as stored in an unknown format."""
        self._node.cli("put", f"distjob/{namespace}/format", "99")

    def secured(self) -> Secured:
        """Start a server with mutual TLS, and return settings that it accepts and rejects."""
        node = self._secure()
        ca = {"ca_file": str(self._files / "ca.crt"), "endpoints": [f"https://{node.address}"]}
        client_cert = {
            "cert_file": str(self._files / "client.crt"),
            "key_file": str(self._files / "client.key"),
        }
        return Secured(
            address=node.address,
            right={**ca, **client_cert},
            wrong=[ca, {**client_cert, "endpoints": ca["endpoints"]}, {}],
        )


class TestEtcdFaults(FaultContract):
    @pytest.fixture
    def harness(
        self, etcd_server: EtcdNode, request: pytest.FixtureRequest, certificates: Path
    ) -> Harness:
        def secure() -> EtcdNode:
            spawn = request.getfixturevalue("spawn_etcd")
            node: EtcdNode = spawn(
                "--cert-file={dir}/server.crt",
                "--key-file={dir}/server.key",
                "--trusted-ca-file={dir}/ca.crt",
                "--client-cert-auth",
                scheme="https",
                files=[certificates / name for name in CERTIFICATES],
            )
            return node

        return EtcdHarness(etcd_server, secure, certificates)
