"""``distjob history``: show the past and present jobs of a VM.

Scripts parse the tab-separated lines: the columns and their values must not change. All values are
escaped here, because other processes wrote them.
"""

from __future__ import annotations

import sys
from datetime import datetime

import click

from distjob._util import clock
from distjob.cli.names import resolve
from distjob.cli.options.completion import complete_histories
from distjob.cli.options.store import Source, location_suffix, store_options
from distjob.cli.options.targets import literal_option
from distjob.cli.output import fail, mute_controller_warnings, print_note, printable
from distjob.cli.output.json_format import history_json
from distjob.cli.output.rows import Row
from distjob.config._selection import load_selected
from distjob.history.display import for_display
from distjob.history.rules import History, HistoryEntry, HistoryGap, select
from distjob.history.times import parse_period, parse_time
from distjob.sync.client import connect

COLUMNS = (
    "requested",
    "granted",
    "ended",
    "job",
    "token",
    "controller",
    "host",
    "pid",
    "api",
    "ticket",
    "outcome",
    "summary",
)
"""The columns of tab-separated output. A gap is a line with the outcome ``gap``."""


@click.command(context_settings={"allow_extra_args": True})
@click.argument("vm", shell_complete=complete_histories)
@literal_option
@click.option("--at", metavar="TIME", help="Only the jobs that were held or waited for at TIME.")
@click.option("--since", metavar="TIME", help="Only the jobs that had not ended before TIME.")
@click.option("--json", "json_", is_flag=True, help='Print JSON (see "distjob schema history").')
@store_options
def history(vm: str, at: str | None, since: str | None, json_: bool, source: Source) -> None:
    """Show who held VM, and how each job ended, oldest first.

    \b
        distjob history vm-42
        distjob history vm-42 --at 03:12
        distjob history vm-42 --since "yesterday 18:00"

    Controllers record their jobs only if their settings have a "history" section. A "gap" is a
    period in which entries of one controller may be missing, for example because it was killed.

    TIME is a time of day (03:12), a day (yesterday, 2026-12-25), both, or the time before now (2h).
    It is local time unless it ends with a zone (03:12Z). It covers its last digit: 03:12 is a whole
    minute. You can paste a time from distjob, date, systemctl or journalctl. Months and weekdays
    can be in English, German, French, Spanish, Italian, Portuguese, Dutch, Chinese or Japanese. In
    other languages, use "date -Is".

    A reservation has one line for the operation, with its end, and one line for each step. A step
    is "ended" when it has given the job back, which does not mean that it has succeeded. It is
    "orphaned" if its process died, and "lost" if the job was evicted during the step. A step that
    has reached its time limit is "detached", with that reason, until the next step begins. With the
    history off, only accepted, reserved and present jobs are shown.

    On a terminal, the column "time" is the time of the request. If stdout is not a terminal, the
    output is tab-separated, for scripts.

    Exit codes: 0 on success, even if no job is found; 1 if the history is off.
    """
    if extra := click.get_current_context().args:
        raise click.UsageError(
            f"unexpected argument {extra[0]!r}: give one VM, and put a time with spaces in quotes,"
            ' as in --at "yesterday 03:12"'
        )
    for option, text in (("--at", at), ("--since", since)):
        if text is not None:
            parse_time(text, option)  # so that an error names the option
    mute_controller_warnings()
    settings = load_selected(source)
    with connect(settings) as client:
        whole = client.history(resolve(client, vm, by_label=True))
    result = select(whole if json_ else for_display(whole), *parse_period(since, at))
    location = location_suffix(settings)
    if json_:
        click.echo(history_json(result))
    else:
        if result.vm != vm:
            print_note(f"{vm!r} is the guest {result.vm}; for the jobs on the name, give --literal")
        _print_history(result, location)
    if not result.enabled:
        fail(
            f"the history is off{location}. To record jobs from now on, add"
            " 'history: {keep: 200, max_age: 30d}' to the settings of every controller",
            1,
        )


def _print_history(result: History, location: str) -> None:
    if result.removed_until is not None:
        print_note(
            f"entries up to {_format_time(result.removed_until)} were removed, because of"
            " history.keep or history.max_age"
        )
    rows = history_rows(result)
    if rows and not result.enabled:
        print_note("only present jobs and reservations are shown")
    if rows and sys.stdout.isatty():
        from distjob.cli.output.tables import print_history_table  # rich is slow to import

        print_history_table(rows)
    elif rows:
        lines = [COLUMNS, *map(_piped_cells, rows)]
        click.echo("\n".join("\t".join(line) for line in lines))
    elif result.enabled:
        print_note(f"VM {result.vm!r} has no recorded jobs{_describe_period(result)}{location}")


def _piped_cells(row: Row) -> list[str]:
    # A further column would break scripts, so a job's name joins the only free text.
    if row["job_name"] != "-":
        row = {**row, "summary": f"{row['summary']} (job name {row['job_name']})"}
    return [row[name] for name in COLUMNS]


def _describe_period(result: History) -> str:
    """Return the selected period, which shows how the typed time was understood."""
    bounds = (("from", result.since), ("to", result.until))
    return "".join(f" {word} {_format_time(time)}" for word, time in bounds if time is not None)


def _format_time(time: float) -> str:
    return f"{datetime.fromtimestamp(time).astimezone():%Y-%m-%d %H:%M:%S %Z}"


def history_rows(result: History) -> list[Row]:
    """Return one row for each entry and each gap, in the order of their starts.

    The keys ``waited``, ``held`` and ``job_name`` are not columns, but serve the terminal table.
    """
    now = clock.wall()
    timed = [
        *((entry.requested, _entry_values(entry, now)) for entry in result.entries),
        *((gap.start, _gap_values(gap)) for gap in result.gaps),
    ]
    return [
        {
            name: printable(values.get(name, "")) or "-"
            for name in (*COLUMNS, "waited", "held", "job_name")
        }
        for _, values in sorted(timed, key=lambda pair: pair[0])
    ]


def _entry_values(entry: HistoryEntry, now: float) -> Row:
    end = entry.ended or now
    return {
        "requested": _iso(entry.requested),
        "granted": _iso(entry.granted),
        "ended": _iso(entry.ended),
        "job": entry.job,
        "job_name": entry.job_name or "",
        "token": str(entry.token or ""),
        "controller": entry.controller,
        "host": entry.host,
        "pid": str(entry.pid),
        "api": entry.api,
        "ticket": entry.ticket,
        "outcome": entry.outcome,
        "summary": entry.summary,
        "waited": _format_duration((entry.granted or end) - entry.requested),
        "held": "" if entry.granted is None else _format_duration(end - entry.granted),
    }


def _gap_values(gap: HistoryGap) -> Row:
    return {
        "requested": _iso(gap.start),
        "ended": _iso(gap.end),
        "controller": gap.controller,
        "outcome": "gap",
        "summary": f"entries of {gap.controller} may be missing: {gap.reason}",
    }


def _iso(time: float | None) -> str:
    if time is None:
        return ""
    return datetime.fromtimestamp(time).astimezone().isoformat(timespec="milliseconds")


def _format_duration(seconds: float) -> str:
    """Format a duration as ``4.2s``, ``3m07s`` or ``26h05m``. Clock skew can make it negative."""
    if seconds < 59.95:
        return f"{max(0.0, seconds):.1f}s"
    minutes, rest = divmod(round(seconds), 60)
    return f"{minutes}m{rest:02}s" if minutes < 60 else f"{minutes // 60}h{minutes % 60:02}m"
