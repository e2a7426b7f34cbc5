"""The parser and the options of the subcommands that run another program."""

from __future__ import annotations

import math

import click

from distjob.cli.options.types import F, Seconds


def stop_options(command: F) -> F:
    """Add ``--kill-after`` and ``--leave-running`` to a subcommand that runs another command."""

    def require_positive(
        _ctx: click.Context, _param: click.Parameter, value: float | None
    ) -> float:
        if value is not None and value <= 0:
            raise click.UsageError(f"--kill-after must be greater than 0, got {value:g}")
        # 0 stands for "not given"; the watchdog then applies its default.
        return value or 0.0

    leave_running = click.option(
        "--leave-running", is_flag=True, help="Do not wait for background processes."
    )
    kill_after = click.option(
        "--kill-after",
        type=Seconds(),
        metavar="S",
        callback=require_positive,
        help="Time from SIGTERM to SIGKILL. Default: a fifth of the TTL, but no SIGKILL after an"
        " abort. With any value, COMMAND is killed before the lease is lost.",
    )
    return kill_after(leave_running(command))


class WrapperCommand(click.Command):
    """A subcommand that runs another program, given after ``--``.

    The separator keeps the program's options from being parsed as distjob's. The arguments after it
    are passed to the callback as ``command``.
    """

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Require ``--`` followed by a command, except for help and shell completion."""
        own_args, has_separator, command = _split_at_separator(args)
        needs_command = (
            bool(args) and not ctx.resilient_parsing and not {"-h", "--help"} & {*own_args}
        )
        if needs_command and not has_separator:
            message = "put -- before the command: distjob ... VM ... -- COMMAND"
            raise click.UsageError(message, ctx)
        remaining = super().parse_args(ctx, own_args)
        if needs_command and not command:
            raise click.UsageError("missing command after --", ctx)
        ctx.params["command"] = command
        return remaining

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        """Append ``-- COMMAND...`` to the usage line."""
        return [*super().collect_usage_pieces(ctx), "-- COMMAND..."]


def _split_at_separator(args: list[str]) -> tuple[list[str], bool, tuple[str, ...]]:
    """Return the arguments before ``--``, whether ``--`` is present, and the arguments after it."""
    index = args.index("--") if "--" in args else len(args)
    return args[:index], index < len(args), tuple(args[index + 1 :])


def _check_hold(ctx: click.Context, _param: click.Parameter, seconds: float) -> float:
    if seconds <= 0:
        raise click.UsageError(f"--hold must be greater than 0, got {seconds:g}", ctx)
    return seconds


hold_option = click.option(
    "--hold",
    "max_hold",
    type=Seconds(),
    default=math.inf,
    callback=_check_hold,
    metavar="S",
    help="Stop COMMAND after S. Default: no time limit.",
)
