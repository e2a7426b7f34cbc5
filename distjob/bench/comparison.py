"""Several who do the same in turns: A B C A B C ..., so that whatever the machine does hits all.

Decides what becomes of one that fails: it is left out from then on, and shown with its reason.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

from distjob import clock
from distjob.bench.results import Line, Spread

Block = Callable[[], Mapping[str, float]]
"""Measures once, and returns figures by name."""
BESIDE = "/ yardstick"


class Contest(NamedTuple):
    """One case of a measure."""

    case: str
    size: int
    entrants: Mapping[str, Block]
    blocks: int
    """How many turns each has."""
    yardstick: str
    """The entrant beside whose first figure, of the same block, that of each other is set."""
    limit: float = 60.0
    """Seconds after which there is no further round."""

    @property
    def turns(self) -> int:
        """How many there are in all."""
        return self.blocks * len(self.entrants)


class Failed(Exception):
    """A measure did not come to its end; the text says why, for people."""


def hold(contest: Contest, measure: str, told: Callable[[str, int], None]) -> Iterator[Line]:
    """Let all have their turns, one at least. ``told``: is called with who has which."""
    found: dict[str, list[Mapping[str, float]]] = {who: [] for who in contest.entrants}
    reasons: dict[str, str] = {}
    end = clock.monotonic() + contest.limit
    for round_number in range(contest.blocks):
        for place, (who, block) in enumerate(contest.entrants.items()):
            told(who, round_number * len(contest.entrants) + place)
            if who in reasons:
                continue
            try:
                found[who].append(block())
            except Exception as error:  # noqa: BLE001  a stranger's library may raise anything
                reasons[who] = f"{type(error).__name__}: {error}".removeprefix("Failed: ")
        if clock.monotonic() > end:
            break
    yard = found.get(contest.yardstick, [])
    for who, rows in found.items():
        figures = {} if who in reasons else _spreads(rows)
        if yard and figures and who != contest.yardstick:
            figures[BESIDE] = Spread.of(
                _first(row) / _first(stick) for row, stick in zip(rows, yard, strict=False)
            )
        yield Line(measure, contest.case, contest.size, who, figures, reasons.get(who, ""))


def _first(row: Mapping[str, float]) -> float:
    return next(iter(row.values()))


def _spreads(rows: Sequence[Mapping[str, float]]) -> dict[str, Spread]:
    """Of what is a number in at least one block."""
    values = {name: [row[name] for row in rows if math.isfinite(row[name])] for name in rows[0]}
    return {name: Spread.of(some) for name, some in values.items() if some}
