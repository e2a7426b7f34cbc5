"""``distjob libvirt agent``: run the service that answers the lock driver."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import click

from distjob.cli.options.store import Source, store_options
from distjob.cli.options.types import InputPath, Line
from distjob.cli.output import mute_controller_warnings, print_note
from distjob.hypervisor.identity import identify
from distjob.hypervisor.settings import SETTINGS_FILE
from distjob.sync.client import connect

host_option = click.option(
    "--host", type=Line(), metavar="NAME", help="The host's name. Default: that of its hook."
)
hook_settings_option = click.option(
    "--hook-settings",
    type=InputPath(exists=True, dir_okay=False, path_type=Path),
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

    \b
        distjob libvirt agent --socket /run/distjob-agent/socket

    The driver asks before a start and a migration, and before the resume of a copy that may be
    outdated. Running guests do not need the agent.

    "distjob libvirt setup --lock-driver" installs the driver, and this command as a service.

    Run it as the user of libvirt's daemon. It keeps its files in the folder PATH.state. The host's
    name and the store are those of the hook's settings, unless options give them. Changed
    settings apply to the next call.

    Exit codes: 0 after SIGTERM; 78 if a setting is wrong, or the socket cannot be created.
    """
    from distjob.hypervisor.agent import Agent
    from distjob.hypervisor.current_settings import CurrentSettings

    mute_controller_warnings()
    current = CurrentSettings(hook_settings or SETTINGS_FILE, source)
    name = identify(settings := current.host(), host).name
    current.store(settings)
    await_signal = _catch_signals()
    service = Agent(path, host, current.host, connect, print_note, store_of=current.store)

    def stop_on_signal() -> None:
        await_signal()
        service.stop()

    with closing(service):
        threading.Thread(target=stop_on_signal, name="distjob-agent", daemon=True).start()
        print_note(f"the agent of host {name!r} listens on {path}")
        service.serve()
    os._exit(0)  # Python's cleanup would wait for the store of any client that is still in use


def _catch_signals() -> Callable[[], object]:
    """Catch SIGTERM and SIGHUP, and return a function that waits for a signal.

    The kernel may deliver a signal to any thread. Python's handler then does not run while the main
    thread waits in a system call, but the wakeup descriptor is written at once.
    """
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    signal.set_wakeup_fd(writer)
    for signum in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(signum) is not signal.SIG_IGN:  # nohup ignores SIGHUP
            signal.signal(signum, lambda *_: None)
    return lambda: os.read(reader, 1)
