"""The options of ``status`` and ``ls`` that select, sort and format jobs.

If one job of a VM matches, all its jobs are shown, because a waiter means little without the
holder. A VM with an unreadable record matches every filter: it may be the one that the user is
looking for.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf
from typing import Any, TypeVar

import click

from distjob.cli.names import resolve
from distjob.cli.options import Seconds
from distjob.cli.rows import COLUMNS, EXTRA_COLUMNS, domain_name
from distjob.client import Client
from distjob.errors import RecordError
from distjob.protocol.status import VMStatus, unreadable_status
from distjob.validation import suggestion

F = TypeVar("F", bound=Callable[..., Any])
SORT_ORDERS = ("vm", "name", "age", "waiting", "controller")


def column_options(command: F) -> F:
    """Add ``--columns`` and ``--no-header``, which select tab-separated output."""
    columns = click.option(
        "--columns",
        callback=_parse_columns,
        metavar="A,B,...",
        help="Print only these columns, separated by tabs.",
    )
    header = click.option("--no-header", is_flag=True, help="Omit the header line.")
    return columns(header(command))


def filter_options(command: F) -> F:
    """Add the options that are passed to `filter_and_sort`."""
    options = (
        click.option(
            "--controller", metavar="NAME", help="Only VMs with a job of this controller."
        ),
        click.option(
            "--older-than",
            type=Seconds(),
            metavar="S",
            help="Only VMs with a job this old: 90, 5m.",
        ),
        click.option("--waiting", is_flag=True, help="Only VMs with waiters."),
        click.option("--orphans", is_flag=True, help="Only VMs whose async job has no owner."),
        click.option("--held", is_flag=True, help='Only VMs put on hold by "distjob hold".'),
        click.option(
            "--sort",
            type=click.Choice(SORT_ORDERS),
            default="vm",
            help="Sort by VM, domain name, oldest job, longest queue, or controller.",
        ),
    )
    for option in reversed(options):
        command = option(command)
    return command


def _parse_columns(
    context: click.Context, param: click.Parameter, text: str | None
) -> Sequence[str]:
    if text is None:
        return COLUMNS
    names = [name.strip() for name in text.split(",")]
    known = (*COLUMNS, *EXTRA_COLUMNS)
    for name in names:
        if name not in known:
            hint = f"{suggestion(name, known)} (known: {', '.join(known)})"
            raise click.BadParameter(f"unknown column {name!r}{hint}", context, param)
    return names


def read_statuses(client: Client, vms: Sequence[str]) -> Sequence[VMStatus]:
    """Return the status of the given VMs, or of all busy VMs if none is given.

    An unreadable record yields a status with ``unreadable`` set, so that it does not hide the other
    VMs.
    """
    return [_read_status(client, resolve(client, vm)) for vm in vms] if vms else client.list()


def _read_status(client: Client, vm: str) -> VMStatus:
    try:
        return client.status(vm)
    except RecordError as error:
        return unreadable_status(vm, error)


def filter_and_sort(
    statuses: Sequence[VMStatus],
    *,
    controller: str | None,
    older_than: float | None,
    waiting: bool,
    orphans: bool,
    held: bool,
    sort: str,
) -> list[VMStatus]:
    """Return the VMs that match all filters, sorted by the key named ``sort``."""

    def matches(vm: VMStatus) -> bool:
        jobs = (*vm.holders, *vm.waiters)
        return bool(vm.unreadable) or (
            (controller is None or any(job.controller == controller for job in jobs))
            and (older_than is None or any(job.seconds >= older_than for job in jobs))
            and (not waiting or bool(vm.waiters))
            and (not orphans or any(job.needs_owner for job in jobs))
            and (not held or any(job.on_hold for job in jobs))
        )

    return sorted(filter(matches, statuses), key=_SORT_KEYS[sort])


def _age(vm: VMStatus) -> float:
    # A VM without jobs, such as one with an unreadable record, counts as the oldest.
    return max((job.seconds for job in (*vm.holders, *vm.waiters)), default=inf)


def _first_controller(vm: VMStatus) -> str:
    return next((job.controller for job in (*vm.holders, *vm.waiters)), "")


_SORT_KEYS: dict[str, Callable[[VMStatus], Any]] = {
    "vm": lambda vm: vm.vm,
    "name": lambda vm: (domain_name(vm) or vm.vm, vm.vm),
    "age": lambda vm: (-_age(vm), vm.vm),
    "waiting": lambda vm: (-len(vm.waiters), vm.vm),
    "controller": lambda vm: (_first_controller(vm), vm.vm),
}
