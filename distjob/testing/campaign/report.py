"""A campaign's outcome as a page: verdict, faults, operations, and violations made small."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from typing import Any

import msgspec

from distjob.testing.campaign.model import Op
from distjob.testing.campaign.outcome import Outcome
from distjob.testing.campaign.run import Played


def page(title: str, outcome: Outcome, again: str, folder: Path) -> str:
    """Markdown. ``again``: the command that repeats the campaign."""
    return "\n".join(_lines(title, outcome, again, folder)) + "\n"


def _lines(title: str, outcome: Outcome, again: str, folder: Path) -> Iterator[str]:
    yield from (f"# Campaign: {title}", "", f"**{outcome.verdict.upper()}**", "")
    yield f"Again: `{again}`. Journals, registers and what players said: `{folder}`."
    yield ""
    yield from _figures(outcome)
    yield from _longest(outcome)
    yield from ("", "## Faults", "", "| fault | times |", "|---|---|")
    for name, count in sorted(Counter(one.fault for one in outcome.played.faults).items()):
        yield f"| {name} | {count} |"
    yield from ("", "## Operations", "", "| asked | told | times |", "|---|---|---|")
    for (what, error), count in sorted(outcome.operations.items()):
        yield f"| {what} | {error or 'done'} | {count} |"
    yield from _violations(outcome)


def _figures(outcome: Outcome) -> Iterator[str]:
    played = outcome.played
    checked = sum(one.checked for one in outcome.judged.values())
    outside = sum(one.outside for one in outcome.judged.values())
    yield f"- {played.ended - played.began:.0f} s, {len(played.faults)} faults"
    yield f"- {checked} operations explained by the rules in sequence"
    if played.gaps:
        yield f"- {outside} during {len(played.gaps)} fail-overs that may lose writes: not ordered"
    yield f"- {len(outcome.overlaps)} overlaps of valid leases"
    if pauses := played.pauses:
        spread = f"{min(pauses):.1f} to {max(pauses):.1f} s, median {median(pauses):.1f} s"
        yield f"- grants paused after {len(pauses)} forced fail-overs for {spread}"
    for vm, one in outcome.judged.items():
        for op in one.unfinished:
            yield f"- NOT FINISHED: {vm}: the search was given up at {_told(op, played.began)}"
    yield f"- {outcome.writes} writes to registers, {len(outcome.lost)} lost updates"
    knew = sum(one["lost"] for one in outcome.refused)
    forced = sum(one["token"] in outcome.forced for one in outcome.refused if not one["lost"])
    yield (
        f"- {len(outcome.refused)} double beliefs, late writes that the guard refused: {knew}"
        f" leases knew that they were lost, {forced} had just been taken by force,"
        f" {len(outcome.refused) - knew - forced} did not know"
    )


def _longest(outcome: Outcome) -> Iterator[str]:
    began = outcome.played.began
    for name, (seconds, at) in sorted(outcome.silences.items()):
        during = {
            one.fault
            for one in outcome.played.faults
            if one.began < at + seconds and one.ended > at
        }
        where = f"of {name}" if name else "of any VM"
        causes = f": {', '.join(sorted(during))}" if during and not name else ""
        when = f"{seconds:.1f} s, from {at - began:.1f} s{causes}"
        yield f"- longest time without a grant {where}: {when}"


def _violations(outcome: Outcome) -> Iterator[str]:
    began = outcome.played.began
    for number, (vm, one) in enumerate(
        ((vm, one) for vm, judged in outcome.judged.items() for one in judged.violations), 1
    ):
        yield from ("", f"## Violation {number}, of {vm}", "")
        yield f"No order explains {_told(one.op, began)}."
        yield "Before it the VM was: " + "; or ".join(sorted(set(map(str, one.states)))) + "."
        yield from ("The smallest part of the history that shows it:", "", "```text")
        for op in sorted(one.part, key=lambda op: op.began):
            yield _told(op, began)
        yield "```"
        yield from _around(outcome.played, one.op)
    for name, found in (
        ("Overlaps of valid leases", outcome.overlaps),
        ("Lost updates", outcome.lost),
        ("Left behind", outcome.played.left),
        ("Complaints of players", outcome.played.complaints),
    ):
        if found:
            yield from ("", f"## {name}", "", "```text", *found, "```")


def _around(played: Played, op: Op) -> Iterator[str]:
    """Faults shortly before it."""
    yield from ("", "Faults about that time:", "")
    for one in played.faults:
        if one.began < op.returned and one.ended > op.began - 10:
            times = f"{one.began - played.began:.2f} to {one.ended - played.began:.2f} s"
            yield f"- {times}: {one.fault} ({one.on})"


def _told(op: Op, began: float) -> str:
    """One operation in a line."""
    facts = {"slot": "+".join(op.slots), "job": op.job, "token": op.token, "by": op.who}
    about = " ".join(f"{name}={value}" for name, value in facts.items() if value)
    more = f" {_plain(op.more)}" if op.more else ""
    unsure = "" if op.sure else " (perhaps)"
    return (
        f"{op.began - began:9.3f} to {op.returned - began:9.3f} s: {op.what} {about}{more}{unsure}"
    )


def _plain(more: Any) -> Any:
    return sorted(more) if isinstance(more, frozenset) else more


def write(folder: Path, text: str, played: Played) -> Path:
    """The page, and what it was made of as JSON beside it; where the page is."""
    (folder / "played.json").write_bytes(msgspec.json.encode(played))
    file = folder / "report.md"
    file.write_text(text, encoding="utf-8")
    return file
