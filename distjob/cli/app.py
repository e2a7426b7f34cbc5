"""The top-level ``distjob`` command and the table of its subcommands."""

from __future__ import annotations

import gc
import re
from importlib import import_module
from typing import Any

import click
from click.shell_completion import CompletionItem

from distjob.cli.advice import AdvisingGroup
from distjob.cli.options.store import group_options
from distjob.cli.output import exit_code, fail, log_to_stderr
from distjob.errors import DistjobError

_GROUPS = {
    "See who holds a VM": {
        "status": "Show the holders and waiters of a VM or a resource.",
        "ls": "List all busy VMs and resources; filter, sort, watch.",
        "history": "Show who held a VM, and how each job ended.",
        "placement": "Show on which host each guest runs.",
        "serve": "Show all jobs in the browser.",
    },
    "Lock a VM": {
        "run": "Run a command while holding a job or a resource.",
        "hold": "Put a VM on hold for manual work.",
        "libvirt": "Put libvirt programs and hosts under distjob.",
        "guard": "Check fencing tokens at the resource.",
    },
    "Free a locked VM, after checking its status": {
        "abort": "Ask an async job to stop.",
        "discard": "Release a hold, or end an ownerless async job.",
        "adopt": "Take over an async job that has no owner.",
        "retry": "Give new attempts to a job that was given up.",
        "sweep": "Remove the jobs of dead controllers.",
        "evict": "Remove jobs by force, as a last resort.",
    },
    "Set up and test": {
        "config": "Check the settings, or show which are used and why.",
        "init": "Create or restore the identity of a namespace.",
        "doctor": "Check the store for safety and latency problems.",
        "migrate": "Convert a namespace that has an old layout.",
        "bench": "Benchmark distjob on the store.",
        "schema": "Print a JSON Schema.",
        "completion": "Print a shell completion script.",
        "demo": "Show what happens when controllers compete or die.",
    },
}
"""The subcommands and their summaries, under the headings of the help."""
_COMMANDS = {name: summary for group in _GROUPS.values() for name, summary in group.items()}
_MODULES = {"run": "run.command", "demo": "demo.command", "libvirt": "libvirt.command"}
"""The modules in this package that do not have the name of their subcommand."""

COLLECTION_PAUSED = object()
"""The context object with which `main` says that it has paused the garbage collection."""


class _Group(AdvisingGroup):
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
        command = getattr(
            import_module(f"distjob.cli.{_MODULES.get(cmd_name, cmd_name)}"), cmd_name
        )
        if not isinstance(command, click.Command):
            raise AssertionError(f"{cmd_name} is not a click command")
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:  # noqa: ARG002
        """List the subcommands in the help text without importing them."""
        width = max(map(len, _COMMANDS))
        formatter.write_paragraph()
        for heading, group in _GROUPS.items():  # without empty lines, to fit on one screen
            formatter.write_heading(heading)
            with formatter.indentation():
                formatter.write_dl([(name.ljust(width), text) for name, text in group.items()])
        formatter.write_text('For examples, see "distjob COMMAND --help", or try "distjob demo".')

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Complete subcommand names without importing them, then the group's options."""
        items = [
            CompletionItem(name, help=summary)
            for name, summary in _COMMANDS.items()
            if name.startswith(incomplete)
        ]
        return [*items, *click.Command.shell_complete(self, ctx, incomplete)]

    def invoke(self, ctx: click.Context) -> Any:
        arguments = list(ctx.args)  # those of the subcommand, which click removes
        try:
            return super().invoke(ctx)
        except DistjobError as error:
            # e.g. which VM failed, and which jobs were released
            notes = getattr(error, "__notes__", ())
            fail("; ".join((str(error), *notes)), exit_code(error))
        except click.UsageError as error:
            from distjob._util.redact import redacted  # imported late: --help needs no msgspec
            from distjob._util.scrub import scrubbed

            # click quotes a store's address that lacks its --store.
            hidden = message = error.format_message()
            for argument in arguments:
                hidden = hidden.replace(argument, redacted(argument))
            hidden = scrubbed(re.sub(r"(?s)[A-Za-z]+://.*", lambda url: redacted(url[0]), hidden))
            if hidden != message:
                raise click.UsageError(hidden, error.ctx) from None
            raise
        except KeyboardInterrupt:
            fail("interrupted", 130)  # 128 + SIGINT, as shells report it


@click.group(cls=_Group, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(package_name="distjob-vm", prog_name="distjob")
@group_options
@click.pass_obj
def cli(obj: object) -> None:
    """Coordinate jobs on virtual machines between several controllers."""
    if obj is COLLECTION_PAUSED:  # click has imported the subcommand now, and runs it next
        # The modules so far stay until the exit, so no collection needs to visit their objects.
        # They must therefore clean up with `atexit`, not with the finalizer of a global variable.
        gc.freeze()
        gc.enable()
    log_to_stderr(0)
