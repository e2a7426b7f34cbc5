"""Announcements, by which a VM's name leads to its waiting calls with ``limits=``.

Such a call moves between the queues of resources and VMs, with a new ticket in each. From its first
wait until it holds everything, it also has one ticket in a second record of each VM, of the kind
`ANNOUNCEMENT`. That ticket describes the requested job, and its `Target` names the present queue
entry. It ends with its session, like any waiter.

To cancel a request, an operator evicts the announcement, and then its target if that still waits.
The call rewrites the announcement in each queue, and removes it only when it holds its jobs. So
either the call finds the eviction notice and fails, or the operator finds its job on the VM.

A notice can be removed with its session. A call that has lost its session therefore goes on only if
its announcement is still there, and then moves it to the new session.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn, Self, cast

import msgspec
from msgspec.structs import asdict, replace

from distjob._util.keys import ANNOUNCEMENTS
from distjob.errors import BackendUnavailable, JobEvicted, OutcomeUnknown, RecordError, WrongJob
from distjob.limits.kind import RESOURCE
from distjob.protocol import admin
from distjob.protocol.aborts import cancelled, untraceable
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
from distjob.protocol.update import read_record, update_record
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
from distjob.rules.ticket import Eviction, Holder, Ticket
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
    adding: bool = False
    """Whether the VM's async job waits in ``add_limits``, so that this is not a further job."""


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
        return PermitWaiter(**fields, resource=to.name, resource_ticket=to.ticket, adding=to.adding)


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


class AnnouncementLost(Exception):
    """An announcement has ended with its session. The call must not retry, but raise `error`."""

    def __init__(self, error: BackendUnavailable) -> None:
        super().__init__()
        self.error = error


class Announcement:
    """The announcement of one call on one VM. Its operations must run on the VM's shard."""

    def __init__(self, state: ClientState, vm: str, request: Request) -> None:
        self.state = state
        self.key = Key(ANNOUNCEMENT, vm)
        self._request = request
        self._ticket: Ticket | None = None
        """The ticket that may be in the record."""
        self._session: Session | None = None
        """No notice is lost while this session lives. None if no write can have been applied."""
        self._has_notice = False

    @property
    def is_written(self) -> bool:
        """Whether the announcement may be in its record."""
        return self._ticket is not None

    @property
    def expired(self) -> bool:
        """Whether the announcement has no live session, and must be written again."""
        return self._ticket is not None and not (self._session and self._session.alive)

    def write(self, state: ClientState, target: Target) -> Op[None]:
        """Name the call's present queue entry.

        Raises `JobEvicted`, `AnnouncementLost` or `STORE_ERRORS`.
        """
        target = replace(target, labels=dict(decode_labels(self._request.more)))
        more = msgspec.Raw(msgspec.json.encode(target))
        return self._write(more, state.clock.monotonic() + GRACE)

    def _write(self, more: msgspec.Raw, deadline: float) -> Op[None]:
        state = self.state
        state.set_deadline(deadline + GRACE)
        session = yield from live_session(state, deadline)
        ticket = self._ticket or self._request.ticket(session, state.owner, state.clock.wall())
        ticket = self._ticket = replace(ticket, session=session.id, more=more)
        state.cleanup.start_begin(self.key, ticket.id, adopts=False)
        may_add, in_doubt_count = self._session in (None, session), session.in_doubt_count

        def edit(record: Record) -> tuple[Record, None]:
            is_missing = not record.waits(ticket.id)
            if ticket in record.queue or (
                is_missing and (not may_add or eviction_of(record, ticket.id))
            ):
                return record, None
            queue = {each.id: each for each in (*record.queue, ticket)}
            return replace(record, queue=tuple(queue.values())), None

        try:
            update = yield from update_record(state, session, self.key, edit, deadline=deadline)
        except SessionEnded:
            yield from lose_session(state, session, ENDED_BY_STORE)
            return
        finally:
            if may_add and in_doubt_count != session.in_doubt_count:
                self._session = session
        self._check(ticket, update.snapshot.record)
        if not update.snapshot.record.waits(ticket.id):
            raise AnnouncementLost(untraceable(Key(VM, self.key.name)))
        self._session = session

    def finish(self, timeout: float) -> Op[None]:
        """Remove the announcement, unless it was evicted. Raises as `write`."""
        state, deadline = self.state, self.state.clock.monotonic() + timeout
        while (ticket := self._ticket) is not None:
            if (session := self._session) is None or not session.alive:
                yield from self._write(ticket.more, deadline)
            elif (yield from self._remove(session, ticket, deadline)):
                state.cleanup.finish_begin(self.key, ticket.id)
                self._ticket = self._session = None
            else:
                yield from lose_session(state, session, ENDED_BY_STORE)

    def _remove(self, session: Session, ticket: Ticket, deadline: float) -> Op[bool]:
        """Remove the ticket, or return False if ``session`` has ended."""
        self.state.set_deadline(deadline + GRACE)

        def edit(record: Record) -> tuple[Record, None]:
            return record.dequeue((ticket.id,)), None

        try:
            update = yield from update_record(
                self.state, session, self.key, edit, deadline=deadline
            )
        except SessionEnded:
            return False
        self._check(ticket, update.snapshot.record)
        if update.committed:
            return True
        is_alive = partial(probe, self.state, frozenset((session.id,)))
        ended, _ = yield from with_retries(self.state, is_alive)
        return not ended

    def fail(self, how: Failure, error: BaseException) -> Op[None]:
        """Report the call's failure to the history, and remove the announcement."""
        if (ticket := self._ticket) is None:
            return
        record, target = Announcements(), _target_of(ticket)
        if isinstance(error, JobEvicted) and error.by:
            record = Announcements(evicted=(Eviction(ticket.id, "", error.by, error.reason),))
        # `begin` reports a failure in a VM's queue, but knows nothing of this record's notice.
        for extension in () if target.is_vm and not self._has_notice else self.state.extensions:
            extension.request_failed(self.key, ticket, how, record, f"in the queue of {target.key}")
        self.state.set_deadline(self.state.clock.monotonic() + 2 * GRACE)
        self.state.cleanup.finish_begin(self.key, ticket.id)
        self._ticket = self._session = None
        if (session := self.state.session) is not None:
            yield from abandon_now(self.state, session, self.key, ticket.id)

    def drop(self) -> None:
        """Have the announcement removed in the background. Like a finalizer, this takes no lock."""
        if self._ticket is not None:
            self.state.cleanup.dropped.append((self.key, self._ticket.id))
            self.state.outbox.callback_wakeup.set()

    def _check(self, ticket: Ticket, record: Record) -> None:
        if (notice := eviction_of(record, ticket.id)) is not None:
            self._has_notice = True
            raise cancelled(_target_of(ticket).key, "evicted", notice.by, notice.reason)


# -- the operator ----------------------------------------------------------------------------------


def abort(
    state: ClientState, vm: str, ticket: str, reason: str, job: Ticket | None
) -> Op[JobStatus | None]:
    """Cancel the request with this ticket, or else the oldest one for an async job, if any.

    With ``job``, cancel only the request to which that job was granted. If the call gets its job
    first, that job is asked to abort.
    """
    announced = yield from with_retries(state, partial(read_targets, state, vm))
    ended, _ = yield from probe(state, frozenset(each.session for each, _ in announced))
    for each, target in announced:
        if job is not None:
            is_meant = _is_same_call(each, job) and not target.adding
        else:
            is_meant = each.id == ticket if ticket else each.kind is not None
        if not is_meant or each.session in ended:
            continue
        try:
            for waiter in (yield from _cancel(state, vm, {each.id}, reason)):
                return waiter
        except OutcomeUnknown:
            with suppress(*STORE_ERRORS):
                if running := (yield from _abort_job_of(state, vm, each, reason)):
                    return running
            raise
        if running := (yield from _abort_job_of(state, vm, each, reason)):
            return running
    return None


def _is_same_call(one: Ticket, other: Ticket) -> bool:
    """Return whether two tickets belong to one call. All its tickets have the time of the call."""
    return (one.owner, one.asked, one.kind) == (other.owner, other.asked, other.kind)


def _abort_job_of(state: ClientState, vm: str, call: Ticket, reason: str) -> Op[JobStatus | None]:
    """Ask the async job to abort that was granted to the announced ``call``, if it is running."""
    snapshot = yield from with_retries(state, partial(read_record, state, Key(VM, vm)))
    running = cast("JobRecord", snapshot.record).async_
    if running is not None and _is_same_call(running.ticket, call):
        with suppress(WrongJob):
            return (yield from admin.abort(state, vm, reason, running.ticket.id))
    return None


def evict(
    state: ClientState, vm: str, tickets: Collection[str], reason: str
) -> Op[list[JobStatus]]:
    """Cancel the requests that have one of these tickets, here or in the VM's record.

    Return only the former. The caller evicts the latter from the VM's record, and describes them.
    """
    try:
        announced = yield from with_retries(state, partial(read_targets, state, vm))
    except RecordError:  # the jobs in the VM's record can still be evicted
        return []
    tickets = set(tickets)
    # Such a ticket may have been granted just now, and its call would then request the job again.
    if queued := [t.id for t, to in announced if to.key == Key(VM, vm) and to.ticket in tickets]:
        yield from admin.evict(state, vm, queued, reason, ANNOUNCEMENT)
    named = {each.id for each, _ in announced if each.id in tickets}
    return (yield from _cancel(state, vm, named, reason)) if named else []


def _cancel(state: ClientState, vm: str, tickets: set[str], reason: str) -> Op[list[JobStatus]]:
    """Evict these announcements, and their waiting targets. Raises as `admin.evict_waiters`."""
    removed = yield from admin.evict_waiters(state, Key(ANNOUNCEMENT, vm), tickets, reason)
    evicted = cast("list[Announced]", removed)
    targets: dict[Key, set[str]] = defaultdict(set)
    for job in evicted:
        targets[job.target.key].add(job.target.ticket)
    for key, waiting in targets.items():
        remove = partial(admin.evict_waiters, key=key, tickets=waiting, reason=reason)
        with suppress(*STORE_ERRORS):  # the requests then fail when their turn comes
            yield from on_shard(state, key.name, remove)
    return [job.waiter() for job in evicted]
