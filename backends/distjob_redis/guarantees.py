"""The guarantees of each Redis topology, assuming that servers sync each write before replying.

Replication is asynchronous, so a Sentinel or cluster fail-over may lose the last acknowledged
writes. No job is then granted until forgotten ones have expired; see `distjob_redis.epoch`.

This module does not import redis-py, so the docs can be built without it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from distjob.store import Guarantees

_COMMON: dict[str, Any] = {
    "reach": "network",
    "wakes": "push",
    "ends": "timed",  # the end of a session is not announced; clients ask when it is due
    "durable": True,
    "durable_with": "appendfsync always",  # otherwise a crash can lose seconds
    "versions_survive_loss": True,
    "pauses": True,  # unless `redis.failover_pause` is false
}
GUARANTEES: Mapping[str, Guarantees] = {
    "single": Guarantees(**_COMMON),
    "sentinel": Guarantees(**_COMMON, failover="lossy"),
    "cluster": Guarantees(**_COMMON, failover="lossy", versions="shard"),
}
