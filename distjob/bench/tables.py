"""Format benchmark results as tables, for a terminal or as Markdown."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby

from rich.markup import escape
from rich.table import Table

from distjob.bench.results import Report, ResultRow, Spread


def terminal_table(rows: Sequence[ResultRow], title: str) -> Table:
    """Return a terminal table for one measure. A failed subject gets a dash, not its error."""
    names = _metric_names(rows)
    table = Table(title=escape(title), title_justify="left", title_style="bold")
    table.add_column()
    for name in names:
        table.add_column(name, justify="right")
    for case, group in groupby(rows, lambda row: row.case):
        table.add_section()
        table.add_row(f"[bold]{escape(case)}")
        for row in group:
            cells = [_format_spread(row.figures.get(name)) for name in names]
            table.add_row(escape(f"  {row.who}"), *(["-"] if row.reason else cells))
    return table


def markdown(report: Report, titles: dict[str, str]) -> Iterator[str]:
    """Yield the report as lines of Markdown. ``titles`` has the title of each measure by name."""
    versions = ", ".join(f"{name} {version}" for name, version in report.versions.items())
    yield f"{report.server} on {report.machine}; {report.made}; {versions}."
    if report.quick:
        yield "\n**Measured with `--quick`: the numbers are not meaningful.**"
    for measure, group in groupby(report.lines, lambda row: row.measure):
        rows = list(group)
        names = _metric_names(rows)
        yield f"\n**{measure}**: {titles[measure]}\n"
        yield f"| | {' | '.join(names)} |"
        yield f"|---|{'---:|' * len(names)}"
        for case, case_rows in groupby(rows, lambda row: row.case):
            yield f"| **{case}** |{' |' * len(names)}"
            for row in case_rows:
                cells = [_format_spread(row.figures.get(name)) for name in names]
                if row.reason:
                    cells[0] = row.reason.replace("|", "\\|")
                yield f"| {row.who} | {' | '.join(cells)} |"


def _metric_names(rows: Sequence[ResultRow]) -> list[str]:
    """Return the names of all metrics, in order of first appearance."""
    return list(dict.fromkeys(name for row in rows for name in row.figures))


def _format_spread(spread: Spread | None) -> str:
    """Format a metric as "median (minimum–maximum)", or as one number after a single round."""
    if spread is None:
        return ""
    median = _format_number(spread.median)
    if spread.blocks == 1:
        return median
    return f"{median} ({_format_number(spread.least)}–{_format_number(spread.most)})"


def _format_number(value: float) -> str:
    """Format a number with two or three significant digits, keeping all integer digits."""
    if value >= 1000 or value == int(value):
        return f"{value:,.0f}"
    digits = 0 if value >= 100 else 1 if value >= 10 else 2 if value >= 0.1 else 4
    return f"{value:.{digits}f}"
