"""``distjob libvirt``: the commands that run on a libvirt host, beside the hook.

The hook is the script that libvirt calls when a guest starts or stops. It maintains the host's
claims: entries in the store that say that this host runs a guest.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import click

from distjob._util import clock
from distjob.cli import libvirt_hook
from distjob.cli.options import Source, group_options, store_options
from distjob.cli.output import (
    EX_CONFIG,
    EX_DATAERR,
    EX_IOERR,
    EX_TEMPFAIL,
    exit_on_signals,
    fail,
    mute_controller_warnings,
    mute_evictions,
    print_message,
    printable,
)
from distjob.client import connect
from distjob.placement.host import Host
from distjob.store import Guarantees

if TYPE_CHECKING:
    from distjob.libvirt.placement import SyncReport

HOOK_SETTINGS = Path("/etc/libvirt/hooks/distjob.conf")
# As in the hook: -a exports every variable that the file sets, and -e stops at a line that fails.
_READ_SETTINGS = r"""
read_settings() {
    lines=$(sed 's/^\xef\xbb\xbf//; s/\r$//' "$0")
    eval "$lines
    true"
}
read_settings >&2
exec env -0
"""
EX_DUPLICATED = 3
METRICS = """\
# HELP distjob_placement_duplicated_guests Guests of this host that another host also claims.
# TYPE distjob_placement_duplicated_guests gauge
distjob_placement_duplicated_guests {duplicated}
# HELP distjob_placement_sync_timestamp_seconds When distjob libvirt sync last finished.
# TYPE distjob_placement_sync_timestamp_seconds gauge
distjob_placement_sync_timestamp_seconds {now:.0f}
"""


@click.group()
@group_options
def libvirt() -> None:
    """Keep the store in step with a libvirt host."""


@libvirt.command(hidden=True, context_settings={"allow_interspersed_args": False})
@click.argument("arguments", nargs=-1)
@store_options
def hook(arguments: tuple[str, ...], source: Source) -> None:
    """Run libvirt's hook. Only deploy/libvirt/distjob-hook calls this."""
    libvirt_hook.main(arguments, source)


@libvirt.command()
@click.option(
    "--connect",
    "uri",
    default="qemu:///system",
    show_default=True,
    metavar="URI",
    help="The host's libvirt daemon.",
)
@click.option("--host", metavar="NAME", help="The host's name. Default: that of its hook.")
@click.option(
    "--hook-settings",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    metavar="FILE",
    help=f"The hook's settings. Default: {HOOK_SETTINGS}.",
)
@click.option(
    "--metrics-file",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Write metrics for node_exporter's textfile collector.",
)
@store_options
def sync(
    uri: str,
    host: str | None,
    hook_settings: Path | None,
    metrics_file: Path | None,
    source: Source,
) -> None:
    """Make this host's claims and orphaned jobs agree with libvirt.

    Claims the guests that are active on this host, and releases the host's claims on all others.
    Run it after installing the hook, at boot, and then periodically. It is safe beside starts and
    migrations, and never stops a guest.

    Also ends the orphaned jobs whose work libvirt has finished. For the others, it updates the
    progress and forwards an abort request to libvirt.

    The host's name and the store are those of the hook's settings, unless options give them.

    Exit codes: 0 on success; 3 if a guest of this host is also on another host; 65 if the placement
    of a guest is unreadable; 75 if the store or libvirt is unreachable.
    """
    if host is None and urlsplit(uri).hostname:
        raise click.UsageError("--connect names a remote host, so --host is needed")
    mute_controller_warnings()
    mute_evictions()
    settings = _read_hook_settings(hook_settings or HOOK_SETTINGS)
    host = libvirt_hook.host_name(settings) if host is None else host
    source = source or settings.get("DISTJOB_CONFIG") or None
    with exit_on_signals(), _open_libvirt(uri) as conn, connect(source) as client:
        from distjob.libvirt import Domains, placement

        _warn_about_store(client.guarantees)
        if settings.get("DISTJOB_HOOK_PLACEMENT") == "no":  # no hook would release the claims
            report = placement.SyncReport()
        else:
            report = placement.sync(Host(client, host), conn)
        _print_report(report)
        if metrics_file is not None:
            _write_metrics(metrics_file, report)
        for orphan in Domains(client).reconcile(conn):
            verb = "ended" if orphan.ended else "kept"
            name = orphan.job.labels.get("name", "")
            text = f"{verb} {orphan.job.job} of {name!r} ({orphan.vm}): {orphan.reason}"
            click.echo(printable(text))
    sys.exit(EX_DUPLICATED if report.duplicated else EX_DATAERR if report.unreadable else 0)


def _read_hook_settings(file: Path) -> dict[str, str]:
    """Return the environment after a shell has read ``file``, as the hook does."""
    if not file.exists():
        return dict(os.environ)
    shell = subprocess.run(  # noqa: S603  the file is the administrator's
        ["/bin/sh", "-aeuc", _READ_SETTINGS, file.absolute()],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        check=False,
    )
    if shell.returncode:
        fail(f"cannot read the hook's settings: {os.fsdecode(shell.stderr).strip()}", EX_CONFIG)
    pairs = (line.partition("=") for line in os.fsdecode(shell.stdout).split("\0"))
    return {name: value for name, _, value in pairs}


@contextmanager
def _open_libvirt(uri: str) -> Iterator[Any]:
    """Yield a connection. Exit with a message if libvirt-python is missing or libvirt fails."""
    try:
        import distjob.libvirt  # noqa: F401  its error says how to install libvirt-python
    except ModuleNotFoundError as error:
        fail(str(error), 1)
    import libvirt as api

    api.registerErrorHandler(lambda *_: None, None)  # by default, each error is printed too
    try:
        with closing(api.open(uri)) as conn:
            yield conn
    except api.libvirtError as error:
        fail(f"libvirt failed: {error}", EX_TEMPFAIL)


def idle_host_of(vm: str) -> tuple[str, str] | None:
    """Return the name and id of the daemon in ``LIBVIRT_DEFAULT_URI``, if the guest runs there.

    The result is None, too, if libvirt runs a job on the guest or cannot be asked.
    """
    if not (uri := os.environ.get("LIBVIRT_DEFAULT_URI")):
        return None
    try:
        from distjob.libvirt import evidence, hosts
    except ModuleNotFoundError:
        return None
    import libvirt as api

    api.registerErrorHandler(lambda *_: None, None)  # by default, each error is printed too
    try:
        with closing(api.openReadOnly(uri)) as conn:
            domain = conn.lookupByUUIDString(vm)
            idle = domain.UUIDString() == vm and hosts.state_of(domain) is evidence.State.ACTIVE
            return hosts.host_of(conn) if idle else None
    except api.libvirtError:
        return None


def _warn_about_store(guarantees: Guarantees) -> None:
    # `reach`: who can share the store. `durable`: its data survives a restart.
    if guarantees.reach != "network":
        print_message("other hosts cannot see the claims in this store; use a store with a server")
    elif not guarantees.durable:
        print_message(
            "this store can lose claims when it restarts, and a guest can then start twice until"
            " the next sync; see distjob doctor"
        )


def _print_report(report: SyncReport) -> None:
    for verb, placements in (("claimed", report.claimed), ("released", report.released)):
        for placement in placements:
            click.echo(printable(f"{verb} {placement.name!r} ({placement.vm})"))
    for placement in report.unreadable:
        print_message(placement.unreadable)
    for placement in report.duplicated:
        print_message(
            f"guest {placement.name!r} ({placement.vm}) is on the hosts"
            f" {' and '.join(map(repr, placement.hosts))}. Destroy all copies but one, or run"
            " distjob libvirt sync on a host that no longer runs it"
        )


def _write_metrics(file: Path, report: SyncReport) -> None:
    """Replace ``file`` atomically, so that a scrape never reads a part of it."""
    temporary = file.with_name(f"{file.name}.{os.getpid()}")
    try:
        temporary.write_text(METRICS.format(duplicated=len(report.duplicated), now=clock.wall()))
        temporary.replace(file)
    except OSError as error:
        fail(f"cannot write the metrics to {file}: {error.strerror}", EX_IOERR)
