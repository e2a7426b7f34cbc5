"""The guarantees of the etcd backend. This module can be imported without the etcd extra."""

from __future__ import annotations

import msgspec

from distjob.store import Guarantees

MAX_VALUE_BYTES = 1_000_000
"""The size limit of a record. etcd accepts requests of up to 1.5 MiB by default."""

SINGLE = Guarantees(
    reach="network",
    wakes="push",
    ends="told",  # the store reports the end of a session as an event
    durable=True,
    versions_survive_loss=True,
    failover="none",
    # etcd counts in whole seconds and raises a TTL to 1.5 times its election timeout (1 s by
    # default). The real value is measured at connect.
    shortest_ttl=2.0,
    # The seconds by which a session can outlive its TTL: TTLs are rounded up, and the leader checks
    # for expired leases twice a second.
    grace=2.0,
    largest_value=MAX_VALUE_BYTES,
)
CLUSTER = msgspec.structs.replace(SINGLE, failover="quorum")
