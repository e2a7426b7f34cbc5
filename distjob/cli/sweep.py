"""``distjob sweep``: what dead controllers have left, on VMs for which nobody has asked since."""

from __future__ import annotations

import click

from distjob.cli.options import Source, store_options
from distjob.cli.output import mute_evictions, mute_for_readers, printable, remark, terminable
from distjob.cli.rows import facts_of
from distjob.client import connect


@click.command()
@store_options
def sweep(source: Source) -> None:
    """Remove the jobs of dead controllers.

    \b
        distjob sweep

    A dead controller's job blocks nobody: the next request on its VM removes it. But until then
    "distjob ls" shows it, as "session ended". One of the running controllers removes such jobs
    every minute or so. This command is for times when none runs. It does not touch the jobs of
    living controllers, nor async jobs without an owner.

    Exit code 0, whether or not there was something to remove.
    """
    mute_evictions()
    mute_for_readers()
    with terminable(), connect(source) as client:
        swept = client.sweep()
    for vm in swept:
        for job in (*vm.holders, *vm.waiters):
            click.echo(printable(f"VM {vm.vm!r}: removed: {facts_of(job)}"))
    if not swept:
        remark("nothing to remove")
