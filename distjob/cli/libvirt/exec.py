"""``distjob libvirt exec``: run a command whose Python processes call libvirt under jobs.

The command replaces this process, so it gets the signals and gives the exit code itself. Its
environment makes each Python run ``startup/_distjob_exec.py``, which reads the variables set here.
"""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

import click

from distjob._virt.keepalive import KeepAlive, parse_keepalive
from distjob.cli.libvirt.reach import unreachable_part
from distjob.cli.options.store import Source, source_origin, store_options
from distjob.cli.output import EX_CONFIG, fail, print_message
from distjob.cli.run.watchdog import restore_locale
from distjob.config._selection import load_selected
from distjob.errors import BadRequest

_REFUSED = "no store is named, so changing calls will be refused"
STARTUP = Path(__file__).resolve().parents[1] / "startup"
_STORE, _KEEPALIVE = "DISTJOB_EXEC_STORE", "DISTJOB_EXEC_KEEPALIVE"


def _parse_pair(_ctx: click.Context, _param: click.Parameter, text: str | None) -> KeepAlive | None:
    if text is None:
        return None
    try:
        return parse_keepalive([int(part) for part in text.split(",")])
    except (ValueError, BadRequest):
        raise click.BadParameter(
            "expected the daemon's keepalive_interval and keepalive_count, two integers above 0"
            f" such as 1,3; got {text!r}"
        ) from None


@click.command("exec", context_settings={"allow_interspersed_args": False})
@click.option(
    "--keepalive",
    metavar="INTERVAL,COUNT",
    callback=_parse_pair,
    help="The keepalive_interval and keepalive_count of libvirt's daemon, which then refuses the"
    " calls of a process that stalled until its job expired.",
)
@store_options
@click.argument("command", nargs=-1, required=True, metavar="-- COMMAND...")
def exec_(command: tuple[str, ...], keepalive: KeepAlive | None, source: Source) -> None:
    """Run a Python program, and put each of its changing libvirt calls under a job.

    \b
        distjob libvirt exec -- virt-xml web-1 --edit --vcpus 4

    This applies to every Python process below COMMAND, from its import of libvirt. If no store is
    named, or that Python cannot import distjob, its changing calls are refused.

    COMMAND runs in place of this process. It and its children get the options in DISTJOB_CONFIG,
    DISTJOB_EXEC_STORE and DISTJOB_EXEC_KEEPALIVE.

    It does not reach programs in other languages (virsh, Go), commands behind sudo, "python -I", or
    another host. Use "distjob run" for those.

    Exit codes: that of COMMAND; 78 if the settings are invalid; 126 if COMMAND cannot be executed;
    127 if it is not found.
    """
    environment = dict(os.environ)
    if source_origin(click.get_current_context()) == "DISTJOB_CONFIG":
        source = environment.get(_STORE) or source  # the --store of an enclosing exec
    if source is None:
        print_message(f"{_REFUSED}; use --config, --store or DISTJOB_CONFIG")
    else:
        _check_settings(source, keepalive)
    if isinstance(source, Path):  # the program may change its directory
        environment["DISTJOB_CONFIG"] = str(source.absolute())
        environment.pop(_STORE, None)
    elif source is not None:
        environment[_STORE] = source
    if keepalive is not None:
        environment[_KEEPALIVE] = ",".join(map(str, keepalive))
    others = environment.get("PYTHONPATH")
    environment["PYTHONPATH"] = f"{STARTUP}{os.pathsep}{others}" if others else str(STARTUP)
    if reason := unreachable_part(command):
        print_message(f'warning: {reason}, so its calls take no job; use "distjob run" for it')
    _replace_process(command, environment)


def _check_settings(source: Source, keepalive: KeepAlive | None) -> None:
    """Exit with the error that each changing call would otherwise raise."""
    settings = load_selected(source)
    if keepalive is not None:
        try:
            keepalive.check_ttl(settings.session.ttl)
        except BadRequest as error:
            fail(str(error), EX_CONFIG)


def _replace_process(command: tuple[str, ...], environment: dict[str, str]) -> None:
    """Execute ``command``, without the changes that Python made to this process at its start."""
    if sys.platform.startswith("linux"):
        restore_locale(environment)
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvpe(command[0], command, environment)  # noqa: S606  the user's command
    except (FileNotFoundError, NotADirectoryError, ValueError):
        fail(f"cannot run {command[0]!r}: not found", 127)
    except OSError as error:
        fail(f"cannot run {command[0]!r}: {error.strerror}", 126)
