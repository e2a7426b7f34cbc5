"""Baselines for the benchmark: plain writes with each store's own client library.

A baseline also cleans up after a run, because its client can delete many keys at once.
"""

from __future__ import annotations

from time import perf_counter
from typing import Protocol

from distjob.bench.results import quantile

VALUE = b"x" * 250
"""A value of about the size of a record with one job."""


class Baseline(Protocol):
    """A plain client of the store, configured with the same settings as distjob."""

    library: str
    """The module name of the client library."""

    @property
    def server(self) -> str:
        """The server's name and version."""

    def write(self) -> object:
        """Write `VALUE` in one round trip."""

    def stored_bytes(self) -> float:
        """Return the size of all data in the store, or NaN if the server does not tell it."""

    def clear_namespace(self) -> None:
        """Delete all data in the benchmark's namespace, including other libraries' locks."""

    def close(self) -> None:
        """Close the client, and remove any files that only the benchmark created."""


def time_writes(baseline: Baseline, times: int, *, writes: int = 1) -> dict[str, float]:
    """Time ``times`` groups of ``writes`` plain writes, and return the p50 and p99 latency."""
    baseline.write()  # Warm up.
    durations = []
    for _ in range(times):
        start = perf_counter()
        for _ in range(writes):
            baseline.write()
        durations.append(perf_counter() - start)
    return {"p50 ms": 1000 * quantile(durations, 0.5), "p99 ms": 1000 * quantile(durations, 0.99)}
