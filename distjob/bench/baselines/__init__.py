"""A client of the store's own library, asked for less than distjob asks it for: bare writes.

It also tidies up, since it knows how to remove much at once.
"""

from __future__ import annotations

from time import perf_counter
from typing import Protocol

from distjob.bench.results import quantile
from distjob.config import Settings
from distjob.errors import ConfigError

VALUE = b"x" * 250
"""As long as a record with one job is."""


class Yardstick(Protocol):
    """With the settings that distjob uses."""

    library: str
    """The module that it asks by."""

    @property
    def server(self) -> str:
        """What is measured, with its version."""

    def write(self) -> object:
        """One round trip that writes `VALUE`."""

    def empty(self) -> None:
        """Remove all that bears the name of the bench's namespace."""

    def close(self) -> None:
        """Let go of the client, and of what only the yardstick has made."""


def yardstick(settings: Settings) -> Yardstick:
    """That of the backend that ``settings`` name. Raises `ConfigError` if it has none."""
    match settings.backend:
        case "sqlite":
            from distjob.bench.baselines.on_sqlite import SqliteYardstick

            return SqliteYardstick(settings)
        case "redis":
            from distjob.bench.baselines.on_redis import RedisYardstick

            return RedisYardstick(settings)
        case "etcd":
            from distjob.bench.baselines.on_etcd import EtcdYardstick

            return EtcdYardstick(settings)
        case "zookeeper":
            from distjob.bench.baselines.on_zookeeper import ZookeeperYardstick

            return ZookeeperYardstick(settings)
    raise ConfigError(f"the bench has no yardstick for the backend {settings.backend!r}")


def trips(yard: Yardstick, times: int, *, writes: int = 1) -> dict[str, float]:
    """The figures of a block: so many bare writes, or as many times ``writes`` of them."""
    yard.write()
    found = []
    for _ in range(times):
        before = perf_counter()
        for _ in range(writes):
            yard.write()
        found.append(perf_counter() - before)
    return {"p50 ms": 1000 * quantile(found, 0.5), "p99 ms": 1000 * quantile(found, 0.99)}
