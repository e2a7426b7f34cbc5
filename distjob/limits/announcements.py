"""Announcements, by which a VM's name leads to its waiting calls with ``limits=``.

Such a call moves between the queues of resources and VMs, with a new ticket in each. From its first
wait until it holds everything, it also has one ticket in a second record of each VM, of the kind
`ANNOUNCEMENT`. That ticket describes the requested job, and its `Target` names the present queue
entry. It ends with its session, like any waiter.

To call a request off, an operator evicts the announcement, and then its target. The call rewrites
the announcement in each queue, and removes it only when it holds its jobs. So either the call finds
the eviction notice and fails, or the operator finds its job in the VM's record.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn, Self, cast

import msgspec
from msgspec.structs import asdict, replace

from distjob._util.keys import ANNOUNCEMENTS
from distjob.errors import JobEvicted, RecordError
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
    with_retries,
)
from distjob.protocol.shards import on_shard
from distjob.protocol.state import ClientState, Session
from distjob.protocol.state.extension import Failure
from distjob.protocol.update import read_record, update_record, update_with_any_session
from distjob.protocol.wait import probe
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
from distjob.rules.vm import VM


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


class Target(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """The extension data of an announcement: the call's queue entry, and the labels of its job."""

    name: str
    ticket: str
    is_vm: bool = False
    """The queue is that of a VM, and not of a resource."""
    adding: bool = False
    """The call is ``add_limits``, so it holds the job already."""
    labels: dict[str, str] = {}

    @property
    def key(self) -> Key:
        return Key(VM if self.is_vm else RESOURCE, self.name)


class Announced(JobStatus, frozen=True, kw_only=True):
    """The status of an announcement. Users get its `waiter`."""

    target: Target

    def waiter(self) -> JobStatus:
        fields = asdict(self)
        to = fields.pop("target")
        if to.is_vm:
            return JobStatus(**fields)
        return PermitWaiter(**fields, resource=to.name, resource_ticket=to.ticket)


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

    def add_details(self, status: JobStatus, holder: Holder, wall: float) -> Announced:  # noqa: ARG002
        return Announced(**asdict(status), target=_target_of(holder.ticket))

    def is_duplicate(self, ticket: Ticket) -> bool:
        return _target_of(ticket).is_vm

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


def read_targets(state: ClientState, vm: str) -> Op[list[tuple[Ticket, Target]]]:
    """Read the announcements of a VM, oldest first. Raises as `read_record`."""
    state.check_open()
    record = (yield from read_record(state, Key(ANNOUNCEMENT, vm))).record
    return [(ticket, _target_of(ticket)) for ticket in record.queue]


# -- the waiting call ------------------------------------------------------------------------------


class Announcement:
    """The announcement of one call on one VM. Its operations must run on the VM's shard."""

    def __init__(self, state: ClientState, vm: str, request: Request) -> None:
        self.state = state
        self.key = Key(ANNOUNCEMENT, vm)
        self._request = request
        self._written: tuple[Session, Ticket] | None = None
        """The ticket that may be in the record, with its session."""
        self._has_notice = False

    @property
    def is_written(self) -> bool:
        """Whether the announcement may be in its record."""
        return self._written is not None

    @property
    def expired(self) -> bool:
        """Whether the announcement has ended with its session, and must be written again."""
        return self._written is not None and not self._written[0].alive

    def write(self, state: ClientState, target: Target) -> Op[None]:
        """Name the call's present queue entry. Raises `JobEvicted` or `STORE_ERRORS`."""
        deadline = state.clock.monotonic() + GRACE
        state.set_deadline(deadline + GRACE)
        if self._written is None or self.expired:
            session = yield from live_session(state, deadline)
            self.drop()
            ticket = self._request.ticket(session, state.owner, state.clock.wall())
        else:
            session, ticket = self._written
        target = replace(target, labels=dict(decode_labels(self._request.more)))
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
        record, target = Announcements(), _target_of(ticket)
        if isinstance(error, JobEvicted) and error.by:
            record = Announcements(evicted=(Eviction(ticket.id, "", error.by, error.reason),))
        # `begin` reports a failure in a VM's queue, but knows nothing of this record's notice.
        for extension in () if target.is_vm and not self._has_notice else self.state.extensions:
            extension.request_failed(self.key, ticket, how, record, f"in the queue of {target.key}")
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
            self._has_notice = True
            raise called_off(_target_of(ticket).key, "evicted", notice.by, notice.reason)


def called_off(key: Key, how: str, by: Owner, reason: str) -> JobEvicted:
    """Return the error of a request for ``key`` that was stopped by way of its VM."""
    why = f": {messages.shown(reason)}" if reason else ", who gave no reason"
    text = f"{key}: the request was {how} by {messages.owner_name(by)}{why}. It is no longer queued"
    return JobEvicted(text, by=by, reason=reason, **key.fields)


# -- the operator ----------------------------------------------------------------------------------


def abort(
    state: ClientState, vm: str, ticket: str, reason: str, job: Ticket | None
) -> Op[JobStatus | None]:
    """Call off the request with this ticket, or else the oldest one for an async job, if any.

    With ``job``, call off only the request to which that job was granted.
    """
    announced = yield from with_retries(state, partial(read_targets, state, vm))
    ended, _ = yield from probe(state, frozenset(each.session for each, _ in announced))
    for each, target in announced:
        if job is not None:  # all tickets of a call have the time of the call
            is_same = (each.session, each.asked, each.kind) == (job.session, job.asked, job.kind)
            is_meant = is_same and not target.adding
        else:
            is_meant = each.id == ticket if ticket else each.kind is not None
        if is_meant and each.session not in ended:
            for waiter in (yield from _call_off(state, vm, [each.id], reason)):
                return waiter
    return None


def evict(
    state: ClientState, vm: str, tickets: Collection[str], reason: str
) -> Op[list[JobStatus]]:
    """Call off the requests that have one of these tickets, here or in the VM's record.

    Return only the former. The caller evicts the latter from the VM's record, and describes them.
    """
    try:
        announced = yield from with_retries(state, partial(read_targets, state, vm))
    except RecordError:  # the jobs in the VM's record can still be evicted
        return []
    # Such a ticket may have been granted just now, and its call would then request the job again.
    if queued := [t.id for t, to in announced if to.key == Key(VM, vm) and to.ticket in tickets]:
        yield from admin.evict(state, vm, queued, reason, ANNOUNCEMENT)
    named = [each.id for each, _ in announced if each.id in tickets]
    return (yield from _call_off(state, vm, named, reason)) if named else []


def _call_off(state: ClientState, vm: str, tickets: list[str], reason: str) -> Op[list[JobStatus]]:
    """Evict these announcements, and their targets. Raises as `admin.evict`."""
    evicted = cast(
        "list[Announced]", (yield from admin.evict(state, vm, tickets, reason, ANNOUNCEMENT))
    )
    for to in (job.target for job in evicted):
        remove = partial(
            admin.evict, name=to.name, tickets=[to.ticket], reason=reason, kind=to.key.kind
        )
        with suppress(*STORE_ERRORS):  # the request then fails when its turn comes
            yield from on_shard(state, to.name, remove)
    return [job.waiter() for job in evicted]
