"""The fault contract on Redis."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import redis

from distjob.testing.contract import FaultContract
from distjob.testing.contract.faults import At, Harness, Secured
from support.servers import RedisServer

FREE_BYTES = 5_000_000


class RedisHarness(Harness):
    cannot: dict[Any, str]

    def __init__(
        self, server: RedisServer, admin: redis.Redis, files: Path, restore: ExitStack
    ) -> None:
        self._server = server
        self._admin = admin
        self._files = files
        self._restore = restore
        self.port = server.port
        self.stop, self.start = server.kill, server.start
        self.freeze, self.thaw = server.pause, server.resume
        # The abilities that this harness lacks. Tests that need one are skipped.
        self.cannot = {"ends": "Redis does not announce the end of a session; its time is known"}
        if not server.tls:
            self.cannot["secured"] = "NOT TESTED: this Redis was built without TLS"

    def section(self, at: At) -> tuple[str, Mapping[str, Any]]:
        return "redis", {"url": f"redis://{at.address}/0", "timeout": at.timeout}

    def reformat(self, namespace: str) -> None:
        """Mark the namespace as stored in an unknown format."""
        self._admin.set(f"distjob:{{{namespace}}}:format", "99")

    def small(self) -> str:
        """Limit the server's free memory to `FREE_BYTES`, and return its address."""
        used = int(self._admin.info("memory")["used_memory"])
        self._restore.callback(self._admin.flushall)
        self._configure(maxmemory=used + FREE_BYTES)
        return self.address

    def secured(self) -> Secured:
        """Enable mutual TLS, and return settings that the server accepts and rejects."""
        server, folder = self._server, self._files
        self._configure(
            tls_cert_file=server.copy_in(folder / "server.crt"),
            tls_key_file=server.copy_in(folder / "server.key"),
            tls_ca_cert_file=server.copy_in(folder / "ca.crt"),
            tls_port=server.inner_tls_port,
        )
        address = f"127.0.0.1:{server.tls_port}"
        ca = {"ca_file": str(folder / "ca.crt"), "url": f"rediss://{address}/0"}
        client_files = {
            "cert_file": str(folder / "client.crt"),
            "key_file": str(folder / "client.key"),
        }
        return Secured(
            address=address,
            right={**ca, **client_files},
            wrong=[ca, {**client_files, "url": ca["url"]}, {}],
        )

    def _configure(self, **settings: str | int) -> None:
        for name, value in settings.items():
            key = name.replace("_", "-")
            before = str(self._admin.config_get(key)[key])
            self._restore.callback(self._admin.config_set, key, before)
            self._admin.config_set(key, value)


class TestRedisFaults(FaultContract):
    @pytest.fixture
    def harness(self, redis_server: RedisServer, certificates: Path) -> Iterator[Harness]:
        with (
            redis.Redis.from_url(redis_server.url, protocol=2) as admin,
            ExitStack() as restore,
        ):
            yield RedisHarness(redis_server, admin, certificates, restore)
