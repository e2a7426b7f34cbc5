"""Announcements, by which a VM's name leads to its requests that wait for permits.

Such a request is not in the VM's record, where it would block other jobs. Instead, it has a ticket
in a second record of the VM, of the kind `ANNOUNCEMENT`. The ticket describes the requested job,
and its `Target` names the queue entry in the resource. It ends with its session, like any waiter.

To call a request off, an operator evicts the announcement, and then its target. The request
rewrites the announcement after each move to another queue, and removes it before it asks for its
jobs. So it finds the eviction notice even if it has left the target in the meantime.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn, Self, cast

import msgspec
from msgspec.structs import asdict, replace

from distjob._util.keys import ANNOUNCEMENTS
from distjob.errors import JobEvicted
from distjob.limits.kind import RESOURCE
from distjob.protocol import admin
from distjob.protocol.effects import Op
from distjob.protocol.requests import Request
from distjob.protocol.retry import (
    ENDED_BY_STORE,
    GRACE,
    STORE_ERRORS,
    SessionEnded,
    live_session,
    lose_session,
)
from distjob.protocol.shards import on_shard
from distjob.protocol.state import ClientState, Session
from distjob.protocol.state.extension import Failure
from distjob.protocol.status import status
from distjob.protocol.update import update_record, update_with_any_session
from distjob.protocol.withdraw import abandon_now
from distjob.rules import codec, messages
from distjob.rules.eviction import eviction_of
from distjob.rules.jobs import Slot
from distjob.rules.keys import Key, RecordKind
from distjob.rules.labels import decode_labels
from distjob.rules.queue import Record, TicketFilter
from distjob.rules.record import JobRecord
from distjob.rules.status import JobStatus
from distjob.rules.ticket import Eviction, Holder, Owner, Ticket


class PermitWaiter(JobStatus, frozen=True, kw_only=True):
    """A waiter of a VM that is in the queue of a resource, and so does not block the VM.

    ``waits_for`` is empty, because no job of the VM blocks it.
    """

    resource: str
    """The name of the resource."""
    resource_ticket: str
    """The request's ticket in that resource."""
    position: int | None = None
    """The position in the resource's queue, from 1; None if it has just left, or is unreadable."""


class Target(msgspec.Struct, frozen=True, gc=False):
    """The extension data of an announcement: the request's ticket in a resource, and its labels."""

    resource: str
    ticket: str
    labels: dict[str, str] = {}


class Announcements(Record, frozen=True, gc=False, omit_defaults=True):
    """The announcements of one VM, as a queue from which nothing is ever granted."""

    @property
    def idle(self) -> bool:
        return not (self.queue or self.evicted)

    def holders(self) -> Iterator[tuple[Slot, Holder]]:
        return iter(())

    def blockers(self, ticket: Ticket) -> tuple[()]:  # noqa: ARG002
        return ()

    def due(self) -> tuple[()]:
        return ()

    def to_replicate(self, new: Self) -> None:
        """Return None, because no announcement outlives its session."""

    def without(self, free: TicketFilter, drop: TicketFilter) -> Self:  # noqa: ARG002
        return replace(self, queue=tuple(ticket for ticket in self.queue if not drop(ticket)))

    def _unchanged(self, *_args: Any, **_kwargs: Any) -> Self:
        return self

    promote = at = with_pause = _unchanged


class _Extension(msgspec.Struct):
    waiting: Announcements


class _AnnouncementKind(RecordKind):
    empty = Announcements()
    job_name = staticmethod(messages.job_name)

    def encode(self, record: Announcements) -> bytes | None:
        return None if record.idle else codec.wrap(_Extension(record))

    def decode(self, name: str, version: int, value: bytes | None) -> Record:
        return self.empty if value is None else codec.parse(self.space, name, version, value, _read)

    def add_details(self, status: JobStatus, holder: Holder, wall: float) -> PermitWaiter:  # noqa: ARG002
        to = _target_of(holder.ticket)
        return PermitWaiter(**asdict(status), resource=to.resource, resource_ticket=to.ticket)

    def log_entry(self, *_args: Any) -> None:
        """Return None: few clients write this record, so a commit soon succeeds."""

    def timeout_text(self, *_args: Any, **_kwargs: Any) -> NoReturn:
        raise AssertionError("an announcement is never refused")

    full_text = timeout_text


ANNOUNCEMENT: RecordKind = _AnnouncementKind(ANNOUNCEMENTS)


def _read(wrapper: JobRecord, _version: int) -> Announcements:
    record = msgspec.json.decode(wrapper.more, type=_Extension).waiting
    for ticket in record.queue:
        _target_of(ticket)  # raises if it is invalid
    return record


def _target_of(ticket: Ticket) -> Target:
    return msgspec.json.decode(ticket.more, type=Target)


# -- the waiting call ------------------------------------------------------------------------------


class Announcement:
    """The announcement of one call on one VM. Its operations must run on the VM's shard."""

    def __init__(self, state: ClientState, vm: str, request: Request) -> None:
        self.state = state
        self.key = Key(ANNOUNCEMENT, vm)
        self._request = request
        self._written: tuple[Session, Ticket] | None = None
        """The ticket that may be in the record, with its session."""

    @property
    def expired(self) -> bool:
        """Whether the announcement has ended with its session, and must be written again."""
        return self._written is not None and not self._written[0].alive

    def write(self, state: ClientState, resource: str, ticket_id: str) -> Op[None]:
        """Name the call's present queue entry. Raises `JobEvicted` or `STORE_ERRORS`."""
        deadline = state.clock.monotonic() + GRACE
        state.set_deadline(deadline + GRACE)
        if self._written is None or self.expired:
            session = yield from live_session(state, deadline)
            self.drop()
            ticket = self._request.ticket(session, state.owner, state.clock.wall())
        else:
            session, ticket = self._written
        target = Target(resource, ticket_id, dict(decode_labels(self._request.more)))
        ticket = replace(ticket, more=msgspec.Raw(msgspec.json.encode(target)))
        self._written = session, ticket
        state.cleanup.start_begin(self.key, ticket.id, adopts=False)

        def edit(record: Record) -> tuple[Record, Eviction | None]:
            if (notice := eviction_of(record, ticket.id)) or ticket in record.queue:
                return record, notice
            queue = {each.id: each for each in (*record.queue, ticket)}
            return replace(record, queue=tuple(queue.values())), None

        try:
            update = yield from update_record(state, session, self.key, edit, deadline=deadline)
        except SessionEnded:
            yield from lose_session(state, session, ENDED_BY_STORE)
        else:
            self._check(ticket, update.result)

    def finish(self, timeout: float) -> Op[None]:
        """Remove the announcement, unless it was evicted. Raises `JobEvicted` or `STORE_ERRORS`."""
        if self._written is None:
            return
        _, ticket = self._written

        def edit(record: Record) -> tuple[Record, Eviction | None]:
            return record.dequeue((ticket.id,)), eviction_of(record, ticket.id)

        update = yield from update_with_any_session(self.state, self.key, edit, timeout=timeout)
        self._check(ticket, update.result)
        self.state.cleanup.finish_begin(self.key, ticket.id)
        self._written = None

    def fail(self, how: Failure, error: BaseException) -> Op[None]:
        """Report the call's failure to the history, and remove the announcement."""
        if self._written is None:
            return
        session, ticket = self._written
        record, reason = (
            Announcements(),
            f"in the queue of {Key(RESOURCE, _target_of(ticket).resource)}",
        )
        if isinstance(error, JobEvicted) and error.by:
            record = Announcements(evicted=(Eviction(ticket.id, "", error.by, error.reason),))
        for extension in self.state.extensions:
            extension.request_failed(self.key, ticket, how, record, reason)
        self.state.set_deadline(self.state.clock.monotonic() + 2 * GRACE)
        self.state.cleanup.finish_begin(self.key, ticket.id)
        self._written = None
        if session.alive:
            yield from abandon_now(self.state, session, self.key, ticket.id)

    def drop(self) -> None:
        """Have the announcement removed in the background. Like a finalizer, this takes no lock."""
        if self._written is not None:
            self.state.cleanup.dropped.append((self.key, self._written[1].id))
            self.state.outbox.callback_wakeup.set()

    def _check(self, ticket: Ticket, notice: Eviction | None) -> None:
        if notice is not None:
            raise called_off(_target_of(ticket).resource, "evicted", notice.by, notice.reason)


def called_off(resource: str, how: str, by: Owner, reason: str) -> JobEvicted:
    """Return the error of a request for a permit that was stopped by way of its VM."""
    key = Key(RESOURCE, resource)
    why = f": {messages.shown(reason)}" if reason else ", who gave no reason"
    text = f"{key}: the request was {how} by {messages.owner_name(by)}{why}. It is no longer queued"
    return JobEvicted(text, by=by, reason=reason, **key.fields)


# -- the operator ----------------------------------------------------------------------------------


def abort(state: ClientState, vm: str, ticket: str, reason: str) -> Op[JobStatus | None]:
    """Call off the request with this ticket, or else the oldest one for an async job, if any."""
    for job in (yield from status(state, vm, ANNOUNCEMENT)).waiters:
        is_meant = job.ticket == ticket if ticket else job.job.startswith("async ")
        if is_meant and job.alive and (yield from call_off(state, vm, [job.ticket], reason)):
            return job
    return None


def call_off(
    state: ClientState, vm: str, tickets: Collection[str], reason: str
) -> Op[list[JobStatus]]:
    """Evict these announcements, and their requests in the resources. Raises as `admin.evict`."""
    evicted = yield from admin.evict(state, vm, tickets, reason, ANNOUNCEMENT)
    for job in cast("list[PermitWaiter]", evicted):
        remove = partial(
            admin.evict,
            name=job.resource,
            tickets=[job.resource_ticket],
            reason=reason,
            kind=RESOURCE,
        )
        with suppress(*STORE_ERRORS):  # the request then fails when its turn comes
            yield from on_shard(state, job.resource, remove)
    return evicted
