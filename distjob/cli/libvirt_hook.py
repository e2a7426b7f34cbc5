"""``distjob libvirt hook``: the requests to the store that deploy/libvirt/distjob-hook needs.

Usage: ``distjob libvirt hook OPERATION UUID NAME``, with the hook's settings in the environment.
The operations are ``start``, ``incoming`` (the start of a live migration's target), ``reconnect``
(libvirt has found a running guest) and ``release``. The first three claim the guest: they record in
the store that this host runs it. ``release`` removes that claim.

The verdict, ``allow`` or ``refuse``, is printed on stdout before the client is closed, so that a
store that fails afterwards cannot change it. No verdict means that the store was unreachable.

Every start of a guest waits for this module, so it does not import click.
"""

from __future__ import annotations

import logging
import os
import socket
import sys
from collections.abc import Mapping, Sequence
from shlex import quote

from distjob.client import Client, connect
from distjob.errors import ConfigError, DistjobError, RecordError, WrongHost
from distjob.placement.host import Host
from distjob.rules.status import JobStatus
from distjob.rules.ticket import Left

_OPERATIONS = ("start", "incoming", "reconnect", "release")
# The jobs whose holder may start a guest, as `JobStatus.job` names them.
_START_JOBS = frozenset(
    (
        "async start",
        "async migration out",
        "async migration in",
        "async snapshot",  # libvirt starts QEMU to delete an external snapshot of a stopped guest
        "async maintenance",
        "modify",
        "modify + agent query",
        "modify + agent modify",
    )
)


def main(arguments: Sequence[str], source: str | os.PathLike[str] | None = None) -> int:
    """Run the operation, print the verdict, and return the exit code."""
    if len(arguments) != 3 or arguments[0] not in _OPERATIONS:
        _print_error(f"usage: distjob libvirt hook {'|'.join(_OPERATIONS)} UUID NAME")
        return 2
    # libvirt puts stderr into its error message, where warnings about the store would mislead.
    logging.getLogger("distjob").setLevel(logging.ERROR)
    try:
        if source is None and os.environ.get("DISTJOB_CONFIG") == "":  # a warning would not show
            raise ConfigError("DISTJOB_CONFIG is empty")
        with connect(source) as client:
            refusal = _run(client, *arguments)
            if refusal:
                _print_error(refusal)
            print("refuse" if refusal else "allow", flush=True)
    except DistjobError as error:
        advice = "; check DISTJOB_CONFIG in the hook's distjob.conf"
        _print_error(f"{error}{advice if isinstance(error, ConfigError) else ''}")
        if isinstance(
            error, ConfigError | RecordError
        ):  # only an outage may admit a guest unchecked
            print("refuse", flush=True)
        return 1
    return int(bool(refusal))


def host_name(settings: Mapping[str, str]) -> str:
    """Return the name under which this host claims guests, given the hook's settings.

    Raises:
        ConfigError: The host has no name of its own. Hosts that share a name would admit each
            other's guests.
    """
    if name := settings.get("DISTJOB_HOST"):
        return name
    name = socket.gethostname()
    if name.partition(".")[0] in ("", "localhost", "(none)"):
        raise ConfigError(
            f"the host name {name!r} is not unique; set DISTJOB_HOST in the hook's distjob.conf"
        )
    return name


def _run(client: Client, operation: str, vm: str, name: str) -> str:
    """Run the operation. Return the reason for a refusal, or an empty string."""
    starts = operation in ("start", "incoming")
    needs_job = starts and os.environ.get("DISTJOB_HOOK_REQUIRE_JOB") != "no"
    if needs_job and not any(map(_allows_start, client.status(vm).holders)):
        return (
            f"no job is held that allows starting {quote(name)} ({vm}). Start it through a"
            " controller that uses distjob, or run:"
            f" distjob run --async start {quote(vm)} -- virsh start {quote(vm)}"
        )
    if os.environ.get("DISTJOB_HOOK_PLACEMENT") == "no":
        return ""
    try:
        host = Host(client, host_name(os.environ))
        if starts:
            host.start(vm, name, incoming=operation == "incoming")
        elif operation == "reconnect":
            host.confirm(vm, name)
        else:
            host.release(vm)
    except (WrongHost, ConfigError) as error:
        return str(error)
    return ""


def _allows_start(job: JobStatus) -> bool:
    """Return whether a guest may start under ``job``.

    ``distjob hold`` makes a maintenance job without an owner, so that job needs no live session.
    """
    on_hold = job.job == "async maintenance" and job.left is Left.DETACHED
    return on_hold or (job.alive and job.job in _START_JOBS)


def _print_error(text: str) -> None:
    print(f"distjob: {text}", file=sys.stderr, flush=True)
