"""Convert statuses to rows of text.

Scripts parse the tab-separated lines: the default columns and their values must not change.
All values are escaped here, because other processes wrote them.

Two column names need a hint. ``lets_in`` is the async job's mask: the job types that it allows.
``left`` says why an async job has no owner: it was detached, or orphaned when its session ended.

The rows of a resource have its name in ``vm`` and ``resource``, and "resource" in ``slot``.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from functools import partial
from itertools import groupby

from distjob._util import clock
from distjob._util.scrub import scrubbed
from distjob.cli.output import known_names, printable
from distjob.limits.announcements import PermitWaiter
from distjob.limits.kind import MAX_NAMED_HOLDERS, PermitStatus
from distjob.limits.status import ResourceStatus
from distjob.placement.names import name_in_labels
from distjob.rules.jobs import Slot
from distjob.rules.messages import owner_name, status_title
from distjob.rules.optional_formats.texts import reservation_text
from distjob.rules.status import JobStatus, VMStatus
from distjob.rules.ticket import Progress

Status = VMStatus | ResourceStatus
Row = Mapping[str, str]
"""One job as text, keyed by column name. An empty value is ``-``.

The `TABLE_KEYS` are not columns, and serve terminal tables. ``amount`` and ``percent`` hold the
progress. ``guests`` is ``vms`` with the guests' names, and ``blockers`` is ``waits_for`` with the
jobs' names. ``repeats`` marks a wait for a permit that the row of the waiting job shows, too.
``reservation`` describes a reserved job in words.
"""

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
EXTRA_COLUMNS = (
    "name",
    "source",
    "target",
    "started",
    "progress_seconds",
    "resource",
    "limit",
    "vms",
    "taken",
    "waits_in",
    "job_name",
    "attempt",
    "last_error",
    "next_try",
    "failed_parts",
    "accepted_ticket",
    "operation",
    "step",
    "unowned_seconds",
    "reservation_ticket",
)
"""The columns that tab-separated output has only if ``--columns`` names them."""
TABLE_KEYS = ("amount", "percent", "guests", "blockers", "repeats", "reservation")
ON_HOLD = "held by a person"
"""The value of ``left`` for a manual hold: an ownerless job made by ``distjob hold``."""
AWAITS_WORKER, AWAITS_PERMITS, GIVEN_UP = "waiting for a worker", "waiting for permits", "given up"
"""The values of ``left`` for an accepted job."""
AWAITS_STEP = "waiting for a step"
"""The value of ``left`` for a reserved job."""
STALE_PROGRESS = 10.0
"""Seconds without a change after which a table, like the web page, shows the progress's age."""
_EMPTY_ROW = dict.fromkeys((*COLUMNS, *EXTRA_COLUMNS, *TABLE_KEYS), "-")
_SIZE_UNITS = (("TiB", 2**40), ("GiB", 2**30), ("MiB", 2**20), ("KiB", 2**10))
_TIME_UNITS = (("d", 86_400), ("h", 3_600), ("m", 60), ("s", 1))


def job_rows(statuses: Iterable[Status]) -> list[Row]:
    """Return one row for each job and for each unreadable record. Empty values are ``-``."""
    return [
        row
        for status in statuses
        for row in (_vm_rows(status) if isinstance(status, VMStatus) else _resource_rows(status))
    ]


def name_of(status: Status) -> str:
    """Return the name of the VM or the resource."""
    return status.vm if isinstance(status, VMStatus) else status.name


def describe_subject(status: Status) -> str:
    """Return ``VM 'name'`` or ``resource 'name'``, for the start of a message."""
    return f"{'VM' if isinstance(status, VMStatus) else 'resource'} {name_of(status)!r}"


def domain_name(status: Status) -> str:
    """Return the guest's name from its placement, or else from the VM's jobs, or ""."""
    if isinstance(status, ResourceStatus):
        return ""
    return known_names().get(status.vm) or name_in_labels(status)


def natural_key(name: str) -> tuple[list[tuple[int, int, str]], str]:
    """Return a key that sorts as the dashboard does: without case, and web-2 before web-10."""
    parts = []
    for part in re.findall(r"(?s)[0-9]+|.", name.casefold()):
        if part.isdecimal():
            parts.append((1, int(part), ""))
        else:  # punctuation comes before numbers, and letters after them
            parts.append((2 if part.isalpha() else 0, 0, part))
    return parts, name


def table_key(status: Status) -> tuple[object, ...]:
    """Return a key that sorts VMs and then resources by the names that a table shows."""
    shown = domain_name(status) or name_of(status)
    return isinstance(status, ResourceStatus), natural_key(shown), name_of(status)


def describe_job(job: JobStatus) -> str:
    """Describe a job in one line, with the details that an operator needs."""
    where = "waits" if job.slot is None else f"holds the {job.slot} slot"
    if isinstance(job, PermitStatus) and job.slot:
        where = "holds a permit" + "".join(f" for VM {vm!r}" for vm in job.vms)
    elif isinstance(job, PermitWaiter):
        where = f"waits for resource {job.resource!r}"
    state = _format_left(job) or ("session alive" if job.alive else "session ended")
    state = _reservation_values(job).get("reservation", state)
    return (
        f"{status_title(job)} of {job.controller} ({job.host}, pid {job.pid}), api {job.api},"
        f" {where}, {job.seconds:.1f} s, token {job.token or '-'}, {state}, ticket {job.ticket}"
    )


def _unreadable_row(status: Status, **more: str) -> Row:
    values = {"vm": name_of(status), "state": "unreadable", "unreadable": status.unreadable, **more}
    return _EMPTY_ROW | {name: printable(value) for name, value in values.items()}


def _resource_rows(status: ResourceStatus) -> list[Row]:
    common = {"slot": "resource", "resource": status.name}
    if status.unreadable:
        return [_unreadable_row(status, **common)]

    def row(job: PermitStatus, **values: str) -> Row:
        limit, vms = str(job.limit or ""), ", ".join(job.vms)
        guests = ", ".join(known_names().get(vm) or vm for vm in job.vms)
        return _job_row(status, job, **common, limit=limit, vms=vms, guests=guests, **values)

    of_limit = f" of {status.limit}" if status.limit else ""
    names = [f"{job.controller}'s {job.api}" for job in status.holders]
    if (more := len(names) - MAX_NAMED_HOLDERS) > 0:
        names[-more:] = [f"{more} more"]
    return [
        *(
            row(job, taken=f"{number}{of_limit}" if job.shared else "all")
            for number, job in enumerate(status.holders, 1)
        ),
        *(
            row(job, place=str(place), waits_for=", ".join(names))
            for place, job in enumerate(status.waiters, 1)
        ),
    ]


def _vm_rows(status: VMStatus) -> list[Row]:
    if status.unreadable:
        return [_unreadable_row(status)]
    vm_row = partial(_job_row, status, name=domain_name(status))
    mask = ", ".join(status.mask) if status.mask is not None else ""
    names = {job.ticket: f"{job.controller}'s {job.job}" for job in status.holders}
    titles = {job.ticket: f"{job.controller}'s {status_title(job)}" for job in status.holders}
    awaited = [name for job in status.holders if job.accepted for name in job.accepted.waits_for]

    def waiter_row(job: JobStatus, place: int) -> Row:
        if isinstance(job, PermitWaiter):
            position, waits_for = str(job.position or ""), f"resource {job.resource}"
            row = vm_row(job, place=position, waits_for=waits_for, waits_in=job.resource)
            return {**row, "repeats": "yes"} if job.adding and job.resource in awaited else row
        waits_for = ", ".join(names[ticket] for ticket in job.waits_for)
        blockers = ", ".join(titles[ticket] for ticket in job.waits_for)
        return vm_row(job, place=str(place), waits_for=waits_for, blockers=blockers)

    return [
        *(vm_row(job, lets_in=mask) for job in status.holders),
        *(waiter_row(job, place) for place, job in enumerate(status.waiters, 1)),
    ]


def _job_row(status: Status, job: JobStatus, *, lets_in: str = "", **more: str) -> Row:
    progress = job.progress
    values = {
        "vm": name_of(status),
        "state": "waits" if job.slot is None else "holds",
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
        "progress": _format_progress(progress),
        "abort": _format_abort(job),
        "left": ON_HOLD if job.on_hold else _format_left(job),
        "on_owner_loss": job.on_owner_loss or "",
        "ticket": job.ticket,
        "source": job.labels.get("source", ""),
        "target": job.labels.get("target", ""),
        "started": _format_time(clock.wall() - job.seconds),
        "progress_seconds": "" if job.progress_seconds is None else f"{job.progress_seconds:.1f}",
        "amount": _format_amount(progress) + _format_age(job.progress_seconds) if progress else "",
        "percent": _format_percent(progress),
        "blockers": more.get("waits_for", ""),
        "last_error": str(job.interruption or ""),
        **_accepted_values(job),
        **_reservation_values(job),
    }
    return _EMPTY_ROW | {name: printable(value) for name, value in (values | more).items() if value}


def _accepted_values(job: JobStatus) -> dict[str, str]:
    if (accepted := job.accepted) is None:
        return {}
    has_backoff = job.awaits_worker and accepted.retry_at
    return {
        "job_name": accepted.name,
        "accepted_ticket": accepted.ticket,
        "attempt": str(accepted.attempts or ""),
        "last_error": scrubbed(accepted.error or accepted.last_error),
        "next_try": _format_time(accepted.retry_at) if has_backoff else "",
        "waits_in": ", ".join(accepted.waits_for),
        "failed_parts": str(accepted.failed_parts or ""),
    }


def _reservation_values(job: JobStatus) -> dict[str, str]:
    if (reservation := job.reservation) is None:
        return {}
    wall = clock.wall()
    return {
        "operation": reservation.operation,
        "step": "" if reservation.step is None else str(reservation.step),
        "unowned_seconds": f"{max(0.0, wall - reservation.left_at):.1f}" if job.left else "",
        "reservation_ticket": reservation.ticket,
        "reservation": reservation_text(reservation, wall, has_owner=not job.left),
    }


def _format_time(wall: float) -> str:
    return datetime.fromtimestamp(max(0.0, wall)).astimezone().isoformat(timespec="seconds")


def _format_left(job: JobStatus) -> str:
    if job.left and job.accepted:
        waiting = AWAITS_PERMITS if job.accepted.waits_for else AWAITS_WORKER
        return waiting if job.awaits_worker else GIVEN_UP
    if job.left and job.reservation:
        return AWAITS_STEP
    return job.left or ""


def _format_progress(progress: Progress | None) -> str:
    """Format progress in its own unit, for example as ``12/40 GiB, 30%``."""
    if progress is None:
        return ""
    amount = _format_numbers(progress, progress.unit, 1, ".12g")
    return f"{amount}, {_format_percent(progress)}" if progress.total else amount


def _format_amount(progress: Progress) -> str:
    """Format progress as ``12/40 pages``, and convert bytes to a unit such as ``1.2/4.0 GiB``."""
    if progress.unit in ("B", "bytes"):
        for unit, size in _SIZE_UNITS:
            if max(progress.done, progress.total or 0) >= size:
                return _format_numbers(progress, unit, size, ".1f")
    return _format_numbers(progress, progress.unit, 1, ".12g")


def _format_numbers(progress: Progress, unit: str, divisor: int, spec: str) -> str:
    numbers = (number for number in (progress.done, progress.total) if number is not None)
    return "/".join(format(number / divisor, spec) for number in numbers) + f" {unit}" * bool(unit)


def _format_percent(progress: Progress | None) -> str:
    return f"{progress.done / progress.total:.0%}" if progress and progress.total else ""


def _format_age(seconds: float | None) -> str:
    """Return a suffix such as `` (3m ago)`` for stale progress, and otherwise ""."""
    if seconds is None or seconds < STALE_PROGRESS:
        return ""
    return f" ({format_duration(seconds)} ago)"


def format_duration(seconds: float) -> str:
    """Format a duration in its largest unit, such as ``3m``."""
    texts = (f"{seconds // size:.0f}{unit}" for unit, size in _TIME_UNITS if seconds >= size)
    return next(texts, "0s")


def _format_abort(job: JobStatus) -> str:
    if job.abort is None:
        return ""
    return f"by {owner_name(job.abort.by)}" + (f": {job.abort.reason}" if job.abort.reason else "")


def sections(rows: Sequence[Row]) -> list[tuple[str, list[Row]]]:
    """Split the rows into the tables of VMs and of resources, each with its first heading."""
    groups = groupby(rows, lambda row: "resource" if row["slot"] == "resource" else "vm")
    return [(heading, list(group)) for heading, group in groups] or [("vm", [])]


def row_color(row: Row) -> str:
    """Return red for a job without a live owner, yellow for a manual hold, and dim for a waiter."""
    if row["left"] == ON_HOLD:
        return "yellow"
    if row["left"] in (AWAITS_WORKER, AWAITS_PERMITS, AWAITS_STEP):
        return "dim"
    if row["unreadable"] != "-" or row["left"] != "-" or row["session"] == "ended":
        return "red"
    return "dim" if row["state"] == "waits" else ""
