"""What is said of a begin that is not granted: who is in its way, and which error that is."""

from __future__ import annotations

from typing import NoReturn

from distjob.errors import (
    BackendUnavailable,
    JobEvicted,
    JobTimeout,
    NotOwner,
    OutcomeUnknown,
    QueueFull,
    WrongJob,
)
from distjob.hooks import Refused
from distjob.protocol.state import ClientState
from distjob.rules.messages import (
    evicted_text,
    full_text,
    job_name,
    libvirt_text,
    timeout_text,
    unadoptable_text,
)
from distjob.rules.record import JobRecord
from distjob.rules.ticket import Eviction, Ticket, Verdict


def refuse(
    me: ClientState, vm: str, ticket: Ticket, record: JobRecord, verdict: Verdict
) -> NoReturn:
    """Raise what ``verdict`` on a request means that was made of ``record``."""
    name = job_name(ticket)
    if verdict is Verdict.FULL:
        me.holdings.tell(Refused(vm=vm, job=name, ticket=ticket.id, depth=record.count()))
        raise QueueFull(
            full_text(vm, record, ticket, me.max_queued, me.clock.wall()),
            vm=vm,
            job=name,
            blockers=tuple(holder for _, holder in record.blockers(ticket)),
            libvirt_text=libvirt_text(record, ticket, full=True),
        )
    if verdict is Verdict.WRONG_JOB:
        running = record.async_.ticket if record.async_ else ticket
        raise WrongJob(f"VM {vm!r}: {name}: the {job_name(running)} job runs")
    raise NotOwner(f"VM {vm!r}: {name}: that async job is not (any more) yours")


def refuse_heir(
    me: ClientState, vm: str, ticket: Ticket, record: JobRecord, verdict: Verdict, *, last: str
) -> NoReturn:
    """The same of a request to adopt; ``last``: the ticket by which the job was meant."""
    if verdict is Verdict.BUSY:
        raise BackendUnavailable(f"VM {vm!r}: {job_name(ticket)} was not adopted: {_pause(me)}")
    text = unadoptable_text(vm, record, ticket, last, me.clock.wall())
    raise (NotOwner if verdict is Verdict.NOT_OWNER else WrongJob)(text)


def timed_out(
    me: ClientState, vm: str, ticket: Ticket, record: JobRecord, waited: float
) -> JobTimeout:
    """What is raised of a begin whose time is up, and which was kept waiting by ``record``."""
    paused = me.paused_until > me.clock.monotonic() - waited
    pause = _pause(me) if paused else ""
    return JobTimeout(
        timeout_text(vm, record, ticket, waited, me.clock.wall(), pause=pause),
        vm=vm,
        job=job_name(ticket),
        blockers=tuple(holder for _, holder in record.blockers(ticket)),
        libvirt_text=libvirt_text(record, ticket),
    )


def _pause(me: ClientState) -> str:
    """Describe the store's last pause for an error message."""
    left = me.paused_until - me.clock.monotonic()
    state = f"are paused for another {left:.1f} s" if left > 0 else "were paused"
    return f"grants {state} because {me.paused_why}"


def refuse_evicted(me: ClientState, vm: str, ticket: Ticket, why: Eviction) -> NoReturn:
    """Say who took it out of the line; that is heard now, and the hands take it out, too."""
    me.leave(vm, why.ticket)
    text = evicted_text(vm, ticket, why, me.clock.wall())
    raise JobEvicted(text, vm=vm, job=job_name(ticket), by=why.by, reason=why.reason)


def unknown(me: ClientState, vm: str, ticket: Ticket, error: Exception) -> OutcomeUnknown:
    """What is raised of a begin of which nobody knows what became of it, for ``error``."""
    name = job_name(ticket)
    at_last = (
        "or by the next session of this client"
        if ticket.stays
        else f"at the latest within {me.ttl:g} s, when this session ends without it"
    )
    return OutcomeUnknown(
        f"VM {vm!r}: {name} may be held, or granted yet, to nobody's knowledge: {error}. It is"
        f" withdrawn as soon as the store answers, {at_last}",
        vm=vm,
        job=name,
    )
