"""The options of ``status`` and ``ls`` that select, sort and format jobs.

If one job of a VM matches, all its jobs are shown, because a waiter means little without the
holder. A VM with an unreadable record matches every filter: it may be the one that the user is
looking for. The same applies to resources.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Sequence
from math import inf
from typing import Any, TypeVar

import click

from distjob._clients.internal import overview, read_by_shard, run_with_vms_of_shard
from distjob._util.names import check_vm
from distjob._util.text import suggestion
from distjob.cli.names import note_names, resolve_all
from distjob.cli.options.types import Line, Seconds
from distjob.cli.output.rows import (
    COLUMNS,
    EXTRA_COLUMNS,
    Status,
    domain_name,
    name_of,
    natural_key,
    table_key,
)
from distjob.limits.arguments import check_resource
from distjob.limits.status import (
    ResourceStatus,
    resources_of,
    vm_statuses_of,
    vms_of_ownerless_permits,
    with_ownerless_jobs,
)
from distjob.placement.conflicts import Conflict, conflicts_of, find_conflicts
from distjob.rules.status import VMStatus
from distjob.sync.client import Client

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
            "--controller",
            type=Line(),
            metavar="NAME",
            help="Only VMs with a job of this controller.",
        ),
        click.option(
            "--older-than",
            type=Seconds(long=True),
            metavar="S",
            help="Only VMs with a job this old: 90, 5m.",
        ),
        click.option("--waiting", is_flag=True, help="Only VMs with waiters."),
        click.option("--orphans", is_flag=True, help="Only VMs whose async job needs an owner."),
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


def read_statuses(
    client: Client,
    names: Sequence[str],
    *,
    resource: bool,
    columns: Sequence[str],
    needs_guest_names: bool,
) -> Sequence[Status]:
    """Return the statuses of VMs, and then those of resources.

    These are the VMs and the busy resources that have one of ``names``. Without names, they are all
    that are busy. An unreadable record yields a status with ``unreadable`` set, so that it does not
    hide the others.

    Args:
        client: The client of the namespace.
        names: The names as the user gave them.
        resource: Return only resources, and also the idle ones among ``names``.
        columns: The columns to print. If a script selects its columns, it expects only VMs, unless
            it selects ``resource``.
        needs_guest_names: Read the guests' names even if no table or column shows them.
    """
    if resource and names:
        return _with_ownerless_jobs(client, _read_resources(client, names), ())
    if resource:
        return client.resources()
    both = columns is COLUMNS or "resource" in columns
    if not names:
        vms, resources = overview(client)
    else:
        vms = _read_vms(client, resolve_all(client, names, by_label=True))
        resources = _read_resources(client, names) if both else []
    if needs_guest_names or "name" in columns or sys.stdout.isatty():
        note_names(client, vms)
    shown = [status for status in resources if both and not status.idle]
    return [*vms, *_with_ownerless_jobs(client, shown, vms)]


def _with_ownerless_jobs(
    client: Client, resources: Sequence[ResourceStatus], known: Sequence[VMStatus]
) -> list[ResourceStatus]:
    """Apply `with_ownerless_jobs`, and read the VMs that it needs besides the ``known`` ones."""
    missing = vms_of_ownerless_permits(resources).difference(status.vm for status in known)
    return with_ownerless_jobs(resources, [*known, *_read_vms(client, missing)])


def read_conflicts(client: Client, statuses: Sequence[Status] | None) -> list[Conflict]:
    """Return the conflicting claims of the VMs in ``statuses``, or with None those of all VMs."""
    if statuses is None:
        shards = run_with_vms_of_shard(client, (), lambda state, _: find_conflicts(state))
        return sorted((one for shard in shards for one in shard), key=lambda one: one.name)
    vms = [status.vm for status in statuses if isinstance(status, VMStatus)]
    found = read_by_shard(client, vms, conflicts_of)
    return [conflict for vm in vms if (conflict := found[vm])]


def _read_resources(client: Client, names: Sequence[str]) -> list[ResourceStatus]:
    found = read_by_shard(client, map(check_resource, names), resources_of)
    return [found[name] for name in names]


def _read_vms(client: Client, vms: Collection[str]) -> list[VMStatus]:
    found = read_by_shard(client, map(check_vm, vms), vm_statuses_of)
    return [found[vm] for vm in vms]


def filter_and_sort(
    statuses: Sequence[Status],
    *,
    controller: str | None,
    older_than: float | None,
    waiting: bool,
    orphans: bool,
    held: bool,
    sort: str,
    for_table: bool,
) -> list[Status]:
    """Return the VMs and then the resources that match all filters, sorted by the key ``sort``.

    With ``for_table``, names are those that a table shows, and are compared by `table_key`.
    """

    def matches(vm: Status) -> bool:
        jobs = (*vm.holders, *vm.waiters)
        return bool(vm.unreadable) or (
            (controller is None or any(job.controller == controller for job in jobs))
            and (older_than is None or any(job.seconds >= older_than for job in jobs))
            and (not waiting or bool(vm.waiters))
            and (not orphans or any(job.needs_owner for job in jobs))
            and (not held or any(job.on_hold for job in jobs))
        )

    def key(status: Status) -> tuple[object, ...]:
        is_resource, first = isinstance(status, ResourceStatus), _SORT_KEYS[sort](status)
        if for_table:
            first = natural_key(first) if isinstance(first, str) else first  # a controller
            return is_resource, first, table_key(status)
        name = domain_name(status) if sort == "name" else ""
        return is_resource, first, name or name_of(status), name_of(status)

    return sorted(filter(matches, statuses), key=key)


def _age(vm: Status) -> float:
    # A VM without jobs, such as one with an unreadable record, counts as the oldest.
    return max((job.seconds for job in (*vm.holders, *vm.waiters)), default=inf)


def _first_controller(vm: Status) -> str:
    return next((job.controller for job in (*vm.holders, *vm.waiters)), "")


_SORT_KEYS: dict[str, Callable[[Status], Any]] = {
    "vm": lambda _: 0,
    "name": lambda _: 0,
    "age": lambda vm: -_age(vm),
    "waiting": lambda vm: -len(vm.waiters),
    "controller": _first_controller,
}
"""For each order, the value that is compared before the names."""
