"""The top-level ``distjob`` command and the table of its subcommands."""

from __future__ import annotations

import gc
from importlib import import_module
from typing import Any

import click
from click.shell_completion import CompletionItem

from distjob._util.text import suggestion
from distjob.cli.options import group_options
from distjob.cli.output import exit_code, fail, log_to_stderr
from distjob.errors import DistjobError

_COMMANDS = {
    name: (f"distjob.cli.{module}", summary)
    for name, module, summary in (
        ("run", "run.command", "Run a command while holding a job or a resource."),
        ("status", "status", "Show the holders and waiters of a VM or a resource."),
        ("ls", "ls", "List all busy VMs and resources; filter, sort, watch."),
        ("history", "history", "Show who held a VM, and how each job ended."),
        ("hold", "hold", "Put a VM on hold for manual work."),
        ("abort", "abort", "Ask an async job to stop."),
        ("adopt", "adopt", "Take over an async job that has no owner."),
        ("retry", "retry", "Give new attempts to a job that was given up."),
        ("discard", "discard", "Release a hold, or end an ownerless async job."),
        ("evict", "evict", "Remove jobs by force."),
        ("sweep", "sweep", "Remove the jobs of dead controllers."),
        ("placement", "placement", "Show on which host each guest runs."),
        ("libvirt", "libvirt", "Put libvirt programs and hosts under distjob."),
        ("guard", "guard", "Check fencing tokens at the resource."),
        ("config", "config", "Check the settings, or show which are used."),
        ("init", "init", "Create or restore the identity of a namespace."),
        ("migrate", "migrate", "Convert a namespace of an earlier release."),
        ("doctor", "doctor", "Check the store for safety and latency problems."),
        ("bench", "bench", "Benchmark distjob on the store."),
        ("schema", "schema", "Print a JSON Schema."),
        ("completion", "completion", "Print a shell completion script."),
        ("serve", "serve", "Show all jobs in the browser."),
        ("demo", "demo.command", "Show what happens when controllers compete or die."),
    )
}

COLLECTION_PAUSED = object()
"""The context object with which `main` says that it has paused the garbage collection."""


class _Group(click.Group):
    """A command group that imports each subcommand only when it is used.

    Reports a `DistjobError` as one line on stderr with a matching exit code. Ctrl-C exits with 130.
    """

    def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002  click's signature
        """Return the subcommand names in the order of the table."""
        return list(_COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:  # noqa: ARG002
        """Import and return the subcommand, or return None if the name is unknown."""
        if cmd_name not in _COMMANDS:
            return None
        command = getattr(import_module(_COMMANDS[cmd_name][0]), cmd_name.replace("-", "_"))
        if not isinstance(command, click.Command):
            raise AssertionError(f"{cmd_name} is not a click command")
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Resolve the subcommand, and suggest a similar name if it is unknown."""
        if args and args[0] not in _COMMANDS and not args[0].startswith("-"):
            ctx.fail(f"no such command: {args[0]!r}{suggestion(args[0], _COMMANDS)}")
        return super().resolve_command(ctx, args)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:  # noqa: ARG002
        """List the subcommands in the help text without importing them."""
        with formatter.section("Commands"):
            formatter.write_dl([(name, summary) for name, (_, summary) in _COMMANDS.items()])

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Complete subcommand names without importing them, then the group's options."""
        items = [
            CompletionItem(name, help=summary)
            for name, (_, summary) in _COMMANDS.items()
            if name.startswith(incomplete)
        ]
        return [*items, *click.Command.shell_complete(self, ctx, incomplete)]

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except DistjobError as error:
            # e.g. which VM failed, and which jobs were released
            notes = getattr(error, "__notes__", ())
            fail("; ".join((str(error), *notes)), exit_code(error))
        except KeyboardInterrupt:
            fail("interrupted", 130)  # 128 + SIGINT, as shells report it


@click.group(cls=_Group, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(package_name="distjob-vm", prog_name="distjob")
@group_options
@click.pass_obj
def cli(obj: object) -> None:
    """Coordinate jobs on virtual machines between several controllers.

    A job is the right to work on a VM. Only one modifying job is granted at a time, across all
    hosts. For a demonstration that needs no server, run:

    \b
        distjob demo

    Run a command only while it holds the VM's modify job:

    \b
        distjob run vm-42 --job modify -- virsh attach-disk vm-42 /dev/sdb vdb

    Run at most two backups at a time, and keep the VM locked if its backup fails:

    \b
        distjob run vm-42 --async backup --on-owner-loss orphan \\
            --limit backups=2 -- ./backup.sh

    Show the holders and waiters of a VM, or watch all VMs:

    \b
        distjob status vm-42
        distjob ls --watch

    Show who held a VM at a given time, if the settings turn the history on:

    \b
        distjob history vm-42 --at 03:12

    Ask an async job (such as a migration) to stop; take it over; remove a job by force:

    \b
        distjob abort vm-42 --reason "the target host is full"
        distjob adopt vm-42 backup -- ./finish-backup.sh vm-42
        distjob evict vm-42 --slot sync

    Put a VM on hold for manual work, and release it:

    \b
        distjob hold vm-42 --reason "new disk, ask Eve" --until 2h
        distjob discard vm-42

    Reject changes from a previous holder at the resource:

    \b
        distjob guard admit /var/lib/vms/marks.db

    Check a store before you use it:

    \b
        distjob doctor --config distjob.yaml

    Settings come from a file (--config or $DISTJOB_CONFIG) or a URL (--store). These options, and
    -v, are accepted before or after the subcommand. Without settings, the store is an SQLite file
    that is local to this host and user: /var/lib/distjob/jobs.db for root, else
    $XDG_STATE_HOME/distjob/jobs.db or ~/.local/state/distjob/jobs.db. The directory is created if
    necessary, and each command warns that no store is named. To see which store is used:

    \b
        distjob config path
    """
    if obj is COLLECTION_PAUSED:  # click has imported the subcommand now, and runs it next
        # The modules so far stay until the exit, so no collection needs to visit their objects.
        # They must therefore clean up with `atexit`, not with the finalizer of a global variable.
        gc.freeze()
        gc.enable()
    log_to_stderr(0)
