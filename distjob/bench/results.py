"""What a run of the bench has found, as data: lines of figures, each with its spread."""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Mapping, Sequence
from typing import Self

import msgspec

FORMAT = 1
"""Of a `Report`'s file. Raised when a reader of an older one would take it for something else."""


def quantile(values: Iterable[float], share: float) -> float:
    """The value below which that ``share`` of them is; not a number if there are none."""
    ordered = sorted(values)
    return ordered[min(int(share * len(ordered)), len(ordered) - 1)] if ordered else float("nan")


class Spread(msgspec.Struct, frozen=True):
    """One figure of several blocks."""

    median: float
    least: float
    most: float
    blocks: int

    @classmethod
    def of(cls, values: Iterable[float]) -> Self:
        """At least one value."""
        found = list(values)
        return cls(statistics.median(found), min(found), max(found), len(found))


class Line(msgspec.Struct, frozen=True):
    """One who was measured, in one case of a measure."""

    measure: str
    case: str
    size: int
    """The number that the case is about: players, leases, waiters. A plot has it as its x."""
    who: str
    figures: Mapping[str, Spread] = {}
    """By name, which ends with the unit."""
    reason: str = ""
    """Why there are none."""


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """A whole run, as ``distjob bench --json`` writes it."""

    format: int = FORMAT
    made: str
    """The day."""
    quick: bool
    """Then no figure is worth anything."""
    server: str
    """What the store is: "Redis 7.0.15"."""
    machine: str
    versions: Mapping[str, str]
    """Of distjob and of the libraries that were measured, by the names of their packages."""
    lines: Sequence[Line]
