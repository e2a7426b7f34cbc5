"""The command line's top: ``distjob`` and its subcommands."""

from __future__ import annotations

import click

from distjob.cli.options import early_options
from distjob.cli.output import Group, log_to_stderr

_COMMANDS = {
    name: (f"distjob.cli.{module}", short)
    for name, module, short in (
        ("run", "run.command", "Run a command while a job is held."),
        ("status", "status", "Show who holds a VM and who waits for it."),
        ("ls", "ls", "List the jobs of all busy VMs; filter, sort, watch."),
        ("hold", "hold", "Keep jobs off a VM while you work on it."),
        ("abort", "abort", "Ask a long job to stop."),
        ("adopt", "adopt", "Take over a long job without an owner."),
        ("discard", "adopt", "End a long job without an owner, or a hold."),
        ("evict", "evict", "Take jobs away by force."),
        ("sweep", "sweep", "Remove the jobs of dead controllers."),
        ("guard", "guard", "Refuse late changes, at the resource."),
        ("config", "config", "Check the settings, or show which are used."),
        ("init", "init", "Create or restore the identity of a namespace."),
        ("migrate", "migrate", "Convert a namespace of distjob 0.1.0."),
        ("doctor", "doctor", "Find what makes the store unsafe or slow."),
        ("bench", "bench", "Measure the store, and distjob on it."),
        ("schema", "schema", "Print a JSON Schema."),
        ("completion", "completion", "Print a script for TAB completion."),
        ("serve", "serve", "Show all jobs in the browser."),
        ("demo", "demo.command", "Show what happens when controllers compete or die."),
    )
}


@click.group(cls=Group, table=_COMMANDS, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(package_name="distjob-vm", prog_name="distjob")
@early_options
def cli() -> None:
    """Coordinate jobs on virtual machines between several controllers.

    A job is the right to work on a VM. Only one modifying job at a time is granted, on whatever
    machine the request is made. This demo shows it, and needs no server:

    \b
        distjob demo

    Run a script only while it holds the VM's modify job:

    \b
        distjob run vm-42 --job modify -- ./attach-disk.sh

    See who holds a VM and who waits for it, or watch all VMs:

    \b
        distjob status vm-42
        distjob ls --watch

    Ask a long job to stop; take it over; take it away by force:

    \b
        distjob abort vm-42 --reason "the target host is full"
        distjob adopt vm-42 backup -- ./finish-backup.sh vm-42
        distjob evict vm-42 --slot sync

    Keep jobs off a VM while you work on it:

    \b
        distjob hold vm-42 --reason "new disk, ask Eve" --until 2h
        distjob discard vm-42

    Refuse late changes at the resource:

    \b
        distjob guard admit /var/lib/vms/marks.db

    Check a store before you use it:

    \b
        distjob doctor --config distjob.yaml

    The settings are a file (--config or $DISTJOB_CONFIG) or just a URL (--store). You can write
    these options, and -v, before or after the subcommand. Without settings the store is an SQLite
    file for the controllers of this host and this user: /var/lib/distjob/jobs.db for root, else
    $XDG_STATE_HOME/distjob/jobs.db or ~/.local/state/distjob/jobs.db. distjob makes the folder.
    To see what is used:

    \b
        distjob config path
    """
    log_to_stderr(0)
