"""The table of ``distjob history`` on a terminal.

Each request takes one line, below a heading for its day. Further columns are added while they fit.
The details of an outcome follow on the next line if they do not fit. history.py builds the rows, in
which ``-`` is an empty value.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import datetime
from itertools import groupby

from rich.cells import cell_len, set_cell_size
from rich.console import Console, ConsoleOptions, RenderResult
from rich.padding import Padding
from rich.text import Text

from distjob.cli.rows import Row
from distjob.rules.history import Outcome

_ORDER = ("time", "waited", "held", "job", "api", "controller", "host", "pid", "token")
_OPTIONAL = ("controller", "api", "host", "pid", "token")
"""The columns that are added while they fit. The first two otherwise follow on the next line."""
_RIGHT_ALIGNED = ("waited", "held", "pid", "token")
_GAP = "  "
_COLORS: dict[str, str] = {
    Outcome.ENDED: "",
    Outcome.RUNNING: "green",
    Outcome.WAITING: "dim",
    Outcome.GAVE_UP: "dim",
    Outcome.DETACHED: "yellow",
    Outcome.ADOPTED: "yellow",
    Outcome.DISCARDED: "yellow",
}
"""All other outcomes are red."""


def print_history_table(rows: Sequence[Row]) -> None:
    """Print the rows of a history as a table."""
    Console().print(HistoryTable(rows))


class HistoryTable:
    """A table of the entries and gaps of a history. No text is truncated."""

    def __init__(self, rows: Sequence[Row]) -> None:
        self._rows = [{**row, "time": _format(row["requested"], "%H:%M:%S")} for row in rows]

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        """Render the table (rich's console protocol)."""
        widths = self._widths(options.max_width)
        yield Text(_align({name: name for name in widths}, widths) + "outcome", "bold")
        for day, rows in groupby(self._rows, lambda row: _format(row["requested"], "%F %A, %Z")):
            yield Text(day, "bold")
            for row in rows:
                yield from _lines(row, widths, options.max_width)

    def _widths(self, available: int) -> dict[str, int]:
        """Return the width of each column to show, except for the outcome."""
        widths = {
            name: max(len(name), *(cell_len(row[name]) for row in self._rows))
            for name in (*_ORDER, "outcome")
        }
        shown = [name for name in _ORDER if name not in _OPTIONAL]
        spare = available - widths["outcome"] - sum(widths[name] + len(_GAP) for name in shown)
        for name in _OPTIONAL:
            spare -= widths[name] + len(_GAP)
            if spare >= 0:
                shown.append(name)
        return {name: widths[name] for name in _ORDER if name in shown}


def _lines(row: Row, widths: dict[str, int], available: int) -> Iterator[Text | Padding]:
    if row["outcome"] == "gap":
        same_day = _format(row["ended"], "%F") == _format(row["requested"], "%F")
        end = _format(row["ended"], "%H:%M:%S" if same_day else "%F %H:%M:%S")
        yield Text(f"{row['time']}{_GAP}GAP until {end}: {row['summary']}", "bold yellow")
        return
    color, start = _COLORS.get(row["outcome"], "red"), _align(row, widths)
    notes = [f"{name} {row[name]}" for name in _OPTIONAL[:2] if name not in widths]
    if "api" not in widths and row["job"].endswith(row["api"]):
        notes.pop()  # the default, which adds nothing
    fits = cell_len(start + row["summary"]) <= available
    yield Text(start + row["summary" if fits else "outcome"], color)
    if not fits and row["summary"] != row["outcome"]:
        notes.append(row["summary"])
    if notes:
        yield Padding(Text("; ".join(notes), color), (0, 0, 0, 4), expand=False)


def _align(row: Row, widths: dict[str, int]) -> str:
    return "".join(
        (row[name].rjust(width) if name in _RIGHT_ALIGNED else set_cell_size(row[name], width))
        + _GAP
        for name, width in widths.items()
    )


def _format(iso_time: str, pattern: str) -> str:
    return datetime.fromisoformat(iso_time).astimezone().strftime(pattern)
