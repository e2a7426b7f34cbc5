"""The guarantees of the ZooKeeper backend, and the ZooKeeper session timeout that they require.

A distjob session is ended by another client, one TTL after its last observed renewal (see
`heartbeats`). The ZooKeeper session that owns its ephemeral nodes only has to outlive it, and
eventually removes the nodes of sessions that no client waits for.
"""

from __future__ import annotations

import math

from distjob.store import Guarantees
from distjob_zookeeper.layout import MAX_VALUE_BYTES

TTL_FACTOR, LAG = 1.8, 2.0
"""A ZooKeeper session timeout must be `TTL_FACTOR` times the TTL plus `LAG` seconds.

The ephemeral nodes must exist as long as a client relies on its jobs: 0.9 TTL from sending a
renewal (the last tenth is a safety margin).
The leader expires a ZooKeeper session one timeout after it last heard of the client. It hears
through the client's server, up to half a tick late (1.5 s with the default tickTime), or never if
that server dies first. The leader then knows only the previous renewal, which is up to another 0.9
TTL older, because a client gives up a session after a longer gap. Hence the factor 2 * 0.9. No
older message matters, because a new session is opened on a recent connection.
"""


def full_timeout(ttl: float) -> float:
    """Return the ZooKeeper session timeout to request for ``ttl``, in seconds."""
    return TTL_FACTOR * ttl + LAG


def shortest_timeout(ttl: float) -> float:
    """Return the shortest ZooKeeper session timeout that is safe for ``ttl``, in seconds.

    Below `full_timeout`, the message before a renewal must be more recent than 0.9 TTL, which
    `longest_renewal_gap` enforces. Before the first renewal, the connection is at most half a TTL
    old.
    """
    return (0.9 + 0.5) * ttl + LAG


def longest_renewal_gap(ttl: float, granted: float) -> float:
    """Return the seconds after a renewal within which the next one must be sent to be safe.

    The leader may only know of the earlier renewal, and ends the ZooKeeper session ``granted``
    seconds after that. The 0.9 TTL for which the client relies on the later renewal must be over by
    then. ``granted`` is the session timeout that the server has granted.
    """
    # At the full timeout, the gap needs no extra limit. 0.999 allows for rounding to milliseconds.
    return math.inf if granted >= full_timeout(ttl) * 0.999 else granted - 0.9 * ttl - LAG


def for_topology(*, ensemble: bool) -> Guarantees:
    """Return the guarantees of an ensemble, or of a single server."""
    return Guarantees(
        reach="network",
        wakes="push",
        ends="told",  # the store reports the end of a session as an event
        durable=True,
        # Record versions follow the zxid and start at the wall clock in microseconds. Each election
        # raises the zxid by 2**32, which puts them 72 minutes ahead of the clock.
        versions_survive_loss=not ensemble,
        failover="quorum" if ensemble else "none",
        grace=1.0,  # the seconds by which an unrenewed session may outlive its TTL
        largest_value=MAX_VALUE_BYTES,
    )


PROMISES = {"single": for_topology(ensemble=False), "ensemble": for_topology(ensemble=True)}
