"""The check that all shards of a namespace assign VMs in the same way."""

from __future__ import annotations

from distjob.errors import BackendUnavailable
from distjob.store import Guarantees


def check_sharding(guarantees: Guarantees, expected: str) -> None:
    """Raise `BackendUnavailable` if a shard assigns VMs differently than the first one opened."""
    if guarantees.placement != expected:
        raise BackendUnavailable(
            f"the namespace was recreated with the sharding {guarantees.placement!r} instead of"
            f" {expected!r}: connect again"
        )
