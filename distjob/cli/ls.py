"""``distjob ls``: list the busy VMs and resources, once or repeatedly.

With ``--watch``, a store outage is reported and polling continues.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from functools import cache
from typing import Any, NamedTuple

import click

from distjob.cli.filters import (
    column_options,
    filter_and_sort,
    filter_options,
    read_conflicts,
    read_statuses,
)
from distjob.cli.options.completion import complete_vms
from distjob.cli.options.store import Source, location_suffix, store_options
from distjob.cli.options.targets import literal_option, resource_option
from distjob.cli.options.types import Seconds
from distjob.cli.output import (
    exit_on_signals,
    mute_controller_warnings,
    print_message,
    print_note,
    printable,
)
from distjob.cli.output.jobs import exit_if_unreadable, print_jobs, shows_table
from distjob.cli.output.json_format import status_json
from distjob.cli.output.rows import Status, job_rows
from distjob.cli.run.execute import open_client
from distjob.config._selection import load_selected
from distjob.errors import BackendUnavailable, DistjobError
from distjob.placement.conflicts import Conflict
from distjob.rules.status import VMStatus

_MIN_INTERVAL, _MAX_INTERVAL = 0.1, 86_400.0


class _Listing(NamedTuple):
    statuses: Sequence[Status]
    conflicts: Sequence[Conflict]


Display = Callable[[_Listing | DistjobError], None]
"""Shows the result of one poll: the listing, or the error if the store was unavailable."""


@click.command()
@click.argument("vms", nargs=-1, metavar="[VM]...", shell_complete=complete_vms)
@literal_option
@resource_option("Only resources; the arguments are their names.")
@filter_options
@click.option(
    "--watch",
    type=Seconds(),
    is_flag=False,
    flag_value="2",
    metavar="[S]",
    help="Refresh every S seconds (default 2) until Ctrl-C.",
)
@column_options
@click.option(
    "--json", "json_", is_flag=True, help="Print JSON; with --watch, one object per line."
)
@store_options
def ls(
    *,
    vms: tuple[str, ...],
    resource: bool,
    source: Source,
    watch: float | None,
    json_: bool,
    columns: Sequence[str],
    no_header: bool,
    **filters: Any,
) -> None:
    """List the jobs of all busy VMs and resources, or of those with the given names.

    \b
        distjob ls --sort age
        distjob ls --orphans
        distjob ls --watch

    On a terminal each job takes one line, and "distjob status VM" shows the rest. Other output is
    that of "distjob status". Without VM names, it reads the whole namespace.

    On a terminal, "vm" is the guest's name if it is known, "id" is its UUID or the start of that,
    and "host" is the controller's host. There, ls, status and "placement ls" ignore case when they
    sort names, and web-2 comes before web-10.

    A VM or resource must match all filters that you give, but one with an unreadable record is
    always shown. --orphans omits manual holds and jobs that wait for a worker or a step, and lists
    permits only together with --resources.

    --watch refreshes the list until Ctrl-C. On a terminal it shows as many jobs as fit, and the
    number of remaining ones. While the store is unreachable, it shows the error and retries.
    """
    if watch is not None and not _MIN_INTERVAL <= watch <= _MAX_INTERVAL:
        raise click.UsageError(
            f"--watch must be between {_MIN_INTERVAL:g} and {_MAX_INTERVAL:.0f} seconds,"
            f" got {watch:g}"
        )

    def print_list(result: _Listing) -> None:
        if not print_jobs(result.statuses, columns, header=not no_header, brief=True):
            print_note(empty_message)
        for conflict in result.conflicts:
            print_message(conflict.message)

    is_table = not json_ and shows_table(columns, header=not no_header)
    mute_controller_warnings()
    settings = load_selected(source)
    empty_message = _empty_message(resource=resource, vms=vms, **filters)
    empty_message += location_suffix(settings)
    with exit_on_signals(), ExitStack() as stack:
        # Connect lazily, so that --watch also retries the first connection. cache() does not
        # store exceptions.
        client = cache(lambda: stack.enter_context(open_client(settings)))

        def poll() -> _Listing:
            uses_names = json_ or filters["sort"] == "name"
            result = read_statuses(
                client(), vms, resource=resource, columns=columns, needs_guest_names=uses_names
            )
            conflicts = [] if resource else read_conflicts(client(), result if vms else None)
            if filters["orphans"] and not resource:  # scripts adopt or discard each name
                result = [status for status in result if isinstance(status, VMStatus)]
            busy = [vm for vm in result if not vm.idle]
            return _Listing(filter_and_sort(busy, for_table=is_table, **filters), conflicts)

        if watch is None:
            result = poll()
            if json_:
                click.echo(status_json(*result))
            else:
                print_list(result)
            exit_if_unreadable(result.statuses)
            return
        with (
            nullcontext(_print_json_line)
            if json_
            else _watch_display(empty_message, print_list) as display
        ):
            _watch(poll, watch, display)


def _empty_message(*, resource: bool, orphans: bool, sort: str, **other_filters: Any) -> str:  # noqa: ARG001  not a filter
    """Return the message for an empty list, which depends on the filters."""
    if any(other_filters.values()):
        return "no job matches"
    if orphans:
        return f"no {'permit' if resource else 'async job'} needs an owner"
    return f"all {'resources' if resource else 'VMs'} are idle"


def _watch(poll: Callable[[], _Listing], interval: float, display: Display) -> None:
    """Poll and display the result every ``interval`` seconds until Ctrl-C."""
    pause = threading.Event()
    try:
        while True:
            try:
                display(poll())
            except BackendUnavailable as error:
                display(error)
            pause.wait(interval)
    except KeyboardInterrupt:
        return


def _print_json_line(result: _Listing | DistjobError) -> None:
    if isinstance(result, DistjobError):
        print_message(str(result))
    else:
        click.echo(status_json(*result, indent=None))


@contextmanager
def _watch_display(empty_message: str, print_list: Callable[[_Listing], None]) -> Iterator[Display]:
    """Yield a `Display` that redraws in place on a terminal, and otherwise appends each table."""
    if not sys.stdout.isatty():

        def append_table(result: _Listing | DistjobError) -> None:
            if isinstance(result, DistjobError):
                print_message(str(result))
            else:
                print_list(result)
                click.echo()

        yield append_table
        return
    from rich.live import Live

    from distjob.cli.output.tables import WatchScreen

    screen = WatchScreen()
    with Live(screen, screen=True, auto_refresh=False) as live:

        def redraw(result: _Listing | DistjobError) -> None:
            if isinstance(result, DistjobError):
                screen.error = printable(str(result))
            else:
                screen.rows, screen.empty_message = job_rows(result.statuses), empty_message
                screen.error = "".join(printable(one.message) for one in result.conflicts[:1])
                if len(result.conflicts) > 1:
                    screen.error += f"\n{len(result.conflicts) - 1} more guests: see distjob ls"
            live.refresh()

        yield redraw
