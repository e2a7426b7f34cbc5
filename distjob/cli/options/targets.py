"""The arguments and options that select a VM, a resource or a job."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import click

from distjob.cli.options.completion import complete_vms
from distjob.cli.options.types import F, Line

LITERAL = "distjob.literal"
"""The key of ``--literal`` in ``Context.meta``."""


def _remember_literal(context: click.Context, _: click.Parameter, literal: bool) -> None:
    context.meta[LITERAL] = literal


literal_option = click.option(
    "--literal",
    is_flag=True,
    envvar="DISTJOB_LITERAL",
    show_envvar=True,
    expose_value=False,
    callback=_remember_literal,
    help=(
        "Do not resolve a guest's libvirt name to its UUID. For a name that neither libvirt nor a"
        " placement knows, that lookup can read every busy VM."
    ),
)


def resource_option(text: str) -> Callable[[F], F]:
    """Return a decorator that adds the flag ``--resource``, with the help ``text``."""
    return click.option("--resource", "--resources", "resource", is_flag=True, help=text)


def vm_argument() -> Callable[[F], F]:
    """Return a decorator that adds the argument VM, with shell completion, and ``--literal``."""
    argument = click.argument("vm", shell_complete=complete_vms)
    return lambda command: argument(literal_option(command))


def vms_argument() -> Callable[[F], F]:
    """Return a decorator that adds the argument [VM]...: any number of distinct VM names."""

    def reject_duplicates(ctx: click.Context, param: click.Parameter, vms: tuple[str, ...]) -> Any:
        for vm in vms:
            if vms.count(vm) > 1:
                raise click.BadParameter(f"{vm!r} is given more than once", ctx, param)
        return vms

    argument = click.argument(
        "vms",
        metavar="[VM]...",
        nargs=-1,
        callback=reject_duplicates,
        shell_complete=complete_vms,
    )
    return lambda command: argument(literal_option(command))


ticket_option = click.option(
    "--ticket",
    type=Line(),
    metavar="ID",
    help='Act only on the job with this ticket (see "distjob status").',
)
"""Restricts a command to the job with this id, in case another has begun since the user looked."""
