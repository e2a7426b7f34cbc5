"""``distjob evict``: remove jobs by force.

Only the jobs that the user has confirmed are evicted, plus the nested jobs of an evicted async job.
"""

from __future__ import annotations

import sys

import click

from distjob.cli.names import resolve, uuid_hint
from distjob.cli.options.store import Source, store_options
from distjob.cli.options.targets import resource_option, vm_argument
from distjob.cli.options.types import Line
from distjob.cli.output import (
    EX_USAGE,
    closing_client,
    exit_on_signals,
    fail,
    mute_controller_warnings,
    mute_evictions,
    print_message,
    print_result,
    printable,
)
from distjob.cli.output.rows import Status, describe_job, describe_subject
from distjob.rules.jobs import Job, Slot
from distjob.rules.messages import status_title
from distjob.rules.status import JobStatus, VMStatus, parse_job
from distjob.sync.client import Client, connect


@click.command()
@vm_argument()
@resource_option("The argument is the name of a resource.")
@click.option(
    "--slot",
    type=click.Choice([slot.value for slot in Slot]),
    help="Evict the holder of this slot.",
)
@click.option("--ticket", type=Line(), metavar="ID", help='Evict one job (see "distjob status").')
@click.option("--all", "evict_all", is_flag=True, help="Evict all holders and waiters.")
@click.option("--reason", default="", help="The reason, which is passed to evicted waiters.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@store_options
def evict(
    *,
    vm: str,
    resource: bool,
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
        distjob evict --resource host-a/out --ticket "$TICKET"

    The holder may still be changing the VM, which only a guard can prevent: stop it first if you
    can. The holder is notified immediately that its lease is lost. Evicting an async job also
    evicts its nested jobs. An evicted waiter's error says who evicted it and why. A job whose
    session has ended needs no eviction: the next request removes it.

    --ticket and --all also cancel the VM's waiting requests with limits.

    With --resource, VM is the name of a resource. The holder of an evicted permit loses its lease,
    and with it the job that it began together with that permit.

    Lists the jobs and asks for confirmation, unless you give --yes. Without a terminal, --yes is
    required.

    Exit codes: 0 on success; 1 if nothing was evicted, or a waiter has begun meanwhile.
    """
    if resource and (slot is not None or (ticket is not None) == evict_all):
        raise click.UsageError("with --resource, give either --ticket or --all")
    if (slot is not None) + (ticket is not None) + evict_all != 1:
        raise click.UsageError("give exactly one of --slot, --ticket and --all")
    mute_evictions()
    mute_controller_warnings()
    with exit_on_signals(), closing_client(connect(source)) as client:
        name = vm if resource else resolve(client, vm, ticket=ticket)
        read = client.resource if resource else client.status
        status = read(name)
        subject, selected = describe_subject(status), _select_jobs(status, slot, ticket)
        if not selected:
            cause = _describe_no_match(status, slot, ticket)
            hint = "" if resource else _resource_hint(client, vm) or uuid_hint(client, name)
            fail(f"{subject}: there is nothing to evict: {cause}{hint}", 1)
        if not yes:
            _confirm(subject, selected)
            if granted := _granted_since(selected, read(name)):
                fail(
                    f"{subject}: nothing was evicted: {granted.job} of {granted.controller} was"
                    f" waiting and holds {'a permit' if resource else 'the VM'} now. Repeat the"
                    " command to evict it",
                    1,
                )
        remove = client.evict_resource if resource else client.evict
        # A lasting ticket selects the job even if a worker or a step has adopted it meanwhile.
        tickets = [ticket if ticket == _lasting_ticket(job) else job.ticket for job in selected]
        evicted = remove(name, tickets, reason=reason)
        # Only the earlier status shows whether a session was alive. It lacks a new nested job.
        before = {job.ticket: job for job in selected}
        for job in evicted:  # before the next read, which can fail
            description = (
                describe_job(before.get(job.ticket, job))
                if yes
                else f"{status_title(job)} of {job.controller}"
            )
            click.echo(printable(f"evicted: {description}"))
        evicted_tickets = set(map(_lasting_ticket, evicted))
        missed = [job for job in selected if _lasting_ticket(job) not in evicted_tickets]
        after = read(name) if missed else status
    changes = _describe_changes(missed, after)
    for job, change in zip(missed, changes, strict=True):
        if change:
            fate = f"{change}. Repeat the command to evict it"
        elif job.slot is None:  # it may wait for another resource, or run on its VM
            fate = "had already left the queue"
        else:
            fate = "had already ended"
        print_message(f"{subject}: {status_title(job)} (ticket {job.ticket}) {fate}")
    if any(changes) or not evicted:
        fail(f"{subject}: {'not every job' if evicted else 'nothing'} was evicted", 1)


def _describe_changes(missed: list[JobStatus], after: Status) -> list[str]:
    """Say how each job that was not evicted continues with another ticket, or "" if it is gone."""
    lasting = set(map(_lasting_ticket, after.holders))
    running = {(holder.session, holder.job, holder.api) for holder in after.holders}

    def describe(job: JobStatus) -> str:
        if job.slot is not None:
            return "has had a new owner since" if _lasting_ticket(job) in lasting else ""
        # The job of a request with limits has another ticket than the request had while it waited.
        return "is running now" if (job.session, job.job, job.api) in running else ""

    return list(map(describe, missed))


def _select_jobs(status: Status, slot: str | None, ticket: str | None) -> list[JobStatus]:
    """Return the jobs to evict, including the nested jobs of a selected async job.

    A job that occupies two slots is returned once, with its first slot.
    """
    jobs = {job.ticket: job for job in reversed((*status.holders, *status.waiters))}
    if slot is not None:
        tickets = {job.ticket for job in status.holders if job.slot == slot}
    elif ticket is not None:
        tickets = {
            ticket,
            *(job.ticket for job in status.holders if _lasting_ticket(job) == ticket),
        }
    else:
        tickets = set(jobs)
    # ``long`` is the VM's async job, if it has one.
    async_job = status.long if isinstance(status, VMStatus) else None
    if async_job is not None and async_job.ticket in tickets:
        tickets |= {job.ticket for job in jobs.values() if _is_nested_in(async_job, job)}
    return [job for job in reversed(jobs.values()) if job.ticket in tickets]


def _lasting_ticket(job: JobStatus) -> str:
    """Return the ticket from ``accept`` or ``reserve``, or else the job's only one."""
    state = job.accepted or job.reservation
    return state.ticket if state else job.ticket


def _is_nested_in(async_job: JobStatus, job: JobStatus) -> bool:
    return job.session == async_job.session and parse_job(job.job).job is Job.ASYNC_NESTED


def _resource_hint(client: Client, name: str) -> str:
    return "" if client.resource(name).idle else ". For the resource of this name, give --resource"


def _describe_no_match(status: Status, slot: str | None, ticket: str | None) -> str:
    if slot is not None:
        return f"the {slot} slot is free"
    if ticket is not None:
        hint = "" if isinstance(status, VMStatus) else "; a permit has a ticket of its own"
        return f"no job has the ticket {ticket!r}{hint}"
    return "the VM is idle" if isinstance(status, VMStatus) else "the resource is idle"


def _confirm(subject: str, selected: list[JobStatus]) -> None:
    """List the jobs and ask for confirmation. Exit if the user declines or there is no terminal."""
    print_result(f"on {subject}:")
    for job in selected:
        click.echo(f"  {printable(describe_job(job))}")
    if not sys.stdin.isatty():
        fail("nothing was evicted: stdin is not a terminal; give --yes to confirm", EX_USAGE)
    jobs = "this job" if len(selected) == 1 else f"these {len(selected)} jobs"
    if not click.confirm(f"Evict {jobs} by force?", default=False):
        fail("nothing was evicted", 1)


def _granted_since(selected: list[JobStatus], current: Status) -> JobStatus | None:
    """Return a job that was shown as waiting and has been granted since."""
    waiting = {job.ticket for job in selected if job.slot is None}
    return next((job for job in current.holders if job.ticket in waiting), None)
