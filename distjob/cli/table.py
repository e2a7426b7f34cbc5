"""Jobs as a table on a terminal, which fits it: a VM's name is whole, and what is left out is told.

Below 110 columns the token, the host and the pid are left out; what is too wide even then is
folded, never cut. What has no column of its own stands below the job, across the whole terminal;
so does the API where a column of it would not fit.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import groupby

from rich.console import Console, ConsoleOptions, RenderResult
from rich.measure import Measurement
from rich.padding import Padding
from rich.segment import Segment
from rich.style import Style
from rich.table import Table
from rich.text import Text

from distjob.cli.rows import Row
from distjob.rules.jobs import OnOwnerLoss, Slot

_NOTES = (
    ("api ", "api"),
    *(("waits for ", "waits_for"), ("lets in ", "lets_in"), ("phase ", "phase")),
    *(("progress ", "progress"), ("asked to abort ", "abort")),
    *(("if its owner is lost: ", "on_owner_loss"), ("ticket ", "ticket")),
)
_WIDE, _ENDLESS = 110, 1 << 16


def printed(rows: Sequence[Row]) -> None:
    """All of them, however long that is: it may be scrolled."""
    Console().print(Jobs(rows))


class Screenful:
    """What fits the screen: trouble, if there is some, and as many jobs as there are lines for.

    A job is shown whole or not at all; a last line says how many more there are.
    """

    def __init__(self) -> None:
        self.empty = ""
        self.rows: Sequence[Row] = ()
        self.trouble = ""

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        """rich's way to ask how it is drawn."""
        plain, room = options.update(height=None), options.height or console.height
        if self.trouble:
            trouble = console.render_lines(Text(self.trouble, "red"), plain, pad=False)
            yield from _drawn(trouble)
            room -= len(trouble)
        if not self.rows:
            yield Text(self.empty)
            return

        def drawn(count: int) -> list[list[Segment]]:
            return console.render_lines(Jobs(self.rows[:count]), plain, pad=False)

        # No job takes less than a line, and the titles take one. More jobs never take fewer lines.
        most = min(len(self.rows), max(0, room - 1))
        shown = bisect_right(
            range(1, most + 1), room, key=lambda n: len(drawn(n)) + (n < len(self.rows))
        )
        yield from _drawn(drawn(shown))
        if rest := len(self.rows) - shown:
            more = f"{rest} more: narrow it down by --controller, --older-than, --waiting"
            yield Text(more, "bold", no_wrap=True, overflow="ellipsis")


def _drawn(lines: list[list[Segment]]) -> Iterator[Segment]:
    for line in lines:
        yield from line
        yield Segment.line()


class Jobs:
    """Red are those whose session is over, or who have no owner; yellow what a person holds."""

    def __init__(self, rows: Sequence[Row]) -> None:
        self._rows = rows

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        """rich's way to ask how it is drawn."""
        width = options.max_width
        columns = self._table(width, api=True)
        fits = Measurement.get(console, options.update(width=_ENDLESS), columns).maximum <= width
        if not fits:
            columns = self._table(width, api=False)
        for number, drawn in groupby(console.render_lines(columns, options, pad=False), _row_of):
            yield from _drawn(list(drawn))
            row = None if number is None else self._rows[number]
            if row and (notes := "; ".join(_notes(row, api=not fits))):
                yield Padding(Text(notes, _color(row)), (0, 0, 0, 4))

    def _table(self, width: int, *, api: bool) -> Table:
        shown = Table(box=None, pad_edge=False)
        wide = width >= _WIDE
        longest = max((len(row["vm"]) for row in self._rows), default=0)
        # Of a least width rich would learn too late: it would cut the columns on the right.
        shown.add_column("vm", overflow="fold", width=max(2, min(longest, width // 2)))
        shown.add_column("slot", no_wrap=True, min_width=5)
        shown.add_column("job", overflow="fold")
        if wide:
            shown.add_column("token", no_wrap=True, justify="right")
        shown.add_column("seconds", no_wrap=True, justify="right")
        shown.add_column("controller", overflow="fold")
        if api:
            shown.add_column("api", overflow="fold")
        for number, row in enumerate(self._rows):
            cells = _cells(row, wide=wide, api=api)
            texts = (Text(cell, _color(row), overflow="fold") for cell in cells)
            shown.add_row(*texts, style=Style(meta={"row": number}))
        return shown


def _row_of(line: list[Segment]) -> int | None:
    """Whose line it is; None: that of the titles."""
    metas = (segment.style.meta for segment in line if segment.style)
    return next((meta["row"] for meta in metas if "row" in meta), None)


def turned(rows: Sequence[Sequence[str]]) -> None:
    """Print a table with many columns as rows, in as many tables as the terminal is narrow."""
    console = Console()
    titles, *stores = rows
    first = max(map(len, titles))
    each = max(1, (console.width - min(first, 30)) // 16)
    for start in range(0, len(stores), each):
        part = stores[start : start + each]
        shown = Table(box=None, pad_edge=False)
        shown.add_column(max_width=30)
        for name, *_ in part:
            shown.add_column(Text(name.replace("`", "")), overflow="fold")
        for place, title in enumerate(titles[1:], 1):
            shown.add_row(Text(title), *(Text(store[place]) for store in part))
        console.print(shown, "")


def _color(row: Row) -> str:
    if row["unreadable"] != "-":
        return "red"
    if row["left"] != "-":
        return "yellow" if row["left"].startswith("held") else "red"
    return "red" if row["session"] == "ended" else "dim" if row["place"] != "-" else ""


def _cells(row: Row, *, wide: bool, api: bool) -> list[str]:
    if row["unreadable"] != "-":
        return [row["vm"], "?", "unreadable"]
    who = row["controller"] + (f" ({row['host']}, pid {row['pid']})" if wide else "")
    slot = f"waits {row['place']}" if row["place"] != "-" else row["slot"]
    token = [row["token"]] if wide else []
    return [row["vm"], slot, row["job"], *token, row["seconds"], who, *[row["api"]] * api]


def _notes(row: Row, *, api: bool) -> Iterator[str]:
    """What there is no column for."""
    if row["unreadable"] != "-":
        yield row["unreadable"]
        return
    held = row["left"].startswith("held")
    if row["left"] != "-":
        yield row["left"] if held else f"{row['left']}: {row['controller']} was its owner"
    if row["session"] == "ended":
        yield "session ended"
    # An API that nobody has given is the name of the job.
    hidden = set() if api and not row["job"].endswith(row["api"]) else {"api"}
    if held or row["on_owner_loss"] == OnOwnerLoss.RELEASE:  # as with every other job
        hidden.add("on_owner_loss")
    if row["slot"] != Slot.ASYNC:  # what abort, adopt and discard take; evict shows the others
        hidden.add("ticket")
    for words, name in _NOTES:
        if row[name] != "-" and name not in hidden:
            yield f"{words}{row[name]}"
