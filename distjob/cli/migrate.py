"""``distjob migrate``: convert a namespace that distjob 0.1.0 wrote."""

from __future__ import annotations

import click

from distjob.cli.options import Source, store_options
from distjob.cli.output import exit_on_signals, mute_controller_warnings
from distjob.config import load, open_backend
from distjob.config.backends import records_to_migrate


@click.command()
@store_options
@click.option("--dry-run", is_flag=True, help="Report what would be migrated; change nothing.")
def migrate(source: Source, dry_run: bool) -> None:
    """Convert a namespace of distjob 0.1.0 to the current layout.

    Stop all controllers of 0.1.0 first; afterwards they are refused. Orphaned and detached jobs are
    kept, and tokens keep increasing. If the migration is interrupted, run it again. Any client that
    connects migrates in the same way, so this command is optional.

    Exit codes: 0 on success; 75 if a controller of 0.1.0 still has a session, or if the store is
    unreachable; 78 if the settings are invalid.
    """
    mute_controller_warnings()
    with exit_on_signals():
        settings = load(source)
        records = records_to_migrate(settings.backend, settings.section, settings.namespace)
        if not dry_run:
            open_backend(settings).close()
    if records is None:
        click.echo(f"namespace {settings.namespace}: nothing to migrate")
    else:
        action = "would migrate" if dry_run else "migrated"
        click.echo(f"namespace {settings.namespace}: {action} the records of {records} VM(s)")
