"""Render tables that fit the width of the terminal.

rows.py and the command ``history`` build the rows, in which ``-`` is an empty value. Import this
module only to print a table, because rich is slow to import.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from itertools import groupby, zip_longest

from rich.cells import cell_len, set_cell_size
from rich.console import Console, ConsoleOptions, RenderResult
from rich.padding import Padding
from rich.segment import Segment
from rich.table import Table
from rich.text import Text

from distjob._util import clock
from distjob.cli.output.rows import GIVEN_UP, ON_HOLD, Row, format_duration, row_color, sections
from distjob.history.rules import Outcome
from distjob.rules.jobs import OnOwnerLoss
from distjob.rules.optional_formats.texts import given_up_remedy
from distjob.rules.status import parse_job

_GAP = 2
_RIGHT_ALIGNED = ("token", "seconds", "pid", "waited", "held")


def _measure(rows: Sequence[Row], names: Iterable[str]) -> dict[str, int]:
    """Return the width of each named column, with its name as the heading."""
    return {name: max([len(name), *(cell_len(row[name]) for row in rows)]) for name in names}


def _fit_columns(
    widths: Mapping[str, int], optional: Sequence[str], available: int, *, skip: bool = False
) -> dict[str, int]:
    """Return the widths of the columns to show, each of which is followed by a gap.

    The ``optional`` columns are added in turn until one does not fit. With ``skip``, the remaining
    ones are tried too. All other columns are always shown.
    """
    shown = [name for name in widths if name not in optional]
    for name in optional:
        if sum(widths[each] + _GAP for each in (*shown, name)) <= available:
            shown.append(name)
        elif not skip:
            break
    return {name: width for name, width in widths.items() if name in shown}


def _align(row: Row, widths: Mapping[str, int], gap: int = _GAP) -> str:
    """Return the cells of the columns in ``widths``, each padded and followed by a gap."""
    return "".join(_pad(row[name], name, width) + " " * gap for name, width in widths.items())


def _pad(text: str, column: str, width: int) -> str:
    if column in _RIGHT_ALIGNED:
        return text.rjust(width)
    return set_cell_size(_truncate(text, width), width)


def _truncate(text: str, width: int) -> str:
    # The mark is ASCII, because the terminal's encoding may have no ellipsis.
    return text if cell_len(text) <= width else set_cell_size(text, max(0, width - 2)) + ".."


def _join_lines(lines: list[list[Segment]]) -> Iterator[Segment]:
    for line in lines:
        yield from line
        yield Segment.line()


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


# -- distjob status -------------------------------------------------------------------------------

_NOTES = (  # the label and the column of each note
    ("job name ", "job_name"),
    ("name ", "name"),
    ("source ", "source"),
    ("target ", "target"),
    ("api ", "api"),
    ("for VM ", "guests"),
    ("waits for ", "blockers"),
    ("allows ", "lets_in"),
    ("phase ", "phase"),
    ("progress ", "amount"),
    ("asked to abort ", "abort"),
    ("on owner loss: ", "on_owner_loss"),
)
_WIDE_TERMINAL = 110
_INDENT = 4
_MIN_WRAPPED = 4
"""A narrow terminal reduces the job and the controller to this width, and only then the VM."""


class JobTable:
    """A table of jobs, with the values that have no column as notes below each job.

    A narrow terminal gets no fencing token. Text that is too wide is wrapped, not truncated.
    """

    def __init__(self, rows: Sequence[Row], heading: str = "vm") -> None:
        self._rows = rows
        self._heading = heading

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        """Render the table, with each job's notes below its row (rich's console protocol)."""
        width, heading = options.max_width, self._heading
        lines = [_status_cells(row) for row in self._rows]
        wide = width >= _WIDE_TERMINAL
        names = ("vm", "slot", "job", *["token"] * wide, "seconds", "controller", "api")
        titles = {name: name for name in names}
        titles |= {"vm": heading, "slot": "slot" if heading == "vm" else "permit"}
        widths = _measure([titles, *lines], names)
        widths["vm"] = max(len(heading), min(widths["vm"], width // 2))
        widths["slot"] = max(widths["slot"], 5)
        shown = _fit_columns(widths, ["api"], width + _GAP)
        for _ in range(sum(shown.values()) + _GAP * (len(shown) - 1) - width):
            widest = max("job", "controller", key=shown.__getitem__)
            name = widest if shown[widest] > _MIN_WRAPPED else "vm"
            shown[name] = max(1, shown[name] - 1)

        def render(texts: Iterable[str], color: str) -> Iterator[Segment]:
            style = console.get_style(color or "none")
            return _join_lines([[Segment(text.rstrip(), style)] for text in texts])

        yield from render(_wrap_row(console, titles, shown), "bold")
        for row, cells in zip(self._rows, lines, strict=True):
            texts = _wrap_row(console, cells, shown)
            for notes in _identifiers(row), _notes(row, api="api" not in shown):
                for note in _fill_lines(notes, width - _INDENT):
                    texts += (
                        " " * _INDENT + part for part in _wrap(console, note, width - _INDENT)
                    )
            yield from render(texts, row_color(row))


def _wrap_row(console: Console, cells: Row, widths: Mapping[str, int]) -> list[str]:
    """Return the lines of one row. rich's `Table` would take a millisecond for each row."""
    columns = [_wrap(console, cells[name], width) for name, width in widths.items()]
    lines = zip_longest(*columns, fillvalue="")
    return [_align(dict(zip(widths, line, strict=True)), widths) for line in lines]


def _wrap(console: Console, text: str, width: int) -> list[str]:
    if cell_len(text) <= width:
        return [text]
    return [line.plain for line in Text(text).wrap(console, max(1, width))]


def _fill_lines(notes: Iterable[str], width: int) -> list[str]:
    """Join notes into lines. A note that fits on a line is not split, so that it can be copied."""
    lines: list[str] = []
    for note in notes:
        if lines and cell_len(joined := f"{lines[-1]}; {note}") <= width:
            lines[-1] = joined
        else:
            lines.append(note)
    return lines


def _status_cells(row: Row) -> Row:
    if row["unreadable"] != "-":
        blank = dict.fromkeys(("token", "seconds", "controller", "api"), "")
        return {**row, **blank, "slot": "?", "job": "unreadable"}
    held = row["slot"] if row["taken"] == "-" else row["taken"]
    slot = f"waits {row['place']}".removesuffix(" -") if row["state"] == "waits" else held
    return {**row, "slot": slot}


def _identifiers(row: Row) -> Iterator[str]:
    """Yield what an operator needs to stop a job's process, or to select the job in a command."""
    if row["unreadable"] != "-":
        return
    yield f"host {row['host']}"
    yield f"pid {row['pid']}"
    yield f"ticket {row['ticket']}"
    if row["accepted_ticket"] != "-":
        yield f"accepted job's ticket {row['accepted_ticket']}"
    if row["reservation_ticket"] != "-":
        yield f"reservation's ticket {row['reservation_ticket']}"


def _notes(row: Row, *, api: bool) -> Iterator[str]:
    """Yield the notes to print below a job: the values that have no column."""
    if row["unreadable"] != "-":
        yield row["unreadable"]
        return
    is_hold = row["left"] == ON_HOLD
    if row["reservation"] != "-":
        yield row["reservation"]
    if row["left"] != "-":
        yield row["left"] if is_hold else f"{row['left']}: last owned by {row['controller']}"
    if row["session"] == "ended":
        yield "session ended"
    # The API name defaults to the job's name, and then adds nothing.
    hidden = set() if api and not row["job"].endswith(row["api"]) else {"api"}
    if is_hold or row["on_owner_loss"] == OnOwnerLoss.ORPHAN:  # omit the default
        hidden.add("on_owner_loss")
    for label, name in _NOTES:
        if row[name] != "-" and name not in hidden:
            text = ", ".join(_progress(row)) if name == "amount" else row[name]
            yield f"{label}{text}"
    yield from _attempt(row)
    if row["last_error"] != "-":
        label = "interrupted" if row["accepted_ticket"] == "-" else "last error"
        yield f"{label}: {row['last_error']}"
    if row["left"] == GIVEN_UP:
        yield given_up_remedy(row["vm"])


def _progress(row: Row) -> Iterator[str]:
    if row["amount"] != "-":
        yield row["amount"] + f" ({row['failed_parts']} failed)" * (row["failed_parts"] != "-")
    if row["percent"] != "-":
        yield row["percent"]


def _attempt(row: Row) -> Iterator[str]:
    """Yield an accepted job's attempt, and what the job waits for."""
    if row["attempt"] != "-":
        yield f"attempt {row['attempt']}"
    if row["next_try"] != "-":
        yield f"next try {_format_start(row['next_try'], short=False)}"
    if row["state"] == "holds" and row["waits_in"] != "-":
        yield f"waits for {row['waits_in']}"


# -- distjob ls -----------------------------------------------------------------------------------

_LIST = ("vm", "id", "job", "token", "started", "seconds", "controller", "host", "pid", "api")
_LIST_OPTIONAL = ("seconds", "controller", "api", "token", "pid", "id")
"""The columns that are added while they fit, the most useful first."""
_NARROW_LIMITS = {"vm": 36, "job": 20, "host": 12}
"""The maximum widths on a terminal that is too narrow. A UUID has 36 characters."""
_SHORT_ID = 8
"""The characters of a UUID that are shown if there is no room for all."""
_LONG_DETAILS = 90
"""The most characters reserved for the details before optional columns get the rest."""


class JobList:
    """A table with one line for each job. The reason for an unreadable record is wrapped.

    On a narrow terminal, host names lose their domain, and the details are cut off at the end.
    """

    def __init__(self, rows: Sequence[Row]) -> None:
        self._rows = rows

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        """Render the table (rich's console protocol)."""
        for index, (heading, rows) in enumerate(sections(self._rows)):
            if index:
                yield Text()
            yield from self._render(console, heading, rows, options.max_width)

    @staticmethod
    def _render(console: Console, heading: str, rows: Sequence[Row], width: int) -> RenderResult:
        lines, gap = [_list_cells(row, short=False) for row in rows], _GAP
        optional = [name for name in _LIST_OPTIONAL if any(line[name] for line in lines)]
        required = [name for name in _LIST if name not in _LIST_OPTIONAL]
        titles = {name: name for name in (*_LIST, "details")} | {"vm": heading}
        widths = _measure([titles, *lines], [n for n in _LIST if n in (*required, *optional)])
        available = width - min(_measure(lines, ["details"])["details"], _LONG_DETAILS)
        shown = _fit_columns(widths, optional, available, skip=True)
        # A name may come from a job's label, so the start of the UUID precedes other columns.
        if is_id_short := "id" in optional and "id" not in shown:
            optional.sort(key=lambda name: name != "id")
            shown = _fit_columns(widths | {"id": _SHORT_ID}, optional, available, skip=True)
        if cell_len(_align(titles, shown)) > available:
            lines, gap = [_list_cells(row, short=True) for row in rows], 1
            widths = _measure([titles, *lines], required)
            shown = {name: min(widths[name], _NARROW_LIMITS.get(name, width)) for name in required}
        if is_id_short:
            lines = [{**line, "id": line["id"][:_SHORT_ID]} for line in lines]
            if len({line["vm"] for line in lines}) < len({row["vm"] for row in rows}):
                shown = {"vm": shown["vm"], "id": _SHORT_ID} | shown  # two VMs have the same name

        def format_line(cells: Row) -> str:
            return _truncate((_align(cells, shown, gap) + cells["details"]).rstrip(), width)

        yield Text(format_line(titles), "bold")
        for row, cells in zip(rows, lines, strict=True):
            if row["unreadable"] == "-":
                # The line fits. To wrap it as a Text would take as long as to format it.
                yield Segment(format_line(cells), console.get_style(row_color(row) or "none"))
                yield Segment.line()
            else:
                yield Text(f"{row['vm']}  unreadable: {row['unreadable']}", row_color(row))


def distinct_jobs(rows: Sequence[Row]) -> list[Row]:
    """Return one row for each job. A combined sync and agent job has two adjacent rows."""
    rows = [row for row in rows if row["repeats"] == "-"]
    return [next(group) for _, group in groupby(rows, lambda row: (row["vm"], row["ticket"]))]


def _list_cells(row: Row, *, short: bool) -> Row:
    named = row["name"] != "-"
    job = str(parse_job(row["job"]).kind or row["job"])
    return {
        **row,
        "vm": row["name"] if named else row["vm"],
        "id": row["vm"] if named else "",
        "job": job if row["job_name"] == "-" else row["job_name"],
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
        yield f"permit {row['taken']}"
    if row["vms"] != "-":
        yield f"for {row['guests']}"
    if row["reservation"] != "-":
        yield from _reservation(row, short=short)
    elif row["left"] != "-":
        yield row["left"]
    if row["session"] == "ended":
        yield "session ended"
    if row["abort"] != "-":
        yield "abort requested"
    if row["state"] == "waits":
        waits = f"waits #{row['place']}".removesuffix(" #-")
        yield waits + f" for {row['blockers']}" * (row["blockers"] != "-")
    # The line is cut off. A job without an owner makes no progress, so its error comes first.
    attempt = list(_attempt(row))
    if row["last_error"] != "-":
        attempt.append(_truncate(row["last_error"], _LONG_DETAILS))
    work = _work(row, short=short)
    yield from (*work, *attempt) if row["left"] == "-" else (*attempt, *work)


def _reservation(row: Row, *, short: bool) -> Iterator[str]:
    """Yield a reserved job's operation, its step, and the time without an owner."""
    yield row["operation"] if short else f"operation {row['operation']}"
    if row["left"] != "-":
        yield "no step yet" if row["step"] == "-" else f"after step {row['step']}"
        yield f"no owner for {format_duration(float(row['unowned_seconds']))}"
    elif row["step"] != "-":
        yield f"in step {row['step']}"


def _work(row: Row, *, short: bool) -> Iterator[str]:
    """Yield the job's hosts, progress and phase."""
    if row["target"] != "-":
        hosts = (_format_host(row[end], short=short) for end in ("source", "target"))
        yield ("->" if short else " -> ").join(hosts)
    elif row["source"] != "-":
        yield f"on {_format_host(row['source'], short=short)}"
    yield from _progress(row)
    if row["phase"] != "-":
        yield row["phase"]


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


# -- distjob history ------------------------------------------------------------------------------

_HISTORY = ("time", "waited", "held", "job", "api", "controller", "host", "pid", "token")
_HISTORY_OPTIONAL = ("controller", "api", "host", "pid", "token")
"""The columns that are added while they fit. The first two otherwise follow on the next line."""
_NAME_WIDTH = 30
"""A longer name of a job is truncated in its column, and follows in full on the next line."""
_OUTCOME_COLORS: dict[str, str] = {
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
    """A table of the entries and gaps of a history, with a heading for each day.

    No text is truncated: the details of an outcome follow on the next line if they do not fit.
    """

    def __init__(self, rows: Sequence[Row]) -> None:
        self._rows = [_history_cells(row) for row in rows]

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        """Render the table (rich's console protocol)."""
        available = options.max_width - _measure(self._rows, ["outcome"])["outcome"]
        widths = _fit_columns(_measure(self._rows, _HISTORY), _HISTORY_OPTIONAL, available)
        yield Text(_align({name: name for name in widths}, widths) + "outcome", "bold")
        for day, rows in groupby(
            self._rows, lambda row: _format_time(row["requested"], "%F %A, %Z")
        ):
            yield Text(day, "bold")
            for row in rows:
                yield from _history_lines(row, widths, options.max_width)


def _history_cells(row: Row) -> Row:
    job = row["job"] if row["job_name"] == "-" else _truncate(row["job_name"], _NAME_WIDTH)
    time = _format_time(row["requested"], "%H:%M:%S")
    return {**row, "time": time, "job": job, "type": row["job"]}


def _history_lines(row: Row, widths: dict[str, int], available: int) -> Iterator[Text | Padding]:
    if row["outcome"] == "gap":
        same_day = _format_time(row["ended"], "%F") == _format_time(row["requested"], "%F")
        end = _format_time(row["ended"], "%H:%M:%S" if same_day else "%F %H:%M:%S")
        yield Text(f"{row['time']}  GAP until {end}: {row['summary']}", "bold yellow")
        return
    color, start = _OUTCOME_COLORS.get(row["outcome"], "red"), _align(row, widths)
    notes = [f"{name} {row[name]}" for name in _HISTORY_OPTIONAL[:2] if name not in widths]
    if "api" not in widths and row["type"].endswith(row["api"]):
        notes.pop()  # the default, which adds nothing
    if row["job_name"] not in ("-", row["job"]):
        notes.append(f"job name {row['job_name']}")
    fits = cell_len(start + row["summary"]) <= available
    yield Text(start + row["summary" if fits else "outcome"], color)
    if not fits and row["summary"] != row["outcome"]:
        notes.append(row["summary"])
    if notes:
        yield Padding(Text("; ".join(notes), color), (0, 0, 0, _INDENT), expand=False)


def _format_time(iso_time: str, pattern: str) -> str:
    return datetime.fromisoformat(iso_time).astimezone().strftime(pattern)
