"""``distjob libvirt agent``: run the service that answers the lock driver."""

from __future__ import annotations

from contextlib import closing, suppress
from functools import lru_cache, partial
from pathlib import Path

import click

from distjob.cli.options import Source, store_options
from distjob.cli.output import exit_on_signals, mute_controller_warnings, print_note
from distjob.client import connect
from distjob.errors import ConfigError
from distjob.hypervisor.identity import identify
from distjob.hypervisor.settings import SETTINGS_FILE, HostSettings, read_variables

host_option = click.option(
    "--host", metavar="NAME", help="The host's name. Default: that of its hook."
)
hook_settings_option = click.option(
    "--hook-settings",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    metavar="FILE",
    help=f"The hook's settings. Default: {SETTINGS_FILE}.",
)


@click.command()
@click.option(
    "--socket",
    "path",
    required=True,
    type=click.Path(dir_okay=False, readable=False, path_type=Path),
    metavar="PATH",
    help="The socket to create, as in the driver's qemu-distjob.conf.",
)
@host_option
@hook_settings_option
@store_options
def agent(path: Path, host: str | None, hook_settings: Path | None, source: Source) -> None:
    """Decide which guests may run, for libvirt's lock driver.

    The driver asks before a start and a migration, and before the resume of a copy that may be
    outdated. Running guests do not need the agent.

    "distjob libvirt setup --lock-driver" installs the driver, and this command as a service.

    Run it as the user of libvirt's daemon. It keeps its files in the folder PATH.state. The host's
    name and the store are those of the hook's settings, unless options give them.

    Exit codes: 0 after SIGTERM; 78 if a setting is wrong, or the socket cannot be created.
    """
    from distjob.hypervisor.agent import Agent

    mute_controller_warnings()
    settings = partial(_current_settings, hook_settings or SETTINGS_FILE)
    name = identify(settings(), host).name
    store = settings().store(source)
    with closing(Agent(path, host, settings, partial(connect, store), print_note)) as service:
        print_note(f"the agent of host {name!r} listens on {path}")
        with suppress(SystemExit), exit_on_signals():  # a signal is the usual way to stop it
            service.serve()


def _current_settings(file: Path) -> HostSettings:
    """Return the host's settings, which an operator may change during an outage."""
    try:
        content = file.read_bytes()
    except FileNotFoundError:
        content = None
    except OSError as error:
        raise ConfigError(f"cannot read {file}: {error.strerror}") from error
    return _settings_for(file, content)


@lru_cache(maxsize=1)
def _settings_for(file: Path, _content: bytes | None) -> HostSettings:
    settings = HostSettings(read_variables(file))
    if not settings.placement:
        raise ConfigError(
            "the lock driver needs the hook's claims; set DISTJOB_HOOK_PLACEMENT=yes in the hook's"
            " distjob.conf"
        )
    return settings
