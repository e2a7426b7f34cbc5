"""The lines of a run as tables, for a terminal and for a page."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby

from rich.markup import escape
from rich.table import Table

from distjob.bench.results import Line, Report, Spread


def table(lines: Sequence[Line], title: str) -> Table:
    """Of one measure, for a terminal. Who failed is there, but for the reason."""
    names = _names(lines)
    made = Table(title=escape(title), title_justify="left", title_style="bold")
    made.add_column()
    for name in names:
        made.add_column(name, justify="right")
    for case, group in groupby(lines, lambda line: line.case):
        made.add_section()
        made.add_row(f"[bold]{escape(case)}")
        for line in group:
            cells = [_shown(line.figures.get(name)) for name in names]
            made.add_row(escape(f"  {line.who}"), *(["-"] if line.reason else cells))
    return made


def markdown(report: Report, titles: dict[str, str]) -> Iterator[str]:
    """The lines of a page's section. ``titles``: of the measures, by name."""
    versions = ", ".join(f"{name} {version}" for name, version in report.versions.items())
    yield f"{report.server} on {report.machine}; {report.made}; {versions}."
    if report.quick:
        yield "\n**Made with `--quick`: the figures mean nothing.**"
    for measure, group in groupby(report.lines, lambda line: line.measure):
        lines = list(group)
        names = _names(lines)
        yield f"\n**{measure}**: {titles[measure]}\n"
        yield f"| | {' | '.join(names)} |"
        yield f"|---|{'---:|' * len(names)}"
        for case, some in groupby(lines, lambda line: line.case):
            yield f"| **{case}** |{' |' * len(names)}"
            for line in some:
                cells = [_shown(line.figures.get(name)) for name in names]
                if line.reason:
                    cells[0] = line.reason.replace("|", "\\|")
                yield f"| {line.who} | {' | '.join(cells)} |"


def _names(lines: Sequence[Line]) -> list[str]:
    """Of the figures, in the order in which they are first met."""
    return list(dict.fromkeys(name for line in lines for name in line.figures))


def _shown(spread: Spread | None) -> str:
    """Median, and from where to where the blocks went."""
    if spread is None:
        return ""
    median = number(spread.median)
    if spread.blocks == 1:
        return median
    return f"{median} ({number(spread.least)}–{number(spread.most)})"


def number(value: float) -> str:
    """Two or three digits that count."""
    if value >= 1000 or value == int(value):
        return f"{value:,.0f}"
    digits = 0 if value >= 100 else 1 if value >= 10 else 2 if value >= 0.1 else 4
    return f"{value:.{digits}f}"
