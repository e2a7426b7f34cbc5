"""``distjob evict``: an operator takes jobs away by force.

It decides what is broken (exactly what it has shown, and the steps of what falls), and that
somebody has said yes to it.
"""

from __future__ import annotations

import sys

import click

from distjob.cli.options import Source, store_options, vm_argument
from distjob.cli.output import (
    EX_USAGE,
    fail,
    mute_evictions,
    mute_for_readers,
    printable,
    say,
    terminable,
)
from distjob.cli.rows import facts_of
from distjob.client import connect
from distjob.protocol.status import JobStatus, VMStatus
from distjob.rules.jobs import Slot


@click.command()
@vm_argument()
@click.option(
    "--slot", type=click.Choice([slot.value for slot in Slot]), help="The holder of this slot."
)
@click.option("--ticket", metavar="ID", help='One job: see "distjob status".')
@click.option("--all", "everybody", is_flag=True, help="All jobs, held or waiting.")
@click.option("--reason", default="", help="Why; those who wait and are refused see it.")
@click.option("--yes", is_flag=True, help="Do not ask.")
@store_options
def evict(
    *,
    vm: str,
    slot: str | None,
    ticket: str | None,
    everybody: bool,
    reason: str,
    yes: bool,
    source: Source,
) -> None:
    """Take jobs on VM away by force, if their holder can't be reached or must not go on.

    \b
        distjob evict vm-42 --slot sync

    The holder may still be changing the VM, and only a guard can refuse that: stop it first if you
    can. It learns at once that it has lost its lease. If you evict an async job, its steps go, too.
    A request that waits is refused, and told by whom and why. You need not evict a job whose
    session has ended: the next request removes it.

    Shows the jobs and asks first, unless you give --yes. Without a terminal it needs --yes.

    Exit code 0; 1 if nothing was evicted.
    """
    if (slot is not None) + (ticket is not None) + everybody != 1:
        raise click.UsageError("which job? give one of --slot, --ticket and --all")
    mute_evictions()
    mute_for_readers()
    with terminable(), connect(source) as client:
        shown = _chosen(client.status(vm), slot, ticket)
        if not shown:
            fail(f"VM {vm!r}: there is nothing to evict: {_what(slot, ticket)}", 1)
        if not yes:
            _ask(vm, shown)
            if started := _started(shown, client.status(vm)):
                said = f"{started.job} of {started.controller} was waiting and holds the VM now"
                fail(f"VM {vm!r}: nothing was evicted: {said}. Repeat the command to evict it", 1)
        broken = client.evict(vm, [job.ticket for job in shown], reason=reason)
    gone = {job.ticket for job in broken}
    for job in broken:
        facts = facts_of(_as_seen(job, shown)) if yes else f"{job.job} of {job.controller}"
        click.echo(printable(f"evicted: {facts}"))
    for job in shown:
        if job.ticket not in gone:
            say(f"VM {vm!r}: {job.job} (ticket {job.ticket}) had ended by itself")
    if not broken:
        fail(f"VM {vm!r}: nothing was evicted", 1)


def _chosen(found: VMStatus, slot: str | None, ticket: str | None) -> list[JobStatus]:
    """Each job once, a job in two slots in the first of them; with an async job its steps."""
    jobs = {job.ticket: job for job in reversed((*found.holders, *found.waiters))}
    if slot is not None:
        wanted = {job.ticket for job in found.holders if job.slot == slot}
    elif ticket is not None:
        wanted = {ticket}
    else:
        wanted = set(jobs)
    if (long := found.long) is not None and long.ticket in wanted:
        wanted |= {job.ticket for job in jobs.values() if _is_step_of(long, job)}
    return [job for job in reversed(jobs.values()) if job.ticket in wanted]


def _is_step_of(long: JobStatus, job: JobStatus) -> bool:
    return job.session == long.session and job.job.startswith("nested step of ")


def _what(slot: str | None, ticket: str | None) -> str:
    if slot is not None:
        return f"nobody holds the {slot} slot"
    return "the VM is idle" if ticket is None else f"nobody holds or waits by {ticket!r}"


def _ask(vm: str, shown: list[JobStatus]) -> None:
    click.echo(f"on VM {printable(repr(vm))}:")
    for job in shown:
        click.echo(f"  {printable(facts_of(job))}")
    if not sys.stdin.isatty():
        fail("nothing was evicted: no terminal to ask on, give --yes", EX_USAGE)
    jobs = "this job" if len(shown) == 1 else f"these {len(shown)} jobs"
    if not click.confirm(f"Evict {jobs} by force?", default=False):
        fail("nothing was evicted", 1)


def _started(shown: list[JobStatus], now: VMStatus) -> JobStatus | None:
    """Return a job that was shown as waiting and has been granted since."""
    waiting = {job.ticket for job in shown if job.slot is None}
    return next((job for job in now.holders if job.ticket in waiting), None)


def _as_seen(job: JobStatus, shown: list[JobStatus]) -> JobStatus:
    """Whether its session lived was asked before; a step may have come since."""
    return next((seen for seen in shown if seen.ticket == job.ticket), job)
