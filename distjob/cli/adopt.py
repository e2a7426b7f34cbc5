"""``distjob adopt`` and ``discard``: async jobs that have no owner.

It decides that an adopted job is ended only by a command that succeeded; whatever else happens, it
is left to the next.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager

import click

from distjob.cli.options import (
    Runs,
    Source,
    Words,
    stop_options,
    store_options,
    ticket_option,
    vm_argument,
)
from distjob.cli.output import mute_evictions, mute_for_readers, printable, say, terminable
from distjob.cli.rows import facts_of
from distjob.cli.run.execute import check_system, connected, hold, inherited_descriptors
from distjob.cli.run.watchdog import Policy
from distjob.client import connect
from distjob.config import load
from distjob.errors import DistjobError
from distjob.lease import AsyncJobLease
from distjob.rules.jobs import AsyncJob


@click.command(cls=Runs)
@vm_argument()
@click.argument("kind", type=Words(AsyncJob))
@ticket_option
@stop_options
@click.option("--api", default="", help="What you do; those who wait see it.")
@store_options
def adopt(
    *,
    vm: str,
    kind: str,
    command: tuple[str, ...],
    ticket: str | None,
    kill_after: float,
    leave_running: bool,
    api: str,
    source: Source,
) -> None:
    """Take over VM's async job of type KIND, and run COMMAND as its owner.

    \b
        distjob adopt vm-42 migration-out -- ./finish-migration.sh vm-42

    The job must have no owner: see "distjob ls --orphans". COMMAND runs as under "distjob run". It
    also gets DISTJOB_PHASE, DISTJOB_PROGRESS and DISTJOB_ABORT: what the last owner has said, and
    why somebody has asked the job to stop.

    If COMMAND exits with 0, the job ends. Otherwise the job is detached again, and keeps its phase.

    Exit code: as "distjob run"; 1 if there is no such job, or not the one of --ticket, or if its
    owner lives.
    """
    check_system()
    descriptors = inherited_descriptors()
    settings = load(source)
    with terminable(), connected(settings) as client:
        lease = client.adopt(vm, AsyncJob(kind), ticket=ticket, api=api)
        with _left_to_the_next(lease):
            progress, abort = lease.progress, lease.abort_requested
            code = hold(
                client,
                lease,
                command,
                settings=settings,
                finish=lambda code: _finish(lease, code),
                policy=Policy(kill_after=kill_after, leave_running=leave_running),
                descriptors=descriptors,
                DISTJOB_PHASE=lease.phase,
                DISTJOB_PROGRESS="" if progress is None else f"{progress.done:.12g}",
                DISTJOB_ABORT="" if abort is None else abort.reason or "no reason given",
            )
    sys.exit(code)


def _finish(lease: AsyncJobLease, code: int) -> None:
    if code == 0:
        lease.end()
    else:
        _detach(lease, f"the command's exit code is {code}")


@contextmanager
def _left_to_the_next(lease: AsyncJobLease) -> Iterator[None]:
    """Closing the client would end a job that is not kept for the next."""
    try:
        yield
    finally:
        if not lease.ended and not lease.lost:
            try:
                _detach(lease, "it did not come to its end")
            except DistjobError as error:
                say(str(error))


def _detach(lease: AsyncJobLease, why: str) -> None:
    lease.detach()
    text = f"VM {lease.vm!r}: {lease.job} (token {lease.token}) is detached again: {why}"
    say(f"{text}. Adopt or discard it")


@click.command()
@vm_argument()
@ticket_option
@store_options
def discard(vm: str, ticket: str | None, source: Source) -> None:
    """End VM's async job if it has no owner, or end a hold.

    Its steps end, too. This does not undo the job's work: look at "distjob status VM" first.

    To stop a job whose owner lives, use "distjob abort". To take any job away by force, use
    "distjob evict".

    Exit code 0; 1 if no async job runs, or not the one of --ticket, or if its owner lives.
    """
    mute_evictions()
    mute_for_readers()
    with terminable(), connect(source) as client:
        gone = client.discard(vm, ticket=ticket)
    click.echo(printable(f"VM {vm!r}: discarded: {facts_of(gone)}"))
