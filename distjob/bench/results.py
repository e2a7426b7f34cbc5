"""The results of a benchmark run. The field names are the keys of ``distjob bench --json``."""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Mapping, Sequence
from typing import Self

import msgspec

FORMAT = 1
"""The version of the JSON format. Increase it when an older reader would misread a new file."""
JSON_NAMES = {"contention": "play", "burst": "herd", "/ baseline": "/ yardstick"}
"""The measures and metrics that have another name in the JSON format."""
NAMES_FROM_JSON = {in_json: name for name, in_json in JSON_NAMES.items()}


def quantile(values: Iterable[float], fraction: float) -> float:
    """Return the ``fraction`` quantile of ``values``, or NaN if there are none."""
    ordered = sorted(values)
    return ordered[min(int(fraction * len(ordered)), len(ordered) - 1)] if ordered else float("nan")


class Spread(msgspec.Struct, frozen=True):
    """The median, minimum and maximum of one metric over several rounds."""

    median: float
    least: float
    most: float
    blocks: int
    """The number of rounds."""

    @classmethod
    def of(cls, values: Iterable[float]) -> Self:
        """Summarize ``values``, which must not be empty."""
        samples = list(values)
        return cls(statistics.median(samples), min(samples), max(samples), len(samples))


class ResultRow(msgspec.Struct, frozen=True):
    """The result of one subject (a lock or the baseline) in one case of a measure."""

    measure: str
    case: str
    size: int
    """The number of processes, sessions or jobs in this case. Plots use it as the x value."""
    who: str
    """The name of the subject."""
    figures: Mapping[str, Spread] = {}
    """The metrics by name, such as "p50 ms". The names are JSON keys and must not change."""
    reason: str = ""
    """The error message if the subject could not be measured."""


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """The results of a whole run, as ``distjob bench --json`` writes them."""

    format: int = FORMAT
    made: str
    """The date of the run, in ISO format."""
    quick: bool
    """Whether the run used ``--quick``, which makes its numbers meaningless."""
    server: str
    """The store's name and version, such as "Redis 7.0.15"."""
    machine: str
    versions: Mapping[str, str]
    """The versions of distjob and of the measured libraries, by distribution name."""
    lines: Sequence[ResultRow]

    def renamed(self, names: Mapping[str, str]) -> Self:
        """Return the report with its measures and metrics renamed, as for `JSON_NAMES`."""
        lines = [
            msgspec.structs.replace(
                row,
                measure=names.get(row.measure, row.measure),
                figures={names.get(key, key): value for key, value in row.figures.items()},
            )
            for row in self.lines
        ]
        return msgspec.structs.replace(self, lines=lines)
