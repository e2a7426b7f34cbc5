"""The table of ``distjob ls`` on a terminal: one line for each job. Resources follow the VMs.

The VM, the job, its start time, its host and the details are always shown. Further columns are
added while they fit. If the terminal is too narrow, host names lose their domain, and the details
are cut off at the end. ``distjob status`` shows every value in full.

rows.py builds the rows, in which ``-`` is an empty value. ``left`` says why an async (long) job has
no owner, and ``place`` is a waiter's position in the queue.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import datetime
from itertools import groupby
from typing import TYPE_CHECKING

from rich.cells import cell_len, set_cell_size
from rich.text import Text

from distjob import clock
from distjob.cli.rows import ON_HOLD, Row, row_color, sections

if TYPE_CHECKING:
    from rich.console import Console, ConsoleOptions, RenderResult

_ORDER = ("vm", "id", "job", "token", "started", "seconds", "controller", "host", "pid", "api")
_OPTIONAL = ("seconds", "controller", "api", "token", "pid", "id")
"""The columns that are added while they fit, the most useful first."""
_RIGHT_ALIGNED = ("token", "seconds", "pid")
_NARROW_LIMITS = {"vm": 36, "job": 20, "host": 12}
"""The maximum widths on a terminal that is too narrow. A UUID has 36 characters."""
_LONG_DETAILS = 90
"""The most characters reserved for the details before optional columns get the rest."""


class JobList:
    """A table with one line for each job. The reason for an unreadable record is wrapped."""

    def __init__(self, rows: Sequence[Row]) -> None:
        self._rows = rows

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        """Render the table (rich's console protocol)."""
        for index, (heading, rows) in enumerate(sections(self._rows)):
            if index:
                yield Text()
            yield from self._render(heading, rows, options.max_width)

    @staticmethod
    def _render(heading: str, rows: Sequence[Row], width: int) -> Iterator[Text]:
        titles = {name: name for name in (*_ORDER, "details")} | {"vm": heading}
        lines, gap = [_cells(row, short=False) for row in rows], 2
        widths = _widths([titles, *lines])
        shown = {name: widths[name] for name in _ORDER if name not in _OPTIONAL}
        spare = width - sum(shown.values()) - gap * len(shown)
        if spare < widths["details"] and spare < _LONG_DETAILS:
            lines, gap = [_cells(row, short=True) for row in rows], 1
            widths = _widths([titles, *lines])
            shown = {name: min(widths[name], _NARROW_LIMITS.get(name, width)) for name in shown}
        else:
            spare -= min(widths["details"], _LONG_DETAILS)
            for name in _OPTIONAL:
                if widths[name] + gap <= spare and any(line[name] for line in lines):
                    shown[name] = widths[name]
                    spare -= widths[name] + gap

        def format_line(cells: Row) -> str:
            parts = [_pad(cells[name], name, shown[name]) for name in _ORDER if name in shown]
            return _truncate((" " * gap).join([*parts, cells["details"]]).rstrip(), width)

        yield Text(format_line(titles), "bold")
        for row, cells in zip(rows, lines, strict=True):
            if row["unreadable"] == "-":
                yield Text(format_line(cells), row_color(row))
            else:
                yield Text(f"{row['vm']}  unreadable: {row['unreadable']}", row_color(row))


def distinct_jobs(rows: Sequence[Row]) -> list[Row]:
    """Return one row for each job. A combined sync and agent job has two adjacent rows."""
    return [next(group) for _, group in groupby(rows, lambda row: (row["vm"], row["ticket"]))]


def _widths(lines: Sequence[Row]) -> dict[str, int]:
    return {name: max(cell_len(line[name]) for line in lines) for name in (*_ORDER, "details")}


def _pad(text: str, column: str, width: int) -> str:
    if column in _RIGHT_ALIGNED:
        return text.rjust(width)
    return set_cell_size(_truncate(text, width), width)


def _truncate(text: str, width: int) -> str:
    # The mark is ASCII, because the terminal's encoding may have no ellipsis.
    return text if cell_len(text) <= width else set_cell_size(text, max(0, width - 2)) + ".."


def _cells(row: Row, *, short: bool) -> Row:
    named = row["name"] != "-"
    return {
        **row,
        "vm": row["name"] if named else row["vm"],
        "id": row["vm"] if named else "",
        "job": row["job"].removeprefix("async "),
        "started": _format_start(row["started"], short=short),
        "host": _format_host(row["host"], short=short),
        "details": ", ".join(_details(row, short=short)),
    }


def _format_start(started: str, *, short: bool) -> str:
    """Return the time of day for the last 24 hours, and the date for an earlier start."""
    if started == "-":
        return started
    moment = datetime.fromisoformat(started)
    if clock.wall() - moment.timestamp() < 86_400:
        return f"{moment:%H:%M:%S}"
    return f"{moment:%b %d}" if short else f"{moment:%b %d %H:%M}"


def _format_host(host: str, *, short: bool) -> str:
    is_address = ":" in host or host.replace(".", "").isdigit()
    return host.partition(".")[0] if short and not is_address else host


def _details(row: Row, *, short: bool) -> Iterator[str]:
    """Yield the job's state and progress, the most important part first."""
    if row["left"] == ON_HOLD:
        yield f"on hold: {row['phase']}" if row["phase"] != "-" else "on hold"
        return
    if row["taken"] not in ("-", "all"):
        yield f"place {row['taken']}"
    if row["vms"] != "-":
        yield f"for {row['vms']}"
    if row["left"] != "-":
        yield row["left"]
    if row["session"] == "ended":
        yield "session ended"
    if row["abort"] != "-":
        yield "abort requested"
    if row["place"] != "-":
        yield f"waits #{row['place']}" + (f" for {row['waits_for']}" * (row["waits_for"] != "-"))
    if row["target"] != "-":
        hosts = (_format_host(row[end], short=short) for end in ("source", "target"))
        yield ("->" if short else " -> ").join(hosts)
    elif row["source"] != "-":
        yield f"on {_format_host(row['source'], short=short)}"
    yield from (row[name] for name in ("amount", "percent", "phase") if row[name] != "-")
