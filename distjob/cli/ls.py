"""``distjob ls``: the VMs that are not idle, once or again and again.

It decides when it looks, and that a store which is away for a while ends no watch.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from functools import cache
from typing import Any

import click

from distjob.cli.filters import chosen, column_options, filter_options, looked_at
from distjob.cli.json_output import status_json
from distjob.cli.options import Seconds, Source, complete_vms, store_options, where_of
from distjob.cli.output import mute_for_readers, printable, remark, say, terminable
from distjob.cli.rows import leave_if_unreadable, rows_of, show
from distjob.cli.run.execute import connected
from distjob.config import load
from distjob.errors import BackendUnavailable, DistjobError
from distjob.protocol.status import VMStatus

_FASTEST, _SLOWEST = 0.1, 86_400.0
Show = Callable[[Sequence[VMStatus] | DistjobError], None]


@click.command()
@click.argument("vms", nargs=-1, metavar="[VM]...", shell_complete=complete_vms)
@filter_options
@click.option(
    "--watch",
    type=Seconds(),
    is_flag=False,
    flag_value="2",
    metavar="[S]",
    help="Repeat it every S seconds (2), until Ctrl-C.",
)
@column_options
@click.option("--json", "json_", is_flag=True, help="JSON; with --watch one object a line.")
@store_options
def ls(
    *,
    vms: tuple[str, ...],
    source: Source,
    watch: float | None,
    json_: bool,
    columns: Sequence[str],
    no_header: bool,
    **filters: Any,
) -> None:
    """List the jobs of all busy VMs, or of the VMs that you name.

    The columns are those of "distjob status". Without names it reads the whole namespace.

    --watch repeats it until Ctrl-C. On a terminal it shows as many jobs as fit, and says how many
    more there are. While the store can't be reached it says so, and tries again.
    """
    if watch is not None and not _FASTEST <= watch <= _SLOWEST:
        raise click.UsageError(f"--watch takes {_FASTEST:g} to {_SLOWEST:.0f} seconds")

    def lines(found: Sequence[VMStatus]) -> bool:
        return show(found, columns, header=not no_header)

    mute_for_readers()
    settings = load(source)
    empty = _nothing(vms=vms, **filters) + where_of(source, settings)
    with terminable(), ExitStack() as stack:
        # Who watches waits for a store that is away at first, too: a failure is not kept.
        client = cache(lambda: stack.enter_context(connected(settings)))

        def look() -> Sequence[VMStatus]:
            found = looked_at(client(), vms)
            return chosen([vm for vm in found if not vm.idle], **filters)

        if watch is None:
            found = look()
            if json_:
                click.echo(status_json(found))
            elif not lines(found):
                remark(empty)
            leave_if_unreadable(found)
            return
        with nullcontext(_line) if json_ else _screen(empty, lines) as shown:
            _watch(look, watch, shown)


def _nothing(*, orphans: bool, sort: str, **narrowed: Any) -> str:  # noqa: ARG001  no filter
    if any(narrowed.values()):
        return "no job matches"
    return "every async job has an owner" if orphans else "all VMs are idle"


def _watch(look: Callable[[], Sequence[VMStatus]], seconds: float, shown: Show) -> None:
    pause = threading.Event()
    try:
        while True:
            try:
                shown(look())
            except BackendUnavailable as error:
                shown(error)
            pause.wait(seconds)
    except KeyboardInterrupt:
        return


def _line(found: Sequence[VMStatus] | DistjobError) -> None:
    if isinstance(found, DistjobError):
        say(str(found))
    else:
        click.echo(status_json(found, indent=None))


@contextmanager
def _screen(empty: str, lines: Callable[[Sequence[VMStatus]], bool]) -> Iterator[Show]:
    """On a terminal a table that changes in place; elsewhere one table below the other."""
    if not sys.stdout.isatty():

        def below(found: Sequence[VMStatus] | DistjobError) -> None:
            if isinstance(found, DistjobError):
                say(str(found))
            else:
                if not lines(found):
                    remark(empty)
                click.echo()

        yield below
        return
    from rich.live import Live

    from distjob.cli.table import Screenful

    shown = Screenful()
    with Live(shown, screen=True, auto_refresh=False) as live:

        def in_place(found: Sequence[VMStatus] | DistjobError) -> None:
            shown.trouble = printable(str(found)) if isinstance(found, DistjobError) else ""
            if not isinstance(found, DistjobError):
                shown.rows, shown.empty = rows_of(found), empty
            live.refresh()

        yield in_place
