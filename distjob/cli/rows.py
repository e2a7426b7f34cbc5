"""Convert VM statuses to rows of text, and print them as a table or as tab-separated lines.

Scripts parse the tab-separated lines: existing columns must not change, and new ones go at the end.
All values are escaped here, because other processes wrote them.

Two column names need a hint. ``lets_in`` is the async job's mask: the job types that it allows.
``left`` says why an async job has no owner: it was detached, or orphaned when its session ended.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

import click

from distjob.cli.output import EX_DATAERR, fail, printable
from distjob.protocol.status import JobStatus, VMStatus
from distjob.rules.jobs import AsyncJob, Slot
from distjob.rules.messages import owner_name
from distjob.rules.ticket import Left, Progress

if TYPE_CHECKING:
    from distjob.cli.table import Row

COLUMNS = (
    "vm",
    "state",
    "slot",
    "job",
    "token",
    "seconds",
    "controller",
    "host",
    "pid",
    "session",
    "lets_in",
    "api",
    "phase",
    "progress",
    "abort",
    "left",
    "on_owner_loss",
    "ticket",
    "place",
    "waits_for",
    "unreadable",
)


def print_jobs(
    statuses: Sequence[VMStatus], columns: Sequence[str] = COLUMNS, *, header: bool = True
) -> bool:
    """Print all jobs on stdout. If there are none, print nothing and return False.

    On a terminal the output is a table, unless ``columns`` or ``header`` differs from its default.
    """
    rows = job_rows(statuses)
    if rows and sys.stdout.isatty() and header and columns is COLUMNS:
        from distjob.cli.table import print_table  # rich is slow to import

        print_table(rows)
    elif rows:
        lines = [[row[name] for name in columns] for row in rows]
        # The slice drops the first line, the column names, if ``header`` is false.
        click.echo("\n".join("\t".join(line) for line in [columns, *lines][not header :]))
    return bool(rows)


def exit_if_unreadable(statuses: Iterable[VMStatus]) -> None:
    """Exit with `EX_DATAERR` if any record is unreadable. Call this after printing the jobs."""
    if count := sum(bool(status.unreadable) for status in statuses):
        fail(f"{count} record(s) cannot be read; no job can begin on these VMs", EX_DATAERR)


def job_rows(statuses: Iterable[VMStatus]) -> list[Row]:
    """Return one row for each job and for each unreadable VM. Empty values are ``-``."""
    return [row for status in statuses for row in _vm_rows(status)]


def is_hold(job: JobStatus) -> bool:
    """Return whether the job is a manual hold from ``distjob hold``, which needs no owner."""
    return job.job == f"async {AsyncJob.MAINTENANCE}" and job.left is Left.DETACHED


def describe_job(job: JobStatus) -> str:
    """Describe a job in one line, with the details that an operator needs."""
    where = "waits" if job.slot is None else f"holds the {job.slot} slot"
    state = job.left or ("session alive" if job.alive else "session ended")
    return (
        f"{job.job} of {job.controller} ({job.host}, pid {job.pid}), api {job.api}, {where},"
        f" {job.seconds:.1f} s, token {job.token or '-'}, {state}, ticket {job.ticket}"
    )


def _vm_rows(status: VMStatus) -> list[Row]:
    if status.unreadable:
        values = {"vm": status.vm, "state": "unreadable", "unreadable": status.unreadable}
        return [{name: printable(values.get(name, "-")) for name in COLUMNS}]
    mask = ", ".join(status.mask) if status.mask is not None else ""
    names = {job.ticket: f"{job.controller}'s {job.job}" for job in status.holders}
    return [
        *(_job_row(status.vm, job, lets_in=mask) for job in status.holders),
        *(
            _job_row(
                status.vm,
                job,
                place=str(place),
                waits_for=", ".join(names[ticket] for ticket in job.waits_for),
            )
            for place, job in enumerate(status.waiters, 1)
        ),
    ]


def _job_row(
    vm: str, job: JobStatus, *, lets_in: str = "", place: str = "", waits_for: str = ""
) -> Row:
    values = {
        "vm": vm,
        "state": "waits" if place else "holds",
        "slot": job.slot or "",
        "job": job.job,
        "token": str(job.token or ""),
        "seconds": f"{job.seconds:.1f}",
        "controller": job.controller,
        "host": job.host,
        "pid": str(job.pid),
        "session": "" if job.left else "alive" if job.alive else "ended",
        "lets_in": lets_in if job.slot is Slot.ASYNC else "",
        "api": job.api,
        "phase": job.phase,
        "progress": _format_progress(job.progress),
        "abort": _format_abort(job),
        "left": "held by a person" if is_hold(job) else job.left or "",
        "on_owner_loss": job.on_owner_loss or "",
        "ticket": job.ticket,
        "place": place,
        "waits_for": waits_for,
        "unreadable": "",
    }
    return {name: printable(value) or "-" for name, value in values.items()}


def _format_progress(progress: Progress | None) -> str:
    """Format progress, for example as ``12/40 GiB, 30%``."""
    if progress is None:
        return ""
    text = f"{progress.done:.12g}"
    if progress.total is not None:
        text += f"/{progress.total:.12g}"
    text += f" {progress.unit}" if progress.unit else ""
    return f"{text}, {progress.done / progress.total:.0%}" if progress.total else text


def _format_abort(job: JobStatus) -> str:
    if job.abort is None:
        return ""
    return f"by {owner_name(job.abort.by)}" + (f": {job.abort.reason}" if job.abort.reason else "")
