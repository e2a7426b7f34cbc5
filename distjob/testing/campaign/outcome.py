"""What a campaign has come to: all that was written down, judged."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence, Set
from itertools import pairwise
from pathlib import Path

import msgspec

from distjob.testing.campaign import register
from distjob.testing.campaign.checker import Judged, judge
from distjob.testing.campaign.history import Fact, calls, histories, refusals
from distjob.testing.campaign.overlap import overlaps
from distjob.testing.campaign.run import Played

LATE = 5.0
"""In TTLs: so late a commit may be applied, at most. Links hang for two of them."""


class Outcome(msgspec.Struct, frozen=True, kw_only=True):
    """All that was found."""

    played: Played
    operations: Mapping[tuple[str, str], int]
    """How many, by what was asked and what came of it."""
    judged: Mapping[str, Judged]
    """By VM."""
    lost: Sequence[str]
    """Updates of registers."""
    overlaps: Sequence[str]
    """Leases for one slot that were valid together."""
    writes: int
    refused: Sequence[Fact]
    """Writes that the guard kept off: two believed that they hold."""
    forced: Set[int]
    """Tokens of jobs that may have been taken by force."""
    silences: Mapping[str, tuple[float, float]]
    """The longest time without a grant, and when it began, by VM; "" is all of them together."""

    @property
    def verdict(self) -> str:
        """``held``, ``violated``, or ``not finished``, which is no pass."""
        wrong = any(one.violations for one in self.judged.values())
        if wrong or self.lost or self.overlaps or self.played.left or self.played.complaints:
            return "violated"
        return "not finished" if any(one.unfinished for one in self.judged.values()) else "held"


def judged(folder: Path, played: Played) -> Outcome:
    """Judge what the players have written in ``folder``, the campaign's."""
    files = sorted(folder.glob("*.jsonl"))
    made = [call for file in files for call in calls(file)]
    lost = [
        f"{name}: {write['who']} wrote {write['wrote']} over {before['wrote']}, having seen"
        f" {write['saw']}: {before} {write}"
        for name, before, write in register.lost(folder)
    ]
    return Outcome(
        played=played,
        operations=Counter((call["what"], call["told"].get("error", "")) for call in made),
        judged={
            vm: judge(ops, played.gaps) for vm, ops in histories(made, LATE * played.ttl).items()
        },
        lost=lost,
        overlaps=list(overlaps(made)),
        writes=register.writes(folder),
        refused=[one for file in files for one in refusals(file)],
        forced={
            token
            for call in made
            for _, token, *_ in (*call.get("held", ()), *call["told"].get("took", ()))
        },
        silences=_silences(made, played),
    )


def _silences(made: Sequence[Fact], played: Played) -> dict[str, tuple[float, float]]:
    """While players played, who always ask."""
    grants: dict[str, list[float]] = {"": []}
    for call in made:
        if call["what"] in ("begin", "try") and call["told"].get("token"):
            for name in ("", call["vm"]):
                grants.setdefault(name, []).append(call["told"]["at"])
    found = {}
    for name, moments in grants.items():
        times = [played.began, *sorted(at for at in moments if at > played.began)]
        gaps = ((after - at, at) for at, after in pairwise(times))
        found[name] = max(gaps, default=(0.0, played.began))
    return found
