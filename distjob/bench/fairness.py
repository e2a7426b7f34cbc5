"""Who had a job when, and what that says: how fast it changes hands, and how fair it is.

Pure. Moments are seconds on one clock, that of whoever took the log.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from distjob.bench.comparison import Failed
from distjob.bench.results import quantile


class Turn(NamedTuple):
    """A player had the job once."""

    held: float
    asked: float
    ended: float
    """When it called end. Infinite if it never had the job: ``held`` is when it was given up."""
    player: int


def judged(turns: Sequence[Turn], players: int) -> dict[str, float]:
    """The figures of a log, whatever its order. Raises `Failed` if there are none.

    A *fair turn* is the time in which each of ``players`` has the job once. The longest wait is
    told in these: 1 is perfect order, on a slow machine, too.
    """
    order = sorted(turn for turn in turns if turn.ended < math.inf)
    if len(order) < 2:
        raise Failed("the job has not changed hands")
    cycle = (order[-1].held - order[0].held) / (len(order) - 1)
    longest = max(turn.held - turn.asked for turn in turns)
    # Who asked after the end did not wait for it.
    trips = [new.held - old.ended for old, new in pairwise(order) if new.asked < old.ended]
    return {
        "p50 ms": 1000 * quantile(trips, 0.5),
        "p99 ms": 1000 * quantile(trips, 0.99),
        "longest wait, fair turns": longest / (cycle * players),
        "grants/s": 1 / cycle,
    }
