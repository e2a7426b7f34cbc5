"""Redis servers that belong to one test, and certificate files that the test can replace."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import trustme

from support.backends.redis import run_command
from support.servers import RedisServer
from support.servers.plan import process_plan
from support.servers.redis_one import redis_process


class OwnServer:
    """Starts and configures one Redis process, with its files in ``folder``."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.server: RedisServer
        self._generation = 0

    def start(self, *flags: str) -> str:
        """Start the server with ``flags``, and return its URL."""
        self.server = redis_process(process_plan("redis"), self.folder, "--save", "", *flags)
        self.server.wait_until_ready()
        return self.server.url

    def start_with_tls(self, name: str = "127.0.0.1", **validity: Any) -> dict[str, str]:
        """Start the server with a certificate for ``name``, and return working settings."""
        self.start()
        if not self.server.tls:
            pytest.skip(f"redis of {self.server.kind} was built without TLS")
        self.issue_certificates(name, **validity)
        self.configure("tls-port", self.server.tls_port)
        return {
            "url": f"rediss://127.0.0.1:{self.server.tls_port}/0",
            "ca_file": str(self.folder / "ca.crt"),
            "cert_file": str(self.folder / "client.crt"),
            "key_file": str(self.folder / "client.key"),
        }

    def issue_certificates(self, name: str = "127.0.0.1", **validity: Any) -> None:
        """Give the server and the client certificates from a new CA, replacing their files."""
        ca = trustme.CA()
        ca.cert_pem.write_to_path(self.folder / "ca.crt")
        client = ca.issue_cert("client.example")
        client.cert_chain_pems[0].write_to_path(self.folder / "client.crt")
        client.private_key_pem.write_to_path(self.folder / "client.key")
        self._generation += 1  # Redis reloads its files only when a name changes
        pem = self.folder / f"server-{self._generation}.pem"
        ca.issue_cert(name, **validity).private_key_and_cert_chain_pem.write_to_path(pem)
        self.configure("tls-ca-cert-file", self.folder / "ca.crt")
        self.configure("tls-cert-file", pem, "tls-key-file", pem)

    def configure(self, *words: object) -> None:
        """Run CONFIG SET on the plain port."""
        run_command(self.server, "CONFIG", "SET", *words)

    def close(self) -> None:
        """Kill the server, if it was started."""
        if hasattr(self, "server"):
            self.server.kill()
