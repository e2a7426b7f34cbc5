"""``distjob status``: show the holders and waiters of VMs and resources, without taking a job."""

from __future__ import annotations

import sys
from collections.abc import Sequence

import click

from distjob.cli.filters import column_options, read_conflicts, read_statuses
from distjob.cli.names import uuid_hint
from distjob.cli.options.completion import complete_vms
from distjob.cli.options.store import Source, location_suffix, store_options
from distjob.cli.options.targets import literal_option, resource_option
from distjob.cli.output import mute_controller_warnings, print_message, print_note
from distjob.cli.output.jobs import exit_if_unreadable, print_jobs, shows_table
from distjob.cli.output.rows import describe_subject, name_of, table_key
from distjob.config._selection import load_selected
from distjob.limits.status import ResourceStatus
from distjob.rules.status import VMStatus
from distjob.sync.client import connect


@click.command()
@click.argument("vms", nargs=-1, metavar="[VM]...", shell_complete=complete_vms)
@literal_option
@resource_option("Show only resources; the arguments are their names.")
@column_options
@click.option("--json", "json_", is_flag=True, help='Print JSON (see "distjob schema status").')
@store_options
def status(
    *,
    vms: tuple[str, ...],
    resource: bool,
    source: Source,
    json_: bool,
    columns: Sequence[str],
    no_header: bool,
) -> None:
    """Show the holders and waiters of the given VMs, or of all busy VMs and resources.

    \b
        distjob status vm-42
        distjob status vm-42 --json

    A busy resource that has one of the given names is shown, too.

    This command is read-only. "session ended" means that the controller is dead: its job blocks
    nothing, and the next request removes it. "detached" and "orphaned" mean that an async job has
    no owner: it remains until it is adopted or discarded. Check the VM before you discard it.
    "waiting for a step" is normal for a reserved job.

    A guest that two hosts claim outside a migration is reported on stderr, with the remedy.

    To filter, sort or watch the jobs of many VMs, use "distjob ls".

    If stdout is not a terminal, the output is tab-separated, for scripts.

    "unreadable" means that the VM's record is corrupt, or was written by a newer distjob. The other
    VMs are still shown, and the exit code is 65.
    """
    mute_controller_warnings()
    settings = load_selected(source)
    with connect(settings) as client:
        statuses = read_statuses(
            client, vms, resource=resource, columns=columns, needs_guest_names=json_
        )
        conflicts = [] if resource else read_conflicts(client, statuses if vms else None)
        # The hint costs a scan, which a script that polls an idle VM must not pay.
        wants_hint = len(vms) == 1 and not resource and sys.stdout.isatty()
        hint = uuid_hint(client, name_of(statuses[0])) if wants_hint else ""
    if json_:
        from distjob.cli.output.json_format import status_json

        click.echo(status_json(statuses, conflicts))
    else:
        location = location_suffix(settings)
        if not vms and shows_table(columns, header=not no_header):
            statuses = sorted(statuses, key=table_key)
        if not print_jobs(statuses, columns, header=not no_header) and not vms:
            print_note(f"all {'resources' if resource else 'VMs'} are idle{location}")
        busy = {name_of(each) for each in statuses if not each.idle}
        for each in statuses:
            if name_of(each) not in busy:
                print_note(f"{describe_subject(each)} is idle{location}{hint}")
        if not shows_table(columns, header=not no_header):  # the default columns lack the reason
            _print_interruptions(statuses)
        if any(map(_has_abandoned_job, statuses)):
            print_note(
                "A job without an owner may have left its VM half changed, and its work may"
                ' continue. Check the VM before you run "distjob discard"'
            )
        for conflict in conflicts:
            print_message(conflict.message)
    exit_if_unreadable(statuses)


def _print_interruptions(statuses: Sequence[VMStatus | ResourceStatus]) -> None:
    for each in statuses:
        for job in each.holders:
            if job.interruption:
                subject = describe_subject(each)
                print_note(f"{subject}: {job.job} was interrupted: {job.interruption}")


def _has_abandoned_job(status: VMStatus | ResourceStatus) -> bool:
    """Return whether a VM's job has no owner, and waits for neither a worker nor an engine."""
    if not isinstance(status, VMStatus) or (job := status.long) is None:
        return False
    return job.left is not None and not (job.on_hold or job.accepted or job.reservation)
