"""``distjob sweep``: remove the jobs that dead controllers have left in the store.

A controller is a process that uses a distjob client. It counts as dead once its session has ended.
"""

from __future__ import annotations

import click

from distjob.cli.options import Source, store_options
from distjob.cli.output import (
    exit_on_signals,
    mute_controller_warnings,
    mute_evictions,
    print_note,
    printable,
)
from distjob.cli.rows import describe_job
from distjob.client import connect


@click.command()
@store_options
def sweep(source: Source) -> None:
    """Remove the jobs of dead controllers.

    \b
        distjob sweep

    A dead controller's job blocks nothing, because the next request on its VM removes it. Until
    then, "distjob ls" shows it as "session ended". One of the running controllers sweeps about
    once a minute; use this command when no controller is running. It does not remove the jobs of
    live controllers, or async jobs without an owner.

    Exit code: 0, even if there was nothing to remove.
    """
    mute_evictions()
    mute_controller_warnings()
    with exit_on_signals(), connect(source) as client:
        swept = client.sweep()
    for vm in swept:
        for job in (*vm.holders, *vm.waiters):
            click.echo(printable(f"VM {vm.vm!r}: removed: {describe_job(job)}"))
    if not swept:
        print_note("nothing to remove")
