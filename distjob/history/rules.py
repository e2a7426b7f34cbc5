"""The history of a VM: one entry for each request, and the rules that merge and select entries.

Several controllers can report the same request: its own controller, the one that removes it after a
crash, and the one that evicts, adopts or discards it. `merge` combines their reports by ticket id.
Its result depends neither on their order nor on repetitions, so a write can always be repeated.

All times are seconds since the epoch, by the clock of the controller that reported them. The stored
form is in codec.py.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import StrEnum
from math import inf
from typing import Annotated, Any

import msgspec

from distjob.errors import BadRequest
from distjob.rules.jobs import Job, Slot
from distjob.rules.messages import accepted_name, job_name, owner_name, shown
from distjob.rules.optional_formats.operations import reservation_of
from distjob.rules.optional_formats.ticket_ids import session_of, ticket_kind
from distjob.rules.ticket import NO_EXTENSION, AsyncHolder, Holder, Left, Owner, Ticket

MAX_WRITE_DELAY = 5.0
"""The longest time, in seconds, for which a controller collects entries before it writes them."""
MAX_KEEP = 5000
END_AFTER = "the end after step "
"""Precedes ``last_step`` in the ``reason`` of a reservation that has ended. Stored data has it."""
END_NOTE = "the end of the reservation"
"""The ``reason`` in the entry of the owner that is a call of ``end_reservation``."""


class HistorySettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The limits on the stored history of each VM."""

    keep: Annotated[
        int,
        msgspec.Meta(
            ge=1,
            le=MAX_KEEP,
            description="Number of entries to keep per VM. The outcomes of accepted jobs are kept "
            "besides these.",
        ),
    ] = 200
    max_age: Annotated[
        float,
        msgspec.Meta(
            ge=1,
            le=1e9,
            description="Seconds after which an entry is removed.",
            extra={"retention": True},
        ),
    ] = 30 * 86_400.0
    queries: Annotated[bool, msgspec.Meta(description="Whether to record query jobs.")] = True

    def __post_init__(self) -> None:
        if type(self.keep) is not int or not 1 <= self.keep <= MAX_KEEP:
            raise BadRequest(f"keep must be a whole number from 1 to {MAX_KEEP}, got {self.keep!r}")
        if type(self.max_age) not in (int, float) or not 1 <= self.max_age <= 1e9:
            raise BadRequest(f"max_age must be from 1 to 1e9 seconds, got {self.max_age!r}")


class Outcome(StrEnum):
    """How a request ended. Of two reports about one request, the one further down applies."""

    WAITING = "waiting"
    """The request is still in the VM's queue, or waits for a permit."""
    RUNNING = "running"
    """The job is still held."""
    ORPHANED = "orphaned"
    """The owner's session ended, and the async job stayed without an owner.

    `HistoryEntry.left_at` says since when.
    """
    DETACHED = "detached"
    """The owner gave up the async job without ending it.

    `HistoryEntry.left_at` says since when.
    """
    GAVE_UP = "gave up"
    """The request left the queue because it was cancelled, failed, or was to be repeated.

    If its call replaced it with a new request, the entry has `HistoryEntry.reason` and
    `HistoryEntry.behind`.
    """
    LOST = "lost"
    """The session ended, the client was closed, the time limit passed, or a permit was lost.

    `HistoryEntry.reason` gives the cause.
    """
    TIMED_OUT = "timed out"
    """The request was not granted in time; see `HistoryEntry.behind`."""
    ENDED = "ended"
    """The holder ended the job.

    The entry has a `HistoryEntry.reason` if the store did not confirm the end, the lease was
    garbage-collected, or the job was given back before the call returned.
    """
    FAILED = "failed"
    """An exception left the job's ``with`` block; see `HistoryEntry.error`."""
    EVICTED = "evicted"
    """The job or request was removed by force; see `HistoryEntry.by` and `HistoryEntry.reason`."""
    DISCARDED = "discarded"
    """The async job had no owner, and was discarded.

    See `HistoryEntry.by`. `HistoryEntry.left` and `HistoryEntry.left_at` stay set.
    """
    ADOPTED = "adopted"
    """The async job had no owner, and got a new one. It continues in the new owner's entry.

    See `HistoryEntry.by`. `HistoryEntry.left` and `HistoryEntry.left_at` stay set.
    """


_RANK = {outcome: rank for rank, outcome in enumerate(Outcome)}


class HistoryBlocker(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A job that blocked a request when it timed out."""

    ticket: str
    """The ticket of the job's own entry."""
    job: str
    """The job's type."""
    api: str
    """The description that was passed as ``api`` to the job's begin."""
    controller: str
    """The name of the controller that held the job."""
    job_name: str | None = None
    """The ``name`` of `distjob.worker.accept` or the ``operation`` of `Client.reserve`, if any."""


class HistoryEntry(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """One request for a job, from its start to its outcome. Times are seconds since the epoch."""

    ticket: str
    """The unique id of the request."""
    job: str
    """The job's type, such as ``modify``, ``agent query`` or ``async migration out``."""
    slots: tuple[Slot, ...]
    """The slots that the job held or waited for: two for a sync job with an agent job."""
    api: str
    """The description that was passed as ``api`` to the begin, and a reservation's step."""
    controller: str
    """The name of the controller that made the request."""
    host: str
    """The controller's host name."""
    pid: int
    """The controller's process id."""
    token: int | None = None
    """The fencing token; None if the job was not granted."""
    requested: float
    """When the job was requested."""
    granted: float | None = None
    """When the job was granted or adopted; None if it was not."""
    ended: float | None = None
    """When the request reached its outcome; None while it still occupies a slot or the queue."""
    outcome: Outcome
    """How the request ended, or its present state."""
    error: str | None = None
    """For a failed job, the type of the exception."""
    reason: str | None = None
    """Why the job was lost, orphaned or evicted, or what was unusual about its end."""
    by: Owner | None = None
    """The controller that evicted, adopted or discarded the job, if that was recorded."""
    behind: tuple[HistoryBlocker, ...] = ()
    """For a request that timed out or was repeated, the jobs that blocked it at that moment."""
    left: Left | None = None
    """How an async job lost its owner. This stays set after it is adopted or discarded."""
    left_at: float | None = None
    """When the async job lost its owner, or when another controller noticed that."""
    self_reported: bool = False
    """Whether the request's own controller has reported it, which a killed one cannot do."""
    job_name: str | None = None
    """The ``name`` of `distjob.worker.accept` or the ``operation`` of `Client.reserve`, if any."""

    @property
    def summary(self) -> str:
        """The outcome with its details, in one printable line: ``failed: ValueError``."""
        text = str(self.outcome)
        if self.left and self.left != text:
            text = f"{self.left}, then {text}"
        if self.by:
            text += f" by {owner_name(self.by)}"
        if self.behind:
            jobs = (
                f"{job.job_name or job.job} ({job.api}) of {job.controller}" for job in self.behind
            )
            text += f" behind {' and '.join(jobs)}"
        cause = "; ".join(filter(None, (self.error, self.reason)))
        return shown(f"{text}: {cause}" if cause else text)

    @property
    def updated(self) -> float:
        """The latest time in the entry, from which its age is counted."""
        return self.ended or self.left_at or self.granted or self.requested


class HistoryGap(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A period in which entries of one controller may be missing."""

    start: float
    """The start of the period, in seconds since the epoch."""
    end: float
    """The end of the period."""
    controller: str
    """The name of the controller."""
    reason: str
    """The cause, for display."""


class History(msgspec.Struct, frozen=True, kw_only=True):
    """The past and present jobs of one VM. Times are seconds since the epoch."""

    vm: str
    """The VM's name."""
    entries: tuple[HistoryEntry, ...] = ()
    """The requests in the selected period, oldest request first."""
    gaps: tuple[HistoryGap, ...] = ()
    """The known gaps in the selected period, oldest first."""
    since: float | None = None
    """The start of the selected period; None if it has none."""
    until: float | None = None
    """The end of the selected period; None if it has none."""
    removed_until: float | None = None
    """Entries that ended up to this time were removed as too old or too many.

    None if no such entry is known, or if all of them are outside the selected period.
    """
    enabled: bool = False
    """Whether this client has the ``history`` setting, or another one has recorded jobs of the VM.

    The entries of accepted and reserved jobs do not count, because every client writes them.
    """


def entry_of(
    ticket: Ticket, outcome: Outcome, more: msgspec.Raw = NO_EXTENSION, **fields: Any
) -> HistoryEntry:
    """Return the entry of a request. ``fields`` are those that the ticket does not have.

    ``more`` is the extension data of the request's job, if it was granted.
    """
    slots = [] if ticket.job is None else [Slot.ASYNC if ticket.job is Job.ASYNC else Slot.SYNC]
    name, api = accepted_name(ticket, more), str(ticket.api)
    if ticket.kind and (reservation := reservation_of(more) or reservation_of(ticket.more)):
        name = reservation.operation
        api += "" if reservation.step is None else f", step {reservation.step}"
    return HistoryEntry(
        ticket=ticket.id,
        job=job_name(ticket),
        job_name=name or None,
        slots=(*slots, Slot.AGENT) if ticket.agent else tuple(slots),
        api=api,
        controller=ticket.owner.controller,
        host=ticket.owner.host,
        pid=ticket.owner.pid,
        requested=ticket.asked,
        outcome=outcome,
        **fields,
    )


def entry_in_record(job: Holder | Ticket, outcome: Outcome, **fields: Any) -> HistoryEntry:
    """Return the entry of a holder or a waiter, as its VM's record describes it."""
    if isinstance(job, Ticket):
        return entry_of(job, outcome, **fields)
    if isinstance(job, AsyncHolder) and job.owner_gone:
        fields["left"] = job.owner_gone
    if job.token:
        # An adopted job keeps the `since` of its first owner.
        fields |= {"token": job.token, "granted": max(round(job.since, 3), job.ticket.asked)}
    return entry_of(job.ticket, outcome, job.more, **fields)


def accepted_entry(
    owner: Ticket, ticket: str, since: float, outcome: Outcome, **fields: Any
) -> HistoryEntry:
    """Return the entry of an accepted or reserved job as a whole, beside those of its owners."""
    entry, since = entry_of(owner, outcome, **fields), round(since, 3)
    return msgspec.structs.replace(entry, ticket=ticket, requested=since, granted=since)


def is_accepted(entry: HistoryEntry) -> bool:
    """Return whether ``entry`` is an `accepted_entry`, of an accepted or a reserved job."""
    return ticket_kind(entry.ticket) != "request" and Slot.ASYNC in entry.slots


def is_reservation(entry: HistoryEntry) -> bool:
    """Return whether ``entry`` is the `accepted_entry` of a reservation."""
    return ticket_kind(entry.ticket) == "reserved"


def records_jobs(entries: Iterable[HistoryEntry]) -> bool:
    """Return whether ``entries`` show that the history is on. An `accepted_entry` does not."""
    return not all(map(is_accepted, entries))


def last_step_of(entry: HistoryEntry) -> int:
    """Return the ``last_step`` with which the job of a reservation was ended, or else -1."""
    if not is_reservation(entry) or entry.outcome is not Outcome.ENDED:
        return -1
    number = (entry.reason or "").removeprefix(END_AFTER)
    return int(number) if number.isdecimal() else -1


def outcome_tickets(entries: Sequence[HistoryEntry]) -> set[str]:
    """Return the tickets of the entries that hold the keys and outcomes of accepted jobs.

    If a job's own entry has no end, its outcome is in the entry of its last owner.
    """
    accepted = list(filter(is_accepted, entries))
    tickets = {entry.ticket for entry in accepted}
    if first_tokens := {entry.token for entry in accepted if not entry.ended}:
        owners = [e for e in entries if Slot.ASYNC in e.slots and e.token and not is_accepted(e)]
        is_needed = False
        for owner in sorted(owners, key=lambda entry: entry.token or 0):
            if is_needed or owner.token in first_tokens:
                tickets.add(owner.ticket)
                is_needed = not owner.ended or owner.outcome is Outcome.ADOPTED
    return tickets


def error_fields(text: str) -> dict[str, Any]:
    """Split ``ValueError: bad size`` into the ``error`` and the ``reason`` of an entry."""
    error, _, reason = text.partition(": ")
    return {"error": error, "reason": reason or None}


def blocker_of(holder: Holder) -> HistoryBlocker:
    """Describe a holder that blocks a request."""
    ticket, reservation = holder.ticket, reservation_of(holder.more)
    return HistoryBlocker(
        ticket=ticket.id,
        job=job_name(ticket),
        api=str(ticket.api),
        controller=ticket.owner.controller,
        job_name=reservation.operation
        if reservation
        else accepted_name(ticket, holder.more) or None,
    )


def merge(entries: Iterable[HistoryEntry]) -> list[HistoryEntry]:
    """Return one entry for each ticket, the least recently updated first."""
    by_ticket: dict[str, HistoryEntry] = {}
    for entry in entries:
        other = by_ticket.get(entry.ticket)
        by_ticket[entry.ticket] = entry if other is None else _combine(entry, other)
    return sorted(by_ticket.values(), key=lambda entry: (entry.updated, entry.token or 0))


def _combine(*reports: HistoryEntry) -> HistoryEntry:
    """Combine reports about one request: the best one, with the times that only others know.

    A reservation can report several ends, because a call can die between its report and the end of
    the job. The end with the highest ``last_step`` counts. Step numbers never decrease, so that end
    is the one that has freed the VM, whatever the clocks and the order of the writes are.
    """

    def result(entry: HistoryEntry) -> tuple[int, int]:
        return _RANK[entry.outcome], last_step_of(entry)

    def precedence(entry: HistoryEntry) -> tuple[tuple[int, int], bool, bool]:
        return result(entry), entry.by is not None, entry.reason is not None

    best = max(reports, key=lambda entry: (precedence(entry), -(entry.ended or inf)))
    # A holder notices a loss before the store lets another controller remove the job.
    ends = [entry.ended for entry in reports if entry.ended and result(entry) == result(best)]
    left_at = [entry.left_at for entry in reports if entry.left_at]
    return msgspec.structs.replace(
        best,
        ended=min(ends, default=None),
        left=best.left or next((entry.left for entry in reports if entry.left), None),
        left_at=min(left_at + ends) if left_at else None,
        # A stored report can lack the name.
        job_name=next((entry.job_name for entry in reports if entry.job_name), None),
        self_reported=any(entry.self_reported for entry in reports),
    )


def crash_gaps(entries: Sequence[HistoryEntry], now: float) -> list[HistoryGap]:
    """Return a gap for each session that ended without a report of its requests."""
    last_report: dict[str, float] = {}
    unreported: dict[str, list[HistoryEntry]] = {}
    for entry in entries:
        # The name, host and pid would not do: a restarted container has the same ones.
        session = session_of(entry.ticket)
        if not entry.self_reported and (
            entry.outcome is Outcome.LOST or entry.left is Left.ORPHANED
        ):
            unreported.setdefault(session, []).append(entry)
        elif entry.self_reported and not entry.left:
            last_report[session] = max(entry.updated, last_report.get(session, 0.0))
    gaps = []
    for session, lost in unreported.items():
        end = max(entry.left_at or entry.ended or now for entry in lost)
        # A controller writes the entries of a VM in order, so only later ones can be missing.
        start = last_report.get(session, inf)
        if start > end:
            start = min(entry.requested for entry in lost) - MAX_WRITE_DELAY
        reason = "its session ended before it wrote its last entries"
        gaps.append(HistoryGap(start=start, end=end, controller=lost[0].controller, reason=reason))
    return gaps


def select(history: History, since: float | None, until: float | None) -> History:
    """Return the part of ``history`` that overlaps a period, in the order for display."""
    # Round as the entries do, or a job could seem to start after a moment at which it was held.
    start = -inf if since is None else round(since, 3)
    end = inf if until is None else round(until, 3)
    entries = [e for e in history.entries if e.requested <= end and (e.ended or inf) >= start]
    gaps = [gap for gap in history.gaps if gap.start <= end and gap.end >= start]
    removed = history.removed_until
    return msgspec.structs.replace(
        history,
        entries=tuple(sorted(entries, key=lambda entry: (entry.requested, entry.token or inf))),
        gaps=tuple(sorted(gaps, key=lambda gap: gap.start)),
        since=since,
        until=until,
        removed_until=removed if removed is not None and removed >= start else None,
    )
