"""The error messages that describe the jobs of a VM.

A timeout starts with libvirt's own sentence, so that operators recognize it. The details follow on
the same line. These functions are pure: the caller passes the wall-clock time as ``wall``.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from distjob.rules.interruption import interruption_of
from distjob.rules.jobs import NESTED_PREFIX, Job, Slot
from distjob.rules.optional_formats.operations import (
    acceptance_of,
)
from distjob.rules.optional_formats.texts import operation_text
from distjob.rules.ownerless import is_manual_hold, tickets_of
from distjob.rules.queue import MAX_QUEUE_LENGTH, Record
from distjob.rules.record import JobRecord
from distjob.rules.ticket import NO_EXTENSION, AsyncHolder, Holder, JobFields, Owner, Ticket

if TYPE_CHECKING:
    from collections.abc import Sequence

    import msgspec

    from distjob.rules.delays import Delay
    from distjob.rules.status import JobStatus

HOLD_API_PREFIX = "held by "
"""The ``api`` of a manual hold is this prefix followed by the user's name."""
MAX_NAMED_DELAYS = 3
"""A message names this many delays. The error's ``delays`` has more."""
MAX_REASON = 200
"""A message has this many characters of an interruption's reason. The job's status has them all."""


def job_name(ticket: JobFields) -> str:
    """Return a job's type, such as ``modify``, ``agent query`` or ``nested step of backup``.

    This is the public value of each ``job`` field. For a message, pass it to `job_title`.
    """
    if ticket.job is Job.ASYNC:
        names = [f"async {ticket.kind}"]
    elif ticket.job is Job.ASYNC_NESTED:
        names = [f"{NESTED_PREFIX}{ticket.kind}"]
    else:
        names = [str(ticket.job)] if ticket.job else []
    if ticket.agent:
        names.append(f"agent {ticket.agent}")
    return " + ".join(names)


def job_title(job: str, name: str | None = None) -> str:
    """Return a job's type for a message, with its name if any: ``resize (async maintenance)``."""
    job = job.replace(NESTED_PREFIX, "nested job of ")  # a worker's steps are something else
    return f"{shown(name)} ({job})" if name else job


def status_title(job: JobStatus) -> str:
    """Return the `job_title` of a holder or a waiter."""
    return job_title(job.job, job.accepted.name if job.accepted else "")


def accepted_name(ticket: JobFields, holder_more: msgspec.Raw = NO_EXTENSION) -> str:
    """Return the name that ``accept`` has given to a request or to its job, or ""."""
    if ticket.kind is None:  # spare the frequent sync jobs the decoding
        return ""
    accepted = acceptance_of(holder_more) or acceptance_of(ticket.more)
    return accepted.name if accepted else ""


def _request_title(ticket: Ticket) -> str:
    return job_title(job_name(ticket), accepted_name(ticket))


def _name_suffix(holder: Holder) -> str:
    name = accepted_name(holder.ticket, holder.more)
    return f" named {name!r}" if name else ""


def libvirt_text(record: Record, ticket: Ticket, *, full: bool = False) -> str:
    """Return the error text that libvirt's ``virDomainObjBeginJobInternal`` would report.

    ``full`` means that the request was refused because the queue is full.
    """
    held = [
        f"{'agent' if slot is Slot.AGENT else 'monitor'}="
        + ("manual hold" if is_manual_hold(holder) else shown(holder.ticket.api))
        for slot, holder in record.blockers(ticket)
    ]
    text = "cannot acquire state change lock"
    if held:
        text += f" (held by {' '.join(held)})"
    return text + (" due to max_queued limit" if full else "")


def describe_holder(slot: Slot, holder: Holder, wall: float) -> str:
    """Describe a held job: ``sync job 'modify', held for 3.1 s by ctl-a (host1, pid 7), ...``."""
    ticket = holder.ticket
    seconds = max(0.0, wall - holder.since)
    if isinstance(holder, AsyncHolder) and is_manual_hold(holder):
        user = shown(ticket.api.removeprefix(HOLD_API_PREFIX))
        reason = f': "{shown(holder.phase)}"' if holder.phase else ""
        return f"a manual hold by {user}{reason}. Release it with 'distjob discard'"
    job = {Slot.SYNC: ticket.job, Slot.AGENT: ticket.agent, Slot.ASYNC: ticket.kind}[slot]
    name = job_title(job_name(ticket)) if slot is Slot.SYNC and ticket.nested else job
    text = (
        f"{slot} job '{name}'{_name_suffix(holder)}, held for {seconds:.1f} s"
        f" by {owner_name(ticket.owner)}, api {shown(ticket.api)}, token {holder.token}"
    )
    if isinstance(holder, AsyncHolder):
        if holder.phase:
            text += f", phase {shown(holder.phase)}"
        if holder.abort:
            text += f", asked to abort by {owner_name(holder.abort.by)}"
        if interruption := interruption_of(holder, holder.owner_gone):
            text += f", interrupted ({shown(_shortened(interruption.reason))})"
        if operation := operation_text(holder, wall):
            text += f", {operation}"
        elif holder.owner_gone:
            text += f", {holder.owner_gone}: adopt it, or check the VM and then discard it"
    return text


def _shortened(text: str) -> str:
    return text if len(text) <= MAX_REASON else f"{text[: MAX_REASON - 3]}..."


def owner_name(owner: Owner) -> str:
    """Format an owner as ``ctl-a (host1, pid 7)``."""
    return f"{shown(owner.controller)} ({shown(owner.host)}, pid {owner.pid})"


def timeout_text(
    vm: str, record: Record, ticket: Ticket, waited: float, wall: float, *, pause: str = ""
) -> str:
    """Return the message of `JobTimeout`.

    ``pause`` gives the reason if granting was paused during the wait, as after a store fail-over.
    """
    details = [
        f"blocked by {describe_holder(slot, holder, wall)}{_own_job_advice(slot, holder, ticket)}"
        for slot, holder in record.blockers(ticket)
    ]
    if pause:
        details.append(pause)
    return (
        f"{libvirt_text(record, ticket)}: VM {vm!r}: {_request_title(ticket)}"
        f" waited {waited:.1f} s; " + ("; ".join(details) or "older requests were granted first")
    )


def delays_text(delays: Sequence[Delay]) -> str:
    """Return the end of a `JobTimeout` message: the longest delays, if several jobs caused them."""
    if len(delays) < 2:
        return ""
    longest = sorted(delays, key=lambda delay: -delay.seconds)[:MAX_NAMED_DELAYS]
    parts = []
    for delay in longest:
        ticket = delay.holder.ticket
        unseen = f" and up to {delay.unseen} more" if delay.unseen else ""
        job = f"{shown(ticket.api)}{_name_suffix(delay.holder)} of {owner_name(ticket.owner)}"
        parts.append(f"{delay.seconds:.1f} s behind {job}{unseen}")
    return f". Longest delays: {'; '.join(parts)}"


def _own_job_advice(slot: Slot, holder: Holder, ticket: Ticket) -> str:
    """Return advice if the blocking job belongs to the requester's own session, else ""."""
    if holder.ticket.session != ticket.session:
        return ""
    if isinstance(holder, AsyncHolder) and holder.owner_gone:  # the client has no lease to use
        return ""
    if slot is Slot.ASYNC:
        advice = "use nested() to begin a nested job, or allow() to permit other jobs"
    else:
        advice = "another thread or task is using the VM, or a lease was not ended"
    return f" (held by this same client: {advice})"


def hard_limit_text(record: Record, noun: str, max_bytes: float) -> str:
    """Name the limit that has left no room for a request: that of waiters, or else of bytes."""
    if len(record.queue) >= MAX_QUEUE_LENGTH:
        return f"the limit is {MAX_QUEUE_LENGTH} waiters per {noun}"
    size = f" (at most {max_bytes:.0f} bytes)" if max_bytes < math.inf else ""
    return f"the store accepts no larger record{size}"


def full_text(
    vm: str, record: Record, ticket: Ticket, limit: int, wall: float, *, max_bytes: float
) -> str:
    """Return the message of `QueueFull`."""
    details = [
        f"blocked by {describe_holder(slot, holder, wall)}"
        for slot, holder in record.blockers(ticket)
    ]
    # `limit` is max_queued; 0 means no limit. Async jobs and destroy jobs are exempt.
    if 0 < limit <= record.count() and not ticket.exempt:
        cause = f"max_queued is {limit}"
    else:
        cause = hard_limit_text(record, "VM", max_bytes)
    count = f"{record.count()} jobs are held or queued, {cause}"
    return (
        f"{libvirt_text(record, ticket, full=True)}: VM {vm!r}: {_request_title(ticket)} refused:"
        f" {'; '.join([count, *details])}"
    )


def absent_text(vm: str, record: JobRecord, ticket: str, action: str, wall: float) -> str:
    """Explain that the async job to ``action`` (adopt, discard or abort) does not exist.

    ``ticket`` is the ticket id by which the caller named the job, or "".
    """
    text = f"VM {vm!r}: there is no async job to {action}"
    if ticket:
        text += f" with ticket {shown(ticket)}"
        for waiter in record.queue:
            if waiter.id == ticket:
                request = f"{_request_title(waiter)} of {owner_name(waiter.owner)}"
                return f"{text}: the request for {request} still waits. To cancel it, use evict"
        for slot, holder in record.holders():
            if holder.ticket.id == ticket and slot is not Slot.ASYNC:
                job = describe_holder(slot, holder, wall)
                return f"{text}: that is the running {job}. To remove it by force, use evict"
        # The ticket of a request with limits is in another record, and its job gets a new one.
        text += " (it has ended, has another ticket now, or has limits and still waits)"
    if (running := record.async_) is None:
        return text
    return f"{text}; found ticket {running.ticket.id}: {describe_holder(Slot.ASYNC, running, wall)}"


def masked_text(vm: str, running: AsyncHolder, wall: float) -> str:
    """Explain that the async job's mask forbids an abort request.

    The caller raises `JobTimeout`, and prepends "cannot acquire state change lock (held by ...)".
    """
    advice = "" if is_manual_hold(running) else ". To wait until it does, begin an abort job"
    return (
        f"VM {vm!r}: the async job's mask ({', '.join(running.mask)}) does not allow an abort:"
        f" {describe_holder(Slot.ASYNC, running, wall)}{advice}"
    )


def unadoptable_text(vm: str, record: JobRecord, ticket: Ticket, last: str, wall: float) -> str:
    """Explain why ``ticket`` cannot adopt the job that the ticket id ``last`` selects.

    An empty ``last`` matches any job.
    """
    running = record.async_
    if running is None or last not in ("", *tickets_of(running)):
        return absent_text(vm, record, last, "adopt", wall)
    details = describe_holder(Slot.ASYNC, running, wall)
    if running.ticket.kind is not ticket.kind:
        return f"VM {vm!r}: there is no {job_name(ticket)} to adopt; found {details}"
    return f"VM {vm!r}: cannot adopt {job_name(ticket)}, because its owner is alive: {details}"


def shown(text: str) -> str:
    """Escape control characters in text from another client, so that it is safe to print."""
    return text if text.isprintable() else ascii(text)[1:-1]
