"""``distjob libvirt setup``. `distjob.hypervisor.setup` has the logic."""

from __future__ import annotations

import sys
from pathlib import Path

import click

from distjob.cli.options.store import Source, source_origin, store_options
from distjob.cli.output import (
    EX_IOERR,
    EX_TEMPFAIL,
    exit_on_signals,
    fail,
    mute_controller_warnings,
    printable,
)


@click.command()
@click.option("--lock-driver", is_flag=True, help="Also check resumes. Needs a C compiler.")
@click.option("--dry-run", is_flag=True, help="Check and print, but change nothing.")
@click.option(
    "--root",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="DIR",
    help="Only write the files, under DIR.",
)
@click.option("--remove", is_flag=True, help="Remove the hook, the units and the lock driver.")
@store_options
def setup(
    lock_driver: bool, dry_run: bool, root: Path | None, remove: bool, source: Source
) -> None:
    """Protect this host: install the hook and the timer of sync.

    \b
        distjob libvirt setup --config /etc/distjob/distjob.yaml --dry-run
        distjob libvirt setup --config /etc/distjob/distjob.yaml

    Checks the store, writes the files, reloads the daemon, tests the hook and runs sync. It never
    restarts the daemon. It can be repeated, and keeps the files that you have edited.

    Exit codes: 0 on success; 75 if the store is unreachable; 78 if the store or the host is unfit;
    otherwise that of sync.
    """
    from distjob.hypervisor.setup import Setup

    if remove and lock_driver:
        raise click.UsageError("--remove also removes the lock driver; leave out --lock-driver")
    if source_origin(click.get_current_context()) == "DISTJOB_CONFIG":
        source = None  # a variable of the operator's shell must not change the host's store
    mute_controller_warnings()
    run = Setup(root, lambda text: click.echo(printable(text)), dry_run=dry_run)
    try:
        with exit_on_signals():
            if not remove:
                sys.exit(run.install(source, lock_driver=lock_driver))
            if not run.remove():
                fail(
                    "the daemon still uses the lock driver, so the hook and the agent must stay."
                    " Restart libvirtd or virtqemud, and run this command again",
                    EX_TEMPFAIL,
                )
    except OSError as error:
        if error.filename is None:
            raise
        advice = "; run this command as root" if isinstance(error, PermissionError) else ""
        fail(f"cannot use {error.filename}: {error.strerror}{advice}", EX_IOERR)
