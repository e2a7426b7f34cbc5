"""Compute hand-over latency, throughput and fairness from a log of grants.

All times in one log are seconds on the same clock.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from distjob.bench.comparison import MeasurementFailed
from distjob.bench.results import quantile


class Grant(NamedTuple):
    """One request for the lock, and the time for which the lock was held."""

    granted_at: float
    """When the lock was granted. If it never was, when the benchmark stopped waiting."""
    requested_at: float
    released_at: float
    """When the holder started to release the lock. Infinite if it was never granted."""
    contender: int
    """The number of the process or session that made the request."""
    conflicts: int | None = None
    """How often the store refused the release as stale, if that was counted."""


def contention_metrics(grants: Sequence[Grant], contenders: int) -> dict[str, float]:
    """Return the metrics of a log of grants, which may be in any order.

    The longest wait is given in *fair turns*. One fair turn is the time in which each of the
    ``contenders`` gets the lock once, so 1 means perfect order on a machine of any speed.

    Raises:
        MeasurementFailed: The log has fewer than two grants.
    """
    completed = sorted(grant for grant in grants if grant.released_at < math.inf)
    if len(completed) < 2:
        raise MeasurementFailed("the lock was granted fewer than two times")
    mean_interval = (completed[-1].granted_at - completed[0].granted_at) / (len(completed) - 1)
    longest_wait = max(grant.granted_at - grant.requested_at for grant in grants)
    # A grant is a hand-over only if it was requested before the previous holder's release.
    handovers = [
        current.granted_at - previous.released_at
        for previous, current in pairwise(completed)
        if current.requested_at < previous.released_at
    ]
    return {
        "p50 ms": 1000 * quantile(handovers, 0.5),
        "p99 ms": 1000 * quantile(handovers, 0.99),
        "longest wait, fair turns": longest_wait / (mean_interval * contenders),
        "grants/s": 1 / mean_interval,
    }
