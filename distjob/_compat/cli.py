"""Command lines of 0.1.0: ``run`` and ``adopt`` without ``--``, and ``abort --wait``."""

from __future__ import annotations

import shutil

import click


def print_deprecated(old: str, advice: str) -> None:
    """Print a deprecation notice, because Python hides DeprecationWarning in a command."""
    click.echo(f"distjob: DeprecationWarning: {old} is deprecated: {advice}", err=True)


def insert_separator(ctx: click.Context, args: list[str]) -> list[str]:
    """Return ``args`` with ``--`` before the command to run, or unchanged if that is ambiguous.

    A ``--`` before the VM is moved, if the VM is not an executable and the command is.

    It is ambiguous if a word of the command looks like an option, which could be distjob's, or if
    the first word could be another VM: it directly follows the VM and is not an executable.
    """
    params = ctx.command.get_params(ctx)
    arguments = [param for param in params if isinstance(param, click.Argument)]
    options_with_value = {
        name
        for param in params
        if isinstance(param, click.Option) and not (param.is_flag or param.count)
        for name in param.opts
    }
    # The indexes of the positional arguments before any ``--``.
    positions = []
    separator = args.index("--") if "--" in args else len(args)
    words = enumerate(args[:separator])
    for index, word in words:
        if word in options_with_value:
            next(words, None)
        elif not word.startswith("-"):
            positions.append(index)
    if rest := args[separator + 1 :]:
        # The number of distjob's own arguments that must be among the words after ``--``.
        missing = len(arguments) - len(positions)
        if not 0 < missing < len(rest) or shutil.which(rest[0]) or not shutil.which(rest[missing]):
            return args
        print_deprecated("-- before the VM", f"put -- before {rest[missing]!r}")
        return [*args[:separator], *rest[:missing], "--", *rest[missing:]]
    if separator < len(args) or len(positions) <= len(arguments):
        return args
    start = positions[len(arguments)]
    command = args[start:]
    may_be_vm = arguments[-1].nargs < 0 and start - 1 in positions and not shutil.which(command[0])
    if may_be_vm or any(word.startswith("-") and word != "-" for word in command):
        return args
    print_deprecated("a command without --", f"put -- before {command[0]!r}")
    return [*args[:start], "--", *command]
