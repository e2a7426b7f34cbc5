"""``distjob evict``: remove jobs by force.

Only the jobs that the user has confirmed are evicted, plus the steps of an evicted async job.

A step is a short job nested in an async (long) job. A slot is a place for one job on the VM; a
waiter has none. A ticket is the unique id of one job or request.
"""

from __future__ import annotations

import sys

import click

from distjob.cli.names import resolve
from distjob.cli.options import Source, store_options, vm_argument
from distjob.cli.output import (
    EX_USAGE,
    exit_on_signals,
    fail,
    mute_controller_warnings,
    mute_evictions,
    print_message,
    printable,
)
from distjob.cli.rows import describe_job
from distjob.client import connect
from distjob.protocol.status import JobStatus, VMStatus
from distjob.rules.jobs import Slot


@click.command()
@vm_argument()
@click.option(
    "--slot",
    type=click.Choice([slot.value for slot in Slot]),
    help="Evict the holder of this slot.",
)
@click.option("--ticket", metavar="ID", help='Evict one job (see "distjob status").')
@click.option("--all", "evict_all", is_flag=True, help="Evict all holders and waiters.")
@click.option("--reason", default="", help="The reason, which is passed to evicted waiters.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@store_options
def evict(
    *,
    vm: str,
    slot: str | None,
    ticket: str | None,
    evict_all: bool,
    reason: str,
    yes: bool,
    source: Source,
) -> None:
    """Remove jobs from VM by force, when their holder is unreachable or must not continue.

    \b
        distjob evict vm-42 --slot sync

    The holder may still be changing the VM, which only a guard can prevent: stop it first if you
    can. The holder is notified immediately that its lease is lost. Evicting an async job also
    evicts its steps. An evicted waiter gets an error that says who evicted it and why. A job whose
    session has ended needs no eviction: the next request removes it.

    Lists the jobs and asks for confirmation, unless you give --yes. Without a terminal, --yes is
    required.

    Exit codes: 0 on success; 1 if nothing was evicted.
    """
    if (slot is not None) + (ticket is not None) + evict_all != 1:
        raise click.UsageError("give exactly one of --slot, --ticket and --all")
    mute_evictions()
    mute_controller_warnings()
    with exit_on_signals(), connect(source) as client:
        vm = resolve(client, vm)
        selected = _select_jobs(client.status(vm), slot, ticket)
        if not selected:
            fail(f"VM {vm!r}: there is nothing to evict: {_describe_no_match(slot, ticket)}", 1)
        if not yes:
            _confirm(vm, selected)
            if granted := _granted_since(selected, client.status(vm)):
                fail(
                    f"VM {vm!r}: nothing was evicted: {granted.job} of {granted.controller} was"
                    " waiting and holds the VM now. Repeat the command to evict it",
                    1,
                )
        evicted = client.evict(vm, [job.ticket for job in selected], reason=reason)
    evicted_tickets = {job.ticket for job in evicted}
    for job in evicted:
        description = (
            describe_job(_status_before_eviction(job, selected))
            if yes
            else f"{job.job} of {job.controller}"
        )
        click.echo(printable(f"evicted: {description}"))
    for job in selected:
        if job.ticket not in evicted_tickets:
            print_message(f"VM {vm!r}: {job.job} (ticket {job.ticket}) had already ended")
    if not evicted:
        fail(f"VM {vm!r}: nothing was evicted", 1)


def _select_jobs(status: VMStatus, slot: str | None, ticket: str | None) -> list[JobStatus]:
    """Return the jobs to evict, including the steps of a selected async job.

    A job that occupies two slots is returned once, with its first slot.
    """
    jobs = {job.ticket: job for job in reversed((*status.holders, *status.waiters))}
    if slot is not None:
        tickets = {job.ticket for job in status.holders if job.slot == slot}
    elif ticket is not None:
        tickets = {ticket}
    else:
        tickets = set(jobs)
    # ``long`` is the VM's async job, if it has one.
    if (async_job := status.long) is not None and async_job.ticket in tickets:
        tickets |= {job.ticket for job in jobs.values() if _is_step_of(async_job, job)}
    return [job for job in reversed(jobs.values()) if job.ticket in tickets]


def _is_step_of(async_job: JobStatus, job: JobStatus) -> bool:
    return job.session == async_job.session and job.job.startswith("nested step of ")


def _describe_no_match(slot: str | None, ticket: str | None) -> str:
    if slot is not None:
        return f"the {slot} slot is free"
    return "the VM is idle" if ticket is None else f"no job has the ticket {ticket!r}"


def _confirm(vm: str, selected: list[JobStatus]) -> None:
    """List the jobs and ask for confirmation. Exit if the user declines or there is no terminal."""
    click.echo(f"on VM {printable(repr(vm))}:")
    for job in selected:
        click.echo(f"  {printable(describe_job(job))}")
    if not sys.stdin.isatty():
        fail("nothing was evicted: stdin is not a terminal; give --yes to confirm", EX_USAGE)
    jobs = "this job" if len(selected) == 1 else f"these {len(selected)} jobs"
    if not click.confirm(f"Evict {jobs} by force?", default=False):
        fail("nothing was evicted", 1)


def _granted_since(selected: list[JobStatus], current: VMStatus) -> JobStatus | None:
    """Return a job that was shown as waiting and has been granted since."""
    waiting = {job.ticket for job in selected if job.slot is None}
    return next((job for job in current.holders if job.ticket in waiting), None)


def _status_before_eviction(job: JobStatus, selected: list[JobStatus]) -> JobStatus:
    """Return the job's status from before the eviction, which includes its session's liveness.

    A step that began after that status was read is returned unchanged.
    """
    return next((seen for seen in selected if seen.ticket == job.ticket), job)
