"""Render tables that fit the width of the terminal.

`JobTable` is the table of ``distjob status``; job_list.py has that of ``distjob ls``. Below 110
columns, it omits the token, host and pid. Text that is still too wide is wrapped, never truncated.
Values without a column are printed as notes below the job, as is the API name if its column does
not fit.

rows.py builds the rows. Their ``left`` value says why an async job has no owner ("held by a person"
for a manual hold), and ``place`` is a waiter's position in the queue.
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

from distjob.cli.job_list import JobList, distinct_jobs
from distjob.cli.rows import ON_HOLD, Row, row_color, sections
from distjob.rules.jobs import OnOwnerLoss, Slot

_NOTES = (  # the label and the column of each note
    ("name ", "name"),
    ("source ", "source"),
    ("target ", "target"),
    ("api ", "api"),
    ("for VM ", "vms"),
    ("waits for ", "waits_for"),
    ("allows ", "lets_in"),
    ("phase ", "phase"),
    ("progress ", "amount"),
    ("asked to abort ", "abort"),
    ("on owner loss: ", "on_owner_loss"),
    ("ticket ", "ticket"),
)
_WIDE_TERMINAL = 110
_UNLIMITED_WIDTH = 1 << 16


def print_table(rows: Sequence[Row], *, brief: bool) -> None:
    """Print all rows as a table. With ``brief``, it has one line for each job."""
    console = Console()
    if brief:
        console.print(JobList(distinct_jobs(rows)))
        return
    for index, (heading, section) in enumerate(sections(rows)):
        if index:
            console.print()
        console.print(JobTable(section, heading))


class WatchScreen:
    """The screen of ``ls --watch``: the current error, if any, and as many jobs as fit.

    The last line gives the number of omitted jobs.
    """

    def __init__(self) -> None:
        self.empty_message = ""
        self.rows: Sequence[Row] = ()
        self.error = ""

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        """Render the screen (rich's console protocol)."""
        unlimited = options.update(height=None)
        height = options.height or console.height
        if self.error:
            error_lines = console.render_lines(Text(self.error, "red"), unlimited, pad=False)
            yield from _join_lines(error_lines)
            height -= len(error_lines)
        if not self.rows:
            yield Text(self.empty_message)
            return

        rows = distinct_jobs(self.rows)

        def render(count: int) -> list[list[Segment]]:
            return console.render_lines(JobList(rows[:count]), unlimited, pad=False)

        # The header and each job take at least one line. The height grows with the number of jobs,
        # so a binary search finds the largest number that fits.
        limit = min(len(rows), max(0, height - 1))
        visible = bisect_right(
            range(1, limit + 1), height, key=lambda n: len(render(n)) + (n < len(rows))
        )
        yield from _join_lines(render(visible))
        if omitted := len(rows) - visible:
            footer = f"{omitted} more: filter with --controller, --older-than or --waiting"
            yield Text(footer, "bold", no_wrap=True, overflow="ellipsis")


def _join_lines(lines: list[list[Segment]]) -> Iterator[Segment]:
    for line in lines:
        yield from line
        yield Segment.line()


class JobTable:
    """A table of jobs. Jobs with an ended session or no owner are red; manual holds are yellow."""

    def __init__(self, rows: Sequence[Row], heading: str = "vm") -> None:
        self._rows = rows
        self._heading = heading

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        """Render the table, with each job's notes below its row (rich's console protocol)."""
        width = options.max_width
        table = self._table(width, api=True)
        fits = (
            Measurement.get(console, options.update(width=_UNLIMITED_WIDTH), table).maximum <= width
        )
        if not fits:
            table = self._table(width, api=False)
        for index, lines in groupby(console.render_lines(table, options, pad=False), _row_index):
            yield from _join_lines(list(lines))
            row = None if index is None else self._rows[index]
            if row and (notes := "; ".join(_notes(row, api=not fits))):
                yield Padding(Text(notes, row_color(row)), (0, 0, 0, 4))

    def _table(self, width: int, *, api: bool) -> Table:
        table = Table(box=None, pad_edge=False)
        wide = width >= _WIDE_TERMINAL
        longest = max((len(row["vm"]) for row in self._rows), default=0)
        # Use a fixed width: rich applies min_width too late, and would truncate the columns on the
        # right.
        heading = self._heading
        table.add_column(
            heading, overflow="fold", width=max(len(heading), min(longest, width // 2))
        )
        table.add_column("slot" if heading == "vm" else "place", no_wrap=True, min_width=5)
        table.add_column("job", overflow="fold")
        if wide:
            table.add_column("token", no_wrap=True, justify="right")
        table.add_column("seconds", no_wrap=True, justify="right")
        table.add_column("controller", overflow="fold")
        if api:
            table.add_column("api", overflow="fold")
        for index, row in enumerate(self._rows):
            cells = _cells(row, wide=wide, api=api)
            texts = (Text(cell, row_color(row), overflow="fold") for cell in cells)
            table.add_row(*texts, style=Style(meta={"row": index}))
        return table


def _row_index(line: list[Segment]) -> int | None:
    """Return the index of the row that a rendered line belongs to, or None for the header."""
    metas = (segment.style.meta for segment in line if segment.style)
    return next((meta["row"] for meta in metas if "row" in meta), None)


def print_transposed(rows: Sequence[Sequence[str]]) -> None:
    """Print a table transposed, split into as many tables as the terminal's width requires.

    The first row has the titles. Each following row describes one store and becomes a column.
    """
    console = Console()
    titles, *stores = rows
    title_width = max(map(len, titles))
    # The titles get at most 30 characters, and each store about 16.
    stores_per_table = max(1, (console.width - min(title_width, 30)) // 16)
    for start in range(0, len(stores), stores_per_table):
        part = stores[start : start + stores_per_table]
        table = Table(box=None, pad_edge=False)
        table.add_column(max_width=30)
        for name, *_ in part:
            table.add_column(Text(name.replace("`", "")), overflow="fold")
        for column, title in enumerate(titles[1:], 1):
            table.add_row(Text(title), *(Text(store[column]) for store in part))
        console.print(table, "")


def _cells(row: Row, *, wide: bool, api: bool) -> list[str]:
    if row["unreadable"] != "-":
        return [row["vm"], "?", "unreadable"]
    controller = row["controller"] + (f" ({row['host']}, pid {row['pid']})" if wide else "")
    held = row["slot"] if row["taken"] == "-" else row["taken"]
    slot = f"waits {row['place']}" if row["place"] != "-" else held
    token = [row["token"]] if wide else []
    return [row["vm"], slot, row["job"], *token, row["seconds"], controller, *[row["api"]] * api]


def _notes(row: Row, *, api: bool) -> Iterator[str]:
    """Yield the notes to print below a job: the values that have no column."""
    if row["unreadable"] != "-":
        yield row["unreadable"]
        return
    is_hold = row["left"] == ON_HOLD
    if row["left"] != "-":
        yield row["left"] if is_hold else f"{row['left']}: last owned by {row['controller']}"
    if row["session"] == "ended":
        yield "session ended"
    # The API name defaults to the job's name, and then adds nothing.
    hidden = set() if api and not row["job"].endswith(row["api"]) else {"api"}
    if is_hold or row["on_owner_loss"] == OnOwnerLoss.RELEASE:  # omit the default
        hidden.add("on_owner_loss")
    # A ticket is a job's id. abort, adopt and discard need only that of the async job,
    # and evict needs it to select one holder of a resource.
    if row["slot"] not in (Slot.ASYNC, "resource"):
        hidden.add("ticket")
    for label, name in _NOTES:
        if row[name] != "-" and name not in hidden:
            percent = f", {row['percent']}" if name == "amount" and row["percent"] != "-" else ""
            yield f"{label}{row[name]}{percent}"
