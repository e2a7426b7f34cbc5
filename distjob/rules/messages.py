"""What a caller is told about who is in the way: libvirt's sentence, then distjob's facts.

The sentence is libvirt's own, so that an operator recognises it; everything else follows on the
same line. Pure: facts come from the record, times from the caller.
"""

from __future__ import annotations

from typing import Protocol

from distjob.rules.jobs import AgentJob, AsyncJob, Job, Slot
from distjob.rules.record import LONGEST_LINE, JobRecord
from distjob.rules.ticket import AsyncHolder, Eviction, Holder, Left, Owner, Ticket


class Asked(Protocol):
    """What names a job: a ticket, or what is wished for before there is one."""

    @property
    def job(self) -> Job | None: ...

    @property
    def agent(self) -> AgentJob | None: ...

    @property
    def kind(self) -> AsyncJob | None: ...


def job_name(ticket: Asked) -> str:
    """``modify``, ``agent query``, ``async migration out``, ``nested step of backup``, ..."""
    if ticket.job is Job.ASYNC:
        names = [f"async {ticket.kind}"]
    elif ticket.job is Job.ASYNC_NESTED:
        names = [f"nested step of {ticket.kind}"]
    else:
        names = [str(ticket.job)] if ticket.job else []
    if ticket.agent:
        names.append(f"agent {ticket.agent}")
    return " + ".join(names)


def libvirt_text(record: JobRecord, ticket: Ticket, *, full: bool = False) -> str:
    """libvirt's sentence (``virDomainObjBeginJobInternal``, label ``error``)."""
    held = [
        f"{'agent' if slot is Slot.AGENT else 'monitor'}={shown(holder.ticket.api)}"
        for slot, holder in record.blockers(ticket)
    ]
    text = "cannot acquire state change lock"
    if held:
        text += f" (held by {' '.join(held)})"
    return text + (" due to max_queued limit" if full else "")


def holder_facts(slot: Slot, holder: Holder, wall: float) -> str:
    """One who is in the way: ``modify of ctl-a (host1, pid 7), held 3.1 s, token 17``."""
    ticket = holder.ticket
    seconds = max(0.0, wall - holder.since)
    facts = (
        f"the {slot} slot holds {job_name(ticket)} of {owner_name(ticket.owner)}, api"
        f" {shown(ticket.api)}, held {seconds:.1f} s, token {holder.token}"
    )
    if isinstance(holder, AsyncHolder):
        if holder.phase:
            facts += f", phase {shown(holder.phase)}"
        if holder.abort:
            facts += f", asked to abort by {owner_name(holder.abort.by)}"
        if _by_a_person(holder):
            facts += ", by a person: it ends by 'distjob discard'"
        elif holder.owner_gone:
            facts += f", {holder.owner_gone}: nobody owns it until it is adopted or discarded"
    return facts


def _by_a_person(holder: AsyncHolder) -> bool:
    """Whether ``holder`` is a job that `distjob hold` has left."""
    return holder.ticket.kind is AsyncJob.MAINTENANCE and holder.owner_gone is Left.DETACHED


def owner_name(owner: Owner) -> str:
    """``ctl-a (host1, pid 7)``."""
    return f"{shown(owner.controller)} ({shown(owner.host)}, pid {owner.pid})"


def evicted_text(vm: str, ticket: Ticket, told: Eviction, wall: float) -> str:
    """The message of `JobEvicted`."""
    waited = max(0.0, wall - ticket.asked)
    why = f": {shown(told.reason)}" if told.reason else ", who gave no reason"
    return (
        f"VM {vm!r}: {job_name(ticket)} has waited for {waited:.1f} s and was evicted by"
        f" {owner_name(told.by)}{why}. It does not wait any more"
    )


def taken_text(vm: str, job: str, token: int) -> str:
    """Why a lease is lost whose session lives."""
    return (
        f"VM {vm!r}: the lease of {job} (token {token}) is lost: the job was taken away by force"
        " (evicted by an operator, or discarded with its async job), or the store has lost it."
        " Another may hold it by now"
    )


def held_out_text(vm: str, ticket: Asked, token: int, seconds: float) -> str:
    """Why a lease is lost that was to be held for so long only."""
    whose = (
        "its begin, or that of its async job," if ticket.job is Job.ASYNC_NESTED else "its begin"
    )
    return (
        f"VM {vm!r}: the lease of {job_name(ticket)} (token {token}) is lost: it was held for the"
        f" {seconds:g} s that {whose} allowed (hold). This client ends the job: another may hold it"
        " by now"
    )


def timeout_text(
    vm: str, record: JobRecord, ticket: Ticket, waited: float, wall: float, *, pause: str = ""
) -> str:
    """The message of `JobTimeout`; ``pause`` describes a pause of grants during the wait."""
    facts = [
        holder_facts(slot, holder, wall) + _if_own(slot, holder, ticket)
        for slot, holder in record.blockers(ticket)
    ]
    if pause:
        facts.append(pause)
    return (
        f"{libvirt_text(record, ticket)}: VM {vm!r}: {job_name(ticket)} waited {waited:.1f} s; "
        + ("; ".join(facts) or "others came first")
    )


def _if_own(slot: Slot, holder: Holder, ticket: Ticket) -> str:
    """What to do if it is the asker itself that is in its way."""
    if holder.ticket.session != ticket.session:
        return ""
    if slot is Slot.ASYNC:
        advice = "begin its steps by nested(), or let other jobs in by allow()"
    else:
        advice = "another thread or task of it works on the VM, or has not ended its lease"
    return f" (this same client's: {advice})"


def full_text(vm: str, record: JobRecord, ticket: Ticket, limit: int, wall: float) -> str:
    """The message of `QueueFull`."""
    facts = [holder_facts(slot, holder, wall) for slot, holder in record.blockers(ticket)]
    if 0 < limit <= record.count() and not ticket.exempt:
        bound = f"max_queued is {limit}"
    elif len(record.queue) >= LONGEST_LINE:
        bound = f"more than {LONGEST_LINE} can't wait for a VM"
    else:
        bound = "the store accepts no larger record"
    count = f"{record.count()} jobs are held or waited for, {bound}"
    return (
        f"{libvirt_text(record, ticket, full=True)}: VM {vm!r}: {job_name(ticket)} refused:"
        f" {'; '.join([count, *facts])}"
    )


def absent_text(vm: str, running: AsyncHolder | None, ticket: str, what: str, wall: float) -> str:
    """Why there is nothing to adopt, discard or abort: none runs, or not that of ``ticket``."""
    named = f": that with the ticket {shown(ticket)} has ended, or was passed on" if ticket else ""
    if running is None:
        return f"VM {vm!r}: no async job runs: there is nothing to {what}{named}"
    facts = f"{holder_facts(Slot.ASYNC, running, wall)}, ticket {running.ticket.id}"
    return f"VM {vm!r}: there is nothing to {what}{named}; {facts}"


def masked_text(vm: str, running: AsyncHolder, wall: float) -> str:
    """Why an async job can't be asked to abort now; libvirt's sentence stands before it."""
    later = "" if _by_a_person(running) else ". Who begins a job of type abort waits until it does"
    return (
        f"VM {vm!r}: the async job lets no abort in now, but {', '.join(running.mask)}:"
        f" {holder_facts(Slot.ASYNC, running, wall)}{later}"
    )


def unadoptable_text(vm: str, record: JobRecord, ticket: Ticket, last: str, wall: float) -> str:
    """Why there is nothing to adopt; ``last``: the ticket by which the job was meant."""
    running = record.async_
    if running is None or last not in ("", running.ticket.id):
        return absent_text(vm, running, last, "adopt", wall)
    facts = holder_facts(Slot.ASYNC, running, wall)
    if running.ticket.kind is not ticket.kind:
        return f"VM {vm!r}: there is no {job_name(ticket)} to adopt: {facts}"
    return f"VM {vm!r}: {job_name(ticket)} can't be adopted, its owner lives: {facts}"


def shown(text: str) -> str:
    """As it is, if it can't move a terminal's cursor: others may have written it."""
    return text if text.isprintable() else ascii(text)[1:-1]
