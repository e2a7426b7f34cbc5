"""``distjob libvirt``: the commands that run on a libvirt host, beside the hook.

The hook is the script that libvirt calls when a guest starts or stops. It maintains the host's
claims: entries in the store that say that this host runs a guest.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn
from urllib.parse import urlsplit

import click

from distjob._util import clock
from distjob._util.names import SPELLING_WARNING
from distjob.cli.advice import AdvisingGroup
from distjob.cli.libvirt.agent import agent, hook_settings_option, host_option
from distjob.cli.libvirt.exec import exec_
from distjob.cli.libvirt.setup import setup
from distjob.cli.names import guest_name
from distjob.cli.options.store import Source, group_options, store_options
from distjob.cli.options.types import Line
from distjob.cli.output import (
    EX_DATAERR,
    EX_IOERR,
    EX_TEMPFAIL,
    exit_on_signals,
    fail,
    mute,
    mute_controller_warnings,
    mute_evictions,
    print_message,
    printable,
)
from distjob.config import Settings
from distjob.errors import DistjobError, RecordError
from distjob.hypervisor import deleted_guests, kept_off, late_starts, pending, saves, stopped
from distjob.hypervisor.daemons import SYSTEM, name_of_uri, settings_folder
from distjob.hypervisor.files import LIBVIRT
from distjob.hypervisor.hook import main as run_hook
from distjob.hypervisor.identity import identify, is_machine_of
from distjob.hypervisor.processes import living_at
from distjob.hypervisor.settings import SETTINGS_FILE, HostSettings, read_variables
from distjob.placement import virsh
from distjob.placement.conflicts import WHEN_TO_DESTROY, conflict_of, explain_stranded
from distjob.placement.host import Host
from distjob.placement.machines import Identity
from distjob.placement.rules import Placement
from distjob.rules.messages import status_title
from distjob.store import Guarantees
from distjob.sync.client import connect

if TYPE_CHECKING:
    from distjob.hypervisor.markers import Markers
    from distjob.libvirt._sync.placement import SyncReport

EX_DUPLICATED = 3
METRICS = {
    "duplicated_guests": "Guests of this host that another host also claims.",
    "leftover_claims": "Guests of this host with a claim that a migration has left.",
    "kept_off_guests": "Guests that are off after a refused or failed start at boot.",
    "sync_timestamp_seconds": "When distjob libvirt sync last finished.",
    "stranded_guests": "Guests of this host that a migration has left paused.",
}
_GAUGE = "# HELP {name} {help}\n# TYPE {name} gauge\n{name} {value}\n"


@click.group(cls=AdvisingGroup)
@group_options
def libvirt() -> None:
    """Put libvirt programs and hosts under distjob.

    \b
        distjob libvirt setup --config /etc/distjob/distjob.yaml --dry-run
    """


libvirt.add_command(agent)
libvirt.add_command(setup)
libvirt.add_command(exec_)


@libvirt.command(hidden=True, context_settings={"allow_interspersed_args": False})
@click.argument("arguments", nargs=-1)
@store_options
def hook(arguments: tuple[str, ...], source: Source) -> None:
    """Run libvirt's hook. Only its launcher calls this."""
    run_hook(arguments, source)


@libvirt.command()
@click.option(
    "--connect",
    "uri",
    type=Line(),
    default="qemu:///system",
    show_default=True,
    metavar="URI",
    help="The host's libvirt daemon.",
)
@host_option
@hook_settings_option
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

    \b
        distjob libvirt sync

    Claims the guests that are active on this host, and releases the host's claims on all others.
    Run it after installing the hook, at boot, and then periodically. It is safe beside starts and
    migrations, and never stops a guest.

    A guest whose process lives keeps its claim and is reported, even if libvirt shows it as off.

    Repeats the starts of libvirt's autostart and of libvirt-guests that an outage or a job delayed.

    With the lock driver, it resumes a stranded guest (one that a failed migration has left paused)
    as soon as no other copy can have run, and reports the guest until then.

    Also ends the orphaned jobs whose work libvirt has finished, unless a worker will continue them.
    For the others, it updates the progress and forwards an abort request to libvirt. It keeps and
    reports a maintenance block, or a block with a phase, because that may be half done.

    The host's name and the store are those of the hook's settings, unless options give them. sync
    ignores LIBVIRT_DEFAULT_URI and VIRSH_DEFAULT_CONNECT_URI, because they may name another host's
    daemon. A remote daemon needs --host besides --connect.

    With LIBVIRT_AUTOSTART=0, sync starts a stopped libvirt daemon only to repeat a pending start.
    It exits with 75 if guests are running while the daemon is stopped.

    Exit codes: 0 on success; 3 if a guest of this host is stranded, runs unknown to libvirt or was
    kept off after a boot, or another host also claims it outside a migration, or has the same name;
    65 if the placement of a guest is unreadable; 75 if the store or libvirt is unreachable. The
    exit code is also 3 if sync cannot tell whether a claimed guest has stopped, as on a remote
    host, and therefore keeps the claim.
    """
    remote = urlsplit(uri).hostname
    if host is None and remote:
        raise click.UsageError("--connect names a remote host, so --host is needed")
    mute_controller_warnings()
    mute_evictions()
    # A late start looks for a hold under other spellings of the UUID on purpose.
    mute(lambda record: record.msg is SPELLING_WARNING)
    settings = HostSettings(read_variables(hook_settings or SETTINGS_FILE))
    identity = Identity(host) if host and remote else identify(settings, host)
    store = settings.store(source)
    _import_libvirt()  # first, so that the daemon has little time to stop after the next check
    if stopped.must_not_connect(uri) and not late_starts.needs_daemon(settings):
        _sync_stopped(identity if settings.placement else None, store, metrics_file)
    with exit_on_signals(), _exit_if_unreadable(), _open_libvirt(uri) as conn, ExitStack() as stack:
        from distjob.libvirt import Domains
        from distjob.libvirt._long import orphans
        from distjob.libvirt._sync import placement

        daemon = name_of_uri(conn.getURI())
        state = None if remote else kept_off.state_of(settings, daemon)
        with (
            _starts_after_a_failure(settings, state, conn, metrics_file),
            _open_markers(conn, metrics_file) as markers,
        ):
            client = stack.enter_context(connect(store))
            _warn_about_store(client.guarantees)
            own = Host(client, identity, daemon)
            if not settings.placement:  # no hook would release the claims
                report = placement.SyncReport()
            else:
                _record_saves(own, conn)
                is_own = partial(is_machine_of, conn, remote) if remote else None
                processes = partial(living_at, conn.getURI(), LIBVIRT)
                report = placement.sync(own, conn, markers, is_own, processes)
        _print_report(report, identity.name)
        if state is not None:
            _print_starts(late_starts.repeat(settings, state, conn, own))
        guests = [] if remote else list(kept_off.find(settings, own, conn))
        for guest in guests:
            print_message(f"{guest.problem}; {guest.remedy}")
        off = sum(guest.is_fault for guest in guests)
        if metrics_file is not None:
            _write_metrics(metrics_file, kept_off_guests=off, **_metrics_of(report))
        for orphan in orphans.reconcile_host(Domains(client)._settings, conn):  # noqa: SLF001
            verb = "ended" if orphan.ended else "kept"
            name = orphan.job.labels.get("name") or guest_name(client, orphan.vm)
            text = f"{verb} {status_title(orphan.job)} of {name!r} ({orphan.vm}): {orphan.reason}"
            click.echo(printable(text))
        if state is not None:
            deleted_guests.clean_up(state, own, conn, _save_folder(own, conn))
    has_conflict = report.duplicated or report.leftover or report.stranded or report.errors
    if has_conflict or off:
        sys.exit(EX_DUPLICATED)
    sys.exit(EX_DATAERR if report.unreadable else 0)


@contextmanager
def _starts_after_a_failure(
    settings: HostSettings, state: Path | None, conn: Any, metrics_file: Path | None
) -> Iterator[None]:
    """Repeat or report the pending starts in ``state``, if the store fails in the block."""
    try:
        yield
    except DistjobError as error:
        if state is not None and pending.find(state):
            _print_starts(late_starts.repeat(settings, state, conn, error))
            guests = list(kept_off.find_in(state, None, conn))
            for guest in guests:
                print_message(f"{guest.problem}; {guest.remedy}")
            if metrics_file is not None:
                _write_metrics(metrics_file, kept_off_guests=len(guests))
        raise


def _print_starts(results: Iterable[late_starts.Result]) -> None:
    """Print each result when it is known."""
    for result in results:
        if result.problem:
            print_message(f"did not start guest {result.name!r} ({result.vm}): {result.problem}")
        else:
            click.echo(printable(f"started {result.name!r} ({result.vm})"))


def _sync_stopped(identity: Identity | None, store: Settings, metrics: Path | None) -> NoReturn:
    """Do the part of sync that needs no daemon. A host without an ``identity`` keeps no claims."""
    from distjob.libvirt._sync.placement import SyncReport

    report, kept = SyncReport(), list[Placement]()
    if identity is not None:
        try:
            with exit_on_signals(), connect(store) as client:
                report.released, kept = stopped.release_ended(Host(client, identity, SYSTEM))
        except DistjobError as error:
            error.add_note("the claims of ended guests stay until this host's next sync")
            raise
        except OSError as error:
            fail(f"cannot read {error.filename}: {error.strerror}", EX_IOERR)
        _print_report(report, identity.name)
    if kept:
        names = ", ".join(repr(placement.name) for placement in kept)
        fail(
            f"libvirt's daemon is stopped, and these guests may still run: {names}. Their claims"
            " stay until a later sync finds that they have ended",
            EX_TEMPFAIL,
        )
    if metrics is not None:  # guests can still be kept off: a daemon without guests exits when idle
        _write_metrics(metrics, **_metrics_of(report))
    sys.exit(0)


def _import_libvirt() -> None:
    try:
        import distjob.libvirt  # noqa: F401  its error says how to install libvirt-python
    except ModuleNotFoundError as error:
        fail(str(error), 1)


def _record_saves(host: Host, conn: Any) -> None:
    """Record the managed saves that the hook could not, before their claims are released."""
    import libvirt as api

    flags = api.VIR_CONNECT_LIST_DOMAINS_MANAGEDSAVE | api.VIR_CONNECT_LIST_DOMAINS_INACTIVE
    if domains := conn.listAllDomains(flags):
        folder = _save_folder(host, conn)
        for domain in domains:
            with suppress(RecordError):  # the hook reports it at the next start
                saves.record(host, folder, domain.UUIDString(), domain.name())


def _save_folder(host: Host, conn: Any) -> Path | None:
    return saves.folder_of(host.daemon, settings_folder(conn.getURI(), LIBVIRT))


@contextmanager
def _open_libvirt(uri: str) -> Iterator[Any]:
    """Yield a connection. Exit with a message if libvirt fails."""
    import libvirt as api

    api.registerErrorHandler(lambda *_: None, None)  # by default, each error is printed too
    try:
        with closing(api.open(uri)) as conn:
            yield conn
    except api.libvirtError as error:
        fail(f"libvirt failed: {error}", EX_TEMPFAIL)


@contextmanager
def _open_markers(conn: Any, metrics_file: Path | None) -> Iterator[Markers | None]:
    """Yield the daemon's markers. If the store fails in the block, report the stranded guests."""
    from distjob.hypervisor.driver_files import markers_of
    from distjob.libvirt._sync.stranded import MarkerSnapshot

    markers = markers_of(conn.getURI())
    try:
        yield markers
    except DistjobError:
        if markers is not None:
            domains = {domain.UUIDString(): domain for domain in conn.listAllDomains()}
            stranded = MarkerSnapshot(markers).stranded(domains.values())
            for vm in sorted(stranded):
                print_message(
                    f"guest {domains[vm].name()!r} ({vm}) is stranded: a migration has left it"
                    " paused, and its resume needs the store. Keep this copy, and make the"
                    " store reachable"
                )
            if metrics_file is not None:
                _write_metrics(metrics_file, stranded_guests=len(stranded))
        raise


@contextmanager
def _exit_if_unreadable() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.filename is None:
            raise
        fail(f"cannot read {error.filename}: {error.strerror}", EX_IOERR)


def idle_host_of(vm: str) -> tuple[str, str] | None:
    """Return the name and id of the daemon of `virsh.chosen_uri`, if the guest runs there.

    The result is None, too, if libvirt runs a job on the guest or cannot be asked.
    """
    if not (uri := virsh.chosen_uri()):
        return None
    try:
        from distjob.libvirt._long import evidence, hosts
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


def _print_report(report: SyncReport, host: str) -> None:
    for verb, placements in (
        ("claimed", report.claimed),
        ("released", report.released),
        ("resumed", report.resumed),
        ("removed the marker of", report.revoked),
    ):
        for placement in placements:
            click.echo(printable(f"{verb} {placement.name!r} ({placement.vm})"))
    for error in report.errors:
        print_message(error)
    for placement in report.stranded:
        print_message(explain_stranded(placement, host))
    for placement in report.unreadable:
        print_message(placement.unreadable)
    for placement in report.duplicated:
        if not placement.duplicated:
            print_message(
                f"guest {placement.name!r} ({placement.vm}) is also claimed by another libvirt"
                f" daemon of this host name. Run distjob libvirt sync for it. {WHEN_TO_DESTROY}"
            )
    duplicated = [placement for placement in report.duplicated if placement.duplicated]
    for conflict in filter(None, map(conflict_of, (*duplicated, *report.leftover))):
        print_message(conflict.message)


def _metrics_of(report: SyncReport) -> dict[str, int]:
    return {
        "duplicated_guests": len(report.duplicated),
        "leftover_claims": len(report.leftover),
        "stranded_guests": len(report.stranded),
        "sync_timestamp_seconds": round(clock.wall()),
    }


def _write_metrics(file: Path, **values: int) -> None:
    """Replace ``file`` atomically, so that a scrape never reads a part of it.

    The other metrics keep their values or stay absent, so that the timestamp ages in an outage.
    """
    temporary = file.with_name(f"{file.name}.{os.getpid()}")
    try:
        old = file.read_text(errors="replace") if file.exists() else ""
        known = dict(re.findall(r"(?m)^distjob_placement_(\w+) (\d+)$", old)) | values
        if "sync_timestamp_seconds" in values:
            known.setdefault("kept_off_guests", 0)
        text = "".join(
            _GAUGE.format(name=f"distjob_placement_{name}", help=help_, value=known[name])
            for name, help_ in METRICS.items()
            if name in known
        )
        temporary.write_text(text)
        temporary.replace(file)
    except OSError as error:
        fail(f"cannot write the metrics to {file}: {error.strerror}", EX_IOERR)
