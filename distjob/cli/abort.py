"""``distjob abort``: ask a long job to stop. Its owner decides."""

from __future__ import annotations

import click

from distjob.cli.options import Seconds, Source, store_options, ticket_option, vm_argument
from distjob.cli.output import mute_for_readers, printable, terminable
from distjob.client import connect
from distjob.protocol.status import JobStatus
from distjob.rules.messages import owner_name


@click.command()
@vm_argument()
@ticket_option
@click.option("--reason", default="", help="Why; the owner sees it.")
@click.option(
    "--wait", type=Seconds(), metavar="S", help="Deprecated. Wait until the job allows an abort."
)
@store_options
def abort(vm: str, ticket: str | None, reason: str, wait: float | None, source: Source) -> None:
    """Ask VM's async job to stop. Its owner learns it at once, and decides.

    It waits for nothing, not even for a step of the job. The first request counts. If the job has
    no owner, the request stays for the controller that adopts it.

    Exit code 0; 1 if no async job runs, or not the one of --ticket; 75 if the job admits no abort
    now, or the store can't be reached.
    """
    mute_for_readers()
    with terminable(), connect(source) as client:
        if wait is None:
            asked = client.abort(vm, ticket=ticket, reason=reason)
        else:
            from distjob._compat.abort import abort_waiting
            from distjob._compat.cli import print_deprecated

            print_deprecated("--wait", "use distjob run VM --job abort -- distjob abort VM")
            asked = abort_waiting(
                client, vm, ticket=ticket, reason=reason, api="distjob abort", wait=wait
            )
    click.echo(printable(f"VM {vm!r}: {_asked(asked)}"))


def _asked(job: JobStatus) -> str:
    who = f"{job.job} (token {job.token})"
    if job.abort is not None:
        why = f": {job.abort.reason}" if job.abort.reason else ""
        return f"{who} was asked to abort before, by {owner_name(job.abort.by)}{why}"
    owner = f"{job.controller} ({job.host}, pid {job.pid})"
    if job.left:
        return f"{who} is {job.left}, {owner} was its owner: whoever adopts it is asked to abort"
    return f"{who} of {owner} was asked to abort"
