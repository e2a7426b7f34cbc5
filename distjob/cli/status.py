"""``distjob status``: who holds and who waits, read without a job."""

from __future__ import annotations

from collections.abc import Sequence

import click

from distjob.cli.filters import column_options, looked_at
from distjob.cli.options import Source, complete_vms, store_options, where_of
from distjob.cli.output import mute_for_readers, remark
from distjob.cli.rows import leave_if_unreadable, show
from distjob.client import connect
from distjob.config import load


@click.command()
@click.argument("vms", nargs=-1, metavar="[VM]...", shell_complete=complete_vms)
@column_options
@click.option("--json", "json_", is_flag=True, help='JSON: see "distjob schema status".')
@store_options
def status(
    vms: tuple[str, ...], source: Source, json_: bool, columns: Sequence[str], no_header: bool
) -> None:
    """Show the jobs of these VMs, or of all: who holds them, who waits for whom, for how long.

    This only reads. "session ended" means that the controller is dead: its job blocks nobody, and
    the next request removes it. "detached" and "orphaned" mean that an async job has no owner: it
    stays until somebody adopts or discards it.

    To filter, sort or watch the jobs of many VMs use "distjob ls".

    Without a terminal it prints lines with tabs, for scripts.

    "unreadable" is a VM whose record no distjob wrote, or a newer one. All others are shown, too,
    and the exit code is 65.
    """
    mute_for_readers()
    settings = load(source)
    with connect(settings) as client:
        found = looked_at(client, vms)
    if json_:
        from distjob.cli.json_output import status_json

        click.echo(status_json(found))
    else:
        there = where_of(source, settings)
        if not show(found, columns, header=not no_header) and not vms:
            remark(f"all VMs are idle{there}")
        for one in found:
            if one.idle:
                remark(f"VM {one.vm!r} is idle{there}")
    leave_if_unreadable(found)
