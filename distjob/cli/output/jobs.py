"""Print jobs as a table on a terminal, and otherwise as tab-separated lines."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sequence

import click

from distjob.cli.output import EX_DATAERR, fail
from distjob.cli.output.rows import COLUMNS, Status, job_rows
from distjob.rules.status import VMStatus


def shows_table(columns: Sequence[str], *, header: bool) -> bool:
    """Return whether the output is a table: on a terminal, with the default columns and header."""
    return sys.stdout.isatty() and header and columns is COLUMNS


def print_jobs(
    statuses: Sequence[Status],
    columns: Sequence[str] = COLUMNS,
    *,
    header: bool = True,
    brief: bool = False,
) -> bool:
    """Print all jobs on stdout. If there are none, print nothing and return False.

    With ``brief``, a table has one line for each job.
    """
    rows = job_rows(statuses)
    if rows and shows_table(columns, header=header):
        from distjob.cli.output.tables import print_table  # rich is slow to import

        print_table(rows, brief=brief)
    elif rows:
        lines = [[row[name] for name in columns] for row in rows]
        # The slice drops the first line, the column names, if ``header`` is false.
        click.echo("\n".join("\t".join(line) for line in [columns, *lines][not header :]))
    return bool(rows)


def exit_if_unreadable(statuses: Iterable[Status]) -> None:
    """Exit with `EX_DATAERR` if any record is unreadable. Call this after printing the jobs."""
    if unreadable := [status for status in statuses if status.unreadable]:
        only_vms = all(isinstance(status, VMStatus) for status in unreadable)
        effect = "no job can begin on these VMs" if only_vms else "every request for them fails"
        fail(f"{len(unreadable)} record(s) cannot be read; {effect}", EX_DATAERR)
