"""Accept a job, change its `Acceptance`, and write and read its outcome.

The history has one entry for an accepted job as a whole, under the ticket that `accept` returned,
with or without the ``history`` setting. A worker writes the outcome into that entry *before* it
ends the job, and a reader reads the VM's record *before* the history. So a job is always found in
one of them.

A store that can lose writes (``state.pauses``) also shows writes that its replicas lack. So a
ticket or an outcome that a call has only *found* is replicated before the call returns it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, cast

from msgspec.structs import replace

from distjob._util.durations import Seconds, check_wait
from distjob._util.names import check_spelling, check_vm, is_misspelled_uuid
from distjob.drivers import arguments
from distjob.errors import (
    BackendUnavailable,
    BadRequest,
    ClientClosed,
    ConfigError,
    DistjobError,
    JobTimeout,
    LeaseLost,
    OutcomeUnknown,
    RecordError,
    WrongJob,
)
from distjob.history import protocol as history
from distjob.history.rules import MAX_WRITE_DELAY, HistoryEntry, Outcome, accepted_entry
from distjob.hooks import Concluded
from distjob.protocol import async_job, begin, lease
from distjob.protocol.effects import Op, Wait, perform
from distjob.protocol.flow import admit
from distjob.protocol.replication import confirm
from distjob.protocol.requests import JobRequest
from distjob.protocol.retry import ENDED_BY_STORE, GRACE, SessionEnded, lose_session, with_retries
from distjob.protocol.state import ClientState, HeldJob, Waiter
from distjob.protocol.state.holdings import event_fields
from distjob.protocol.state.window import Priority
from distjob.protocol.status import status
from distjob.protocol.update import read_record, update_with_any_session
from distjob.protocol.wait import NO_SUPERVISOR, Supervisor
from distjob.rules.async_job import find_async_job
from distjob.rules.jobs import OnOwnerLoss
from distjob.rules.keys import Key
from distjob.rules.optional_formats.operations import (
    Acceptance,
    acceptance_of,
    with_acceptance,
)
from distjob.rules.optional_formats.ticket_ids import ticket_kind
from distjob.rules.optional_formats.work_labels import without_last_call
from distjob.rules.queue import Record
from distjob.rules.record import JobRecord
from distjob.rules.vm import VM
from distjob.worker.rules import (
    JobOutcome,
    check_name,
    have_same_key,
    is_final,
    past_outcome,
    present_outcome,
    ticket_for,
)

FIRST_INTERVAL, MAX_INTERVAL = 0.05, 0.5
"""Seconds between two reads of a job that a caller waits for. The interval doubles."""
REPORT_WAIT = MAX_WRITE_DELAY + GRACE
"""Seconds in which a controller that is no worker reports that it has ended an accepted job."""
OUTAGE = (BackendUnavailable, OutcomeUnknown)

_Finder = Callable[[ClientState, str, str], Op[str | None]]
"""Returns the ticket of an earlier job of the VM that makes a request with this ticket a repeat."""


# -- accepting ---------------------------------------------------------------------------------


def request_for(
    vm: str,
    kind: object,
    labels: object,
    key: object,
    api: str,
    *,
    name: object = None,
    parent: tuple[str, str] | None = None,
) -> JobRequest:
    """Validate the arguments of `accept`, and return its request. Raises `BadRequest`."""
    if not (isinstance(key, str) and key):
        raise BadRequest(f"VM {vm!r}: key must be a non-empty str or None, got {key!r:.60}")
    request = arguments.async_request(
        check_vm(vm), kind, None, OnOwnerLoss.ORPHAN, api, labels=labels
    )
    name = "" if name is None else check_name(name, request.kind)
    ticket = ticket_for(key, f"{request.kind}".encode() + bytes(request.more) + name.encode())
    accepted = Acceptance(ticket, name=name, parent=parent)
    # Without `confirms`, the job ends with its session until it is detached, and thereby accepted.
    return replace(request, more=with_acceptance(request.more, accepted), confirms=False)


def accept(
    state: ClientState, vm: str, request: JobRequest, wait: Seconds | None, *, has_key: bool
) -> Op[str]:
    """Accept a job, or find the one with the same key, and return its ticket."""
    vm = check_vm(vm)
    timeout = state.wait if wait is None else check_wait(wait)
    # The call queues once, before it looks for its key, and that time counts towards its `wait`.
    timeout = max(0.0, timeout - (yield from admit(state, Priority.NEW_JOB, timeout or None)))
    request = replace(request, continues=True)
    if is_misspelled_uuid(vm):
        is_repeat = has_key and (yield from _find_key(state, vm, ticket_of(request)))
        if not is_repeat:
            check_spelling(vm)
    ticket = yield from accept_unless_found(
        state, vm, request, timeout, _find_key if has_key else None
    )
    if ticket != ticket_of(request):
        raise BadRequest(
            f"VM {vm!r}: the key was already used for a job with another type, name or labels;"
            " use a new key for each job"
        )
    return ticket


def accept_unless_found(
    state: ClientState, vm: str, request: JobRequest, wait: float | None, find: _Finder | None
) -> Op[str]:
    """Do the work of `accept`. If ``wait`` is None, raise `begin.Busy` instead of waiting."""
    earlier = yield from _accept_or_find(state, vm, request, wait, find)
    if earlier and state.pauses:
        yield from _confirm_ticket(state, vm, earlier)
    return earlier or ticket_of(request)


def _confirm_ticket(state: ClientState, vm: str, ticket: str) -> Op[None]:
    """Wait until the replicas have the job or its entry. Raises `OutcomeUnknown`."""
    present = ""

    def note_ticket(record: JobRecord) -> bool:
        nonlocal present
        present = _ticket_in(record)
        return True

    yield from confirm(state, Key(VM, vm), "the acceptance of the job", note_ticket)
    if present != ticket:
        try:
            entries = yield from history.replicate(state, vm)
        except BackendUnavailable as error:
            raise OutcomeUnknown(f"VM {vm!r}: {error}", vm=vm) from error
        if all(entry.ticket != ticket for entry in entries):
            raise OutcomeUnknown(
                f"VM {vm!r}: the store no longer shows the job with this key; repeat the call",
                vm=vm,
            )


def _accept_or_find(
    state: ClientState, vm: str, request: JobRequest, wait: float | None, find: _Finder | None
) -> Op[str | None]:
    """Accept the job and return None, or return the ticket of an earlier job."""
    ticket = ticket_of(request)
    if find:
        if earlier := (yield from find(state, vm, ticket)):
            return earlier
        if request.supervisor is NO_SUPERVISOR:
            request = replace(request, supervisor=_KeyWatch(vm, ticket, state.clock.monotonic()))
    granted: list[HeldJob] = []
    try:
        held = yield from begin.begin(state, vm, request.with_on_granted(granted.append), wait)
        # While the VM is held, no job with this key can be accepted or end.
        if find and (earlier := (yield from find(state, vm, ticket))):
            with suppress(DistjobError):  # the job then ends in the background
                yield from lease.end(state, held)
            return earlier
        yield from _hand_over(state, held)
    except _AcceptedMeanwhile as found:
        return found.ticket
    except JobTimeout:
        if find and (earlier := (yield from find(state, vm, ticket))):
            return earlier
        raise
    finally:
        for job in granted:
            lease.end_later(state, job)  # unless it has ended, or its detach has begun
    yield from _report_acceptance(state, held, ticket)
    return None


def _hand_over(state: ClientState, held: HeldJob) -> Op[None]:
    """Detach the job, which accepts it. Raises `OutcomeUnknown` or `LeaseLost`.

    After a failure, the commit may have been applied, or the client's cleanup may repeat it.
    """

    def explain(cause: object) -> str:
        reason = str(cause).removeprefix(f"{held.key}: ")
        return (
            f"{held.key}: it is not known whether {held.title} is accepted: {reason}. A worker"
            " may still run it, so repeat the call only if it has a key"
        )

    vm = held.key.name
    try:
        yield from async_job.detach_job(state, held)
    except OutcomeUnknown as error:
        raise OutcomeUnknown(explain(error.__cause__), vm=vm, job=held.name) from error.__cause__
    except ClientClosed:  # that error would tell the caller that the job is not accepted
        raise OutcomeUnknown(explain("the client was closed"), vm=vm, job=held.name) from None
    except LeaseLost as error:
        message = explain("its lease was lost")
        raise LeaseLost(message, vm=vm, job=held.name, token=held.token) from error


def ticket_of(request: JobRequest) -> str:
    return cast("Acceptance", acceptance_of(request.more)).ticket


def _report_acceptance(state: ClientState, held: HeldJob, ticket: str) -> Op[None]:
    """Create the job's entry, by which a reader tells a removed job from an unknown ticket."""
    fields = {"token": held.token, "reason": "accepted for a worker"}
    entry = accepted_entry(held.ticket, ticket, state.clock.wall(), Outcome.DETACHED, **fields)
    with suppress(DistjobError, SessionEnded):  # the job is accepted, and its worker reports
        yield from history.write_now(state, held.session, held.key.name, [entry])


def _find_key(state: ClientState, vm: str, ticket: str) -> Op[str | None]:
    """Return the ticket of a present or past job that has the same key as ``ticket``."""
    tickets = yield from known_tickets(state, vm)
    return next((other for other in tickets if have_same_key(ticket, other)), None)


def known_tickets(state: ClientState, vm: str) -> Op[list[str]]:
    """Return the `_present_ticket`, followed by the tickets in the history."""

    def read() -> Op[list[str]]:
        state.check_open()
        state.set_deadline(state.clock.monotonic() + 2 * GRACE)
        present = yield from _present_ticket(state, vm)
        entries = yield from history.read_entries(state, vm)
        return [present, *(entry.ticket for entry in entries)]

    return with_retries(state, read)


def _present_ticket(state: ClientState, vm: str) -> Op[str]:
    """Return the ticket of the VM's accepted job, or an empty string."""
    record = cast("JobRecord", (yield from read_record(state, Key(VM, vm))).record)
    return _ticket_in(record)


def _ticket_in(record: JobRecord) -> str:
    accepted = record.async_ and acceptance_of(record.async_.more)
    return accepted.ticket if accepted else ""


class _AcceptedMeanwhile(Exception):
    def __init__(self, ticket: str) -> None:
        super().__init__(ticket)
        self.ticket = ticket


class _KeyWatch(Supervisor):
    """Ends the wait of a request once a concurrent one with the same key is accepted."""

    def __init__(self, vm: str, ticket: str, now: float) -> None:
        self._vm, self._ticket = vm, ticket
        self._interval = FIRST_INTERVAL
        self._due = now + FIRST_INTERVAL

    def due_at(self, state: ClientState, waiter: Waiter) -> float:  # noqa: ARG002
        return self._due

    def run(self, state: ClientState, _record: Record, _ticket_id: str) -> Op[None]:
        self._interval = min(2 * self._interval, MAX_INTERVAL)
        self._due = state.clock.monotonic() + self._interval
        if have_same_key(self._ticket, other := (yield from _present_ticket(state, self._vm))):
            raise _AcceptedMeanwhile(other)


# -- a worker's writes -------------------------------------------------------------------------


def is_unchanged(state: ClientState, vm: str, ticket: str) -> Op[bool]:
    """Return whether ``ticket`` is still the last owner's. That is cheaper than an adoption."""
    state.check_open()
    state.set_deadline(state.clock.monotonic() + 2 * GRACE)
    record = cast("JobRecord", (yield from read_record(state, Key(VM, vm))).record)
    return find_async_job(record, ticket) is not None


def update(
    state: ClientState,
    held: HeldJob,
    accepted: Acceptance,
    *,
    ends_call: bool = False,
    phase: str = "",
    **fields: object,
) -> Op[None]:
    """Store ``accepted`` and ``fields``, even after a loss, unless the job has had a new owner.

    ``fields`` must reach the replicas. So must the start of an attempt, or a job could seem not to
    have started, except after an abort request: only the handler can stop the work.

    ``ends_call`` says that no attempt will repeat the latest libvirt call; see `without_last_call`.
    A ``phase`` is stored in the same write, so that no fail-over keeps ``fields`` without it.
    """
    before = cast("Acceptance", acceptance_of(held.more))
    more = yield from _store_acceptance(
        state, held, accepted, fields, ends_call=ends_call, phase=phase
    )
    starts = accepted.attempts > before.attempts and held.abort is None

    def is_stored(record: JobRecord) -> bool:
        job = find_async_job(record, held.ticket.id)
        return job is not None and with_acceptance(job.more, accepted, **fields) == job.more

    if state.pauses and (fields or starts):
        try:
            yield from confirm(state, held.key, "the change of the job", is_stored)
        except OutcomeUnknown:
            if starts:  # a stop before the next try must not cost an attempt
                yield from _store_acceptance(state, held, before, {})
            yield from lease.check_in_store(state, held)  # no retry can succeed for a lost job
            raise
    held.more = more
    if ends_call:
        held.ticket = replace(held.ticket, more=without_last_call(held.ticket.more))
    # `more` is unchanged if the job has had a new owner.
    if cast("Acceptance", acceptance_of(more)).given_up and not before.given_up:
        state.outbox.emit(Concluded(**event_fields(held), outcome="given up"))


def _store_acceptance(
    state: ClientState,
    held: HeldJob,
    accepted: Acceptance,
    fields: Mapping[str, object],
    *,
    ends_call: bool = False,
    phase: str = "",
) -> Op[Any]:
    def edit(record: JobRecord) -> tuple[Record, Any]:
        if (job := find_async_job(record, held.ticket.id)) is None:
            return record, held.more
        if (more := with_acceptance(job.more, accepted, **fields)) == job.more:
            return record, more
        ticket = job.ticket
        if ends_call:
            ticket = replace(ticket, more=without_last_call(ticket.more))
        new = replace(job, more=more, ticket=ticket, phase=phase or job.phase)
        return record.with_async_holder(job, new), more

    return (yield from update_with_any_session(state, held.key, edit)).result


def write_outcome(
    state: ClientState, held: HeldJob, age: float, outcome: Outcome, fields: Mapping[str, Any]
) -> Op[None]:
    """Write the outcome of a job that was accepted ``age`` seconds ago, and tell the hooks.

    The store refuses the write once the job's session has ended. The outcome must reach the
    replicas, unless the job was aborted: a lost replica must not keep its VM reserved.
    """
    if not held.ended:  # a handler may end its job itself
        lease.require_held(state, held)
    ticket, wall = cast("Acceptance", acceptance_of(held.more)).ticket, state.clock.wall()
    entry = accepted_entry(
        held.ticket, ticket, wall - age, outcome, more=held.more, ended=round(wall, 3), **fields
    )
    try:
        yield from _store_outcome(state, held, entry)
    except (RecordError, ConfigError):  # the worker ends the job without its entry
        state.outbox.emit(_concluded(held, entry))
        raise
    state.outbox.emit(_concluded(held, entry))


def _concluded(held: HeldJob, entry: HistoryEntry) -> Concluded:
    if entry.outcome is Outcome.FAILED:
        return Concluded(**event_fields(held), outcome="failed")
    return Concluded(**event_fields(held), outcome="done" if entry.by is None else "aborted")


def _store_outcome(state: ClientState, held: HeldJob, entry: HistoryEntry) -> Op[None]:
    try:
        is_kept = yield from history.write_now(state, held.session, held.key.name, [entry])
    except SessionEnded:
        yield from lose_session(state, held.session, ENDED_BY_STORE)
        raise lease.not_held_error(held) from None
    if is_kept and state.pauses:
        try:
            yield from _confirm_outcome(state, held.key.name, entry.ticket)
        except BackendUnavailable:
            if entry.by is None:
                raise
            # If a fail-over brings the job back without its outcome, it needs a worker again.
            held.session.detached_tickets.append(held.ticket.id)


def _confirm_outcome(state: ClientState, vm: str, ticket: str) -> Op[None]:
    """Wait until the replicas have the job's outcome. Raises `BackendUnavailable`."""
    entries = yield from history.replicate(state, vm)
    if not any(entry.ticket == ticket and is_final(entry) for entry in entries):
        raise _outcome_lost(vm)


def _outcome_lost(vm: str) -> BackendUnavailable:
    return BackendUnavailable(f"VM {vm!r}: the store has lost the end of the job; try again")


def has_outcome(state: ClientState, vm: str, ticket: str) -> Op[bool]:
    """Return whether a worker has written the job's outcome, and so only its end is missing."""
    state.set_deadline(state.clock.monotonic() + 2 * GRACE)
    entries = yield from history.read_entries(state, vm)
    found = any(entry.ticket == ticket and is_final(entry) for entry in entries)
    if found and state.pauses:
        yield from _confirm_outcome(state, vm, ticket)
    return found


def sleep(seconds: float) -> Op[None]:
    """Wait, in a thread or in a task."""
    yield from perform(Wait(seconds))


# -- outcomes ----------------------------------------------------------------------------------


def outcome(state: ClientState, vm: str, ticket: str, wait: Seconds) -> Op[JobOutcome]:
    """Return the outcome of a job, after at most ``wait`` seconds of waiting for its end."""
    vm = check_vm(vm)
    [ticket] = arguments.check_tickets(vm, [ticket])
    timeout = check_wait(wait)
    deadline, interval = state.clock.monotonic() + timeout, FIRST_INTERVAL
    while True:
        time_left = deadline - state.clock.monotonic()
        yield from admit(state, Priority.QUERY, time_left if timeout else None)
        try:
            found = yield from look_up(state, vm, ticket)
            if found.state not in ("waiting", "running") or state.clock.monotonic() >= deadline:
                return found
        except BackendUnavailable:
            if state.clock.monotonic() >= deadline:
                raise
        yield from sleep(max(0.0, min(interval, deadline - state.clock.monotonic())))
        interval = min(2 * interval, MAX_INTERVAL)


def look_up(state: ClientState, vm: str, ticket: str) -> Op[JobOutcome]:
    """Return the state of a job. Raises `BackendUnavailable` if a fail-over could undo its end."""
    found, accepted_at = yield from _read_outcome(state, vm, ticket)
    answer = accepted_at, found  # a key that has expired gives its ticket to another job
    if found.status is None and state.pauses and answer not in state.cache.confirmed:
        entries = yield from history.replicate(state, vm)
        kept = [past_outcome(vm, entry, entries) for entry in entries if entry.ticket == ticket]
        if kept != [found] or (yield from _present_ticket(state, vm)) == ticket:
            raise _outcome_lost(vm)
        state.cache.confirmed.append(answer)
    return found


def read_outcome(state: ClientState, vm: str, ticket: str) -> Op[JobOutcome]:
    """Return the state of a job, without waiting for the replicas."""
    return (yield from _read_outcome(state, vm, ticket))[0]


def _read_outcome(state: ClientState, vm: str, ticket: str) -> Op[tuple[JobOutcome, float | None]]:
    """Return the state of a job and, if it has ended, the time of its acceptance."""
    state.set_deadline(state.clock.monotonic() + 2 * GRACE)
    job = (yield from status(state, vm)).long
    if job is not None and job.accepted is not None and job.accepted.ticket == ticket:
        return present_outcome(vm, job, job.accepted), None
    deadline = state.clock.monotonic() + REPORT_WAIT
    while True:
        state.set_deadline(state.clock.monotonic() + 2 * GRACE)
        entries = yield from with_retries(state, lambda: history.read_entries(state, vm))
        entry = next((each for each in entries if each.ticket == ticket), None)
        if entry is None or ticket_kind(ticket) != "accepted":
            raise WrongJob(
                f"VM {vm!r}: no accepted job has the ticket {ticket!r:.60}, or the history no"
                " longer has it; pass the ticket that accept returned"
            )
        if found := past_outcome(vm, entry, entries):
            return found, entry.requested
        if state.clock.monotonic() >= deadline:
            raise OutcomeUnknown(
                f"VM {vm!r}: {entry.job} has ended, but no controller has recorded how;"
                " set 'history: true' for every controller",
                vm=vm,
                job=entry.job,
            )
        yield from sleep(MAX_INTERVAL / 2)
