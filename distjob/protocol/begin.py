"""Acquire one job.

A *begin* (one call that requests a job) creates a *ticket* (the request's entry) and adds it to the
VM's record. The record's rules return a verdict:

    GRANTED     the job is held
    WAITING     the ticket is in the queue; wait until it is granted or the deadline passes
    any other   the request is refused

A refusal is final only after the store has confirmed (`probe`) that all sessions in the record, and
the caller's own, are alive. So an expired session never causes a "busy" or "queue full" error.

A request for a resource takes the same path, with the resource's store key as the VM's name.

A ticket belongs to one session. If that session ends, the begin starts a new attempt with a new
ticket, at the end of the queue. A begin that fails or is cancelled removes its ticket from the
record: at once if possible, otherwise in the background.

A *step* is a nested job of an async (long-running) job. An *orphan* is an async job that has
outlived its owner's session. *Housekeeping* is the client's background cleanup loop. A store that
may have lost writes *pauses* (refuses) grants for a time.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, NoReturn

import msgspec

from distjob.errors import (
    BackendUnavailable,
    ClientClosed,
    JobEvicted,
    JobTimeout,
    LeaseLost,
    NotOwner,
    OutcomeUnknown,
    QueueFull,
    RecordError,
    WrongJob,
)
from distjob.hooks import Begun, Blocker, GaveUp, Refused, TimedOut, Waiting
from distjob.protocol.bound import remove_stale
from distjob.protocol.coalesce import CoalesceTimeout
from distjob.protocol.effects import Op
from distjob.protocol.state import IDLE, ClientState, HeldJob, Session, Snapshot
from distjob.protocol.state.locks import LockTimeout
from distjob.protocol.update import (
    GRACE,
    NO_SESSIONS,
    SessionEnded,
    live_session,
    lose_session,
    no_edit,
    update_record,
)
from distjob.protocol.wait import probe, wait_in_queue
from distjob.protocol.withdraw import abandon_later, abandon_now, withdraw_tickets
from distjob.rules import async_job
from distjob.rules.eviction import eviction_of
from distjob.rules.history import Outcome, blocker_of
from distjob.rules.jobs import AgentJob, AsyncJob, Job, Mask, OnOwnerLoss
from distjob.rules.messages import (
    delays_text,
    evicted_text,
    full_text,
    job_name,
    libvirt_text,
    timeout_text,
    unadoptable_text,
)
from distjob.rules.record import JobRecord
from distjob.rules.reserved import subject
from distjob.rules.resource import adopt_place, request_place
from distjob.rules.ticket import NO_EXTENSION, Holder, Owner, Ticket, Verdict

_BLOCKED = (Verdict.WAITING, Verdict.BUSY, Verdict.FULL)


class JobSpec(msgspec.Struct, frozen=True, gc=False):
    """The validated arguments of a begin call."""

    api: str
    """The name of the caller's operation; for display only."""
    job: Job | None = None
    agent: AgentJob | None = None
    kind: AsyncJob | None = None
    """The type of the async job to begin or adopt, or of the one that a step belongs to."""
    parent: str = ""
    """For a step, the ticket id of its async job."""
    mask: Mask | None = None
    on_owner_loss: OnOwnerLoss = OnOwnerLoss.RELEASE
    more: msgspec.Raw = NO_EXTENSION
    """The ticket's extension data, which contains the labels."""
    adopts: bool = False
    """Take over an async job that has no owner, instead of beginning a new one."""
    last_ticket: str = ""
    """Adopt only the job whose last owner had this ticket id. Empty means any."""
    bound_to: tuple[str, str] | None = None
    """Adopt the place that is bound to this VM and job id."""
    confirms: bool = True
    """Let an async job outlive its owner, if it asks for that, as soon as it is granted."""
    asked: float | None = None
    """For a place that the caller has waited for before, the wall-clock time of its call."""
    brief: bool = False
    """The call's deadline is later than this request's, so a timeout is not its outcome."""
    for_job: HeldJob | None = None
    """The async job that this step, or this adoption of a permit, is for."""
    detaches_on_error: bool | None = None
    """See `HeldJob.detaches_on_error`."""
    hold: float = math.inf
    """Seconds after the grant at which the job is lost even though its session is alive."""
    on_granted: Callable[[HeldJob], None] = lambda _: None
    """Hands the job to its lease as soon as it is held, with no yield in between."""

    @property
    def may_orphan(self) -> bool:
        """Whether the job is to stay in the record, without an owner, when its session ends."""
        return self.on_owner_loss is OnOwnerLoss.ORPHAN

    def with_on_granted(self, on_granted: Callable[[HeldJob], None]) -> JobSpec:
        """Return a copy with this `on_granted` callback."""
        return msgspec.structs.replace(self, on_granted=on_granted)

    def ticket(self, session: Session, owner: Owner, wall: float) -> Ticket:
        """Return a ticket with a new id. ``wall`` is the wall-clock time of the request."""
        return Ticket(
            id=session.next_ticket_id(),
            session=session.id,
            owner=owner,
            api=self.api,
            asked=round(wall if self.asked is None else self.asked, 3),
            job=self.job,
            agent=self.agent,
            kind=self.kind,
            parent=self.parent,
            mask=self.mask,
            on_owner_loss=self.on_owner_loss,
            more=self.more,
        )


def new_ticket(state: ClientState, session: Session, spec: JobSpec) -> Ticket:
    """Return a new ticket of this client for ``spec``."""
    return spec.ticket(session, state.owner, state.clock.wall())


class Busy(Exception):
    """The job cannot start now, and the caller does not want to wait."""


def begin(state: ClientState, vm: str, spec: JobSpec, wait: float) -> Op[HeldJob]:
    """Begin a job, waiting for at most ``wait`` seconds. After any error the job is not held."""
    return _begin(state, vm, spec, wait)


def begin_now(state: ClientState, vm: str, spec: JobSpec) -> Op[HeldJob | None]:
    """Begin a job if it can start now; otherwise return None."""
    try:
        return (yield from _begin(state, vm, spec, None))
    except Busy:
        return None


def adopt(state: ClientState, vm: str, spec: JobSpec) -> Op[HeldJob]:
    """Become the owner of an async job that has none, without waiting."""
    return _begin(state, vm, spec, None)


def _begin(state: ClientState, vm: str, spec: JobSpec, wait: float | None) -> Op[HeldJob]:
    """Request the job, again whenever the session ends. With ``wait=None``, never queue."""
    started_at = state.clock.monotonic()
    deadline = started_at + (GRACE if wait is None else wait)
    # The deadline for all store requests. `GRACE` is the time allowed for retries during an outage.
    state.set_deadline(started_at + (wait or 0.0) + 2 * GRACE)
    previous_id = ""
    while True:
        session = yield from live_session(state, deadline)
        attempt = _Attempt(
            state, session, vm, spec, wait=wait, started_at=started_at, previous_id=previous_id
        )
        previous_id = attempt.ticket.id
        try:
            return (yield from attempt.run())
        except SessionEnded:
            pass
        yield from lose_session(state, session, "the session ended during a request for a job")
        state.check_open()
        if spec.parent:
            msg = f"VM {vm!r}: the session that owns the async {spec.kind} has ended"
            raise LeaseLost(msg, vm=vm)


class _Attempt:
    """The life of one ticket, from its request to a grant, a refusal or its withdrawal."""

    __slots__ = (
        "adopted",
        "confirming",
        "deadline",
        "has_verdict",
        "no_room",
        "outcome_event_due",
        "previous_id",
        "queued",
        "recoveries",
        "session",
        "spec",
        "started_at",
        "state",
        "ticket",
        "verdict",
        "vm",
        "wait",
    )

    def __init__(
        self,
        state: ClientState,
        session: Session,
        vm: str,
        spec: JobSpec,
        *,
        wait: float | None,
        started_at: float,
        previous_id: str,
    ) -> None:
        self.state = state
        self.session = session
        self.vm = vm
        self.spec = spec
        self.ticket = new_ticket(state, session, spec)
        self.previous_id = previous_id
        """The previous attempt's ticket id. If that ticket was evicted, this attempt fails too."""
        self.wait = wait
        self.started_at = started_at
        self.deadline = started_at + (GRACE if wait is None else wait)
        self.verdict = Verdict.BUSY
        self.has_verdict = False
        """The attempt has reached a grant or a refusal, and was not cut short by an exception."""
        self.queued = False
        """The ticket has waited in the queue."""
        self.adopted: Holder | None = None
        """For an adoption, the job with the ticket of its last owner."""
        self.confirming = False
        """The job was granted, and the attempt has started to confirm or verify the grant."""
        # The count changes if the store may have lost writes; see `verify`.
        self.recoveries = session.recoveries
        self.no_room = False
        """The store has refused the record with this ticket in its queue as too large."""
        self.outcome_event_due = False
        """The hooks have received `Waiting`, but not yet the event that ends the wait."""

    def run(self) -> Op[HeldJob]:
        """Acquire the job, or raise and make sure that the ticket leaves the record."""
        vm, ticket_id = self.vm, self.ticket.id
        held: HeldJob | None = None
        try:
            self.state.cleanup.start_begin(vm, ticket_id, adopts=self.spec.adopts)
            snapshot = yield from self.acquire()
            held = self.accept_grant(snapshot)
            self.has_verdict = True
        except (SessionEnded, ClientClosed, JobTimeout):
            if self.confirming:  # a confirmed async job would stay behind as an orphan
                self.abandon_later()
            raise  # otherwise the ticket ends with its session, or was already withdrawn
        except GeneratorExit:  # no further effect can be yielded
            self.abandon_later()
            raise
        except (BackendUnavailable, OutcomeUnknown, RecordError) as error:
            if not (self.is_in_queue() or self.confirming or isinstance(error, OutcomeUnknown)):
                raise  # nothing was changed
            yield from self.abandon()
            if isinstance(error, RecordError):
                raise
            raise self.outcome_unknown(error) from error
        except BaseException:  # a cancelled begin must leave nothing behind
            yield from self.abandon()
            raise
        finally:
            try:
                self.state.finish_begin(vm, ticket_id)
            except BaseException:  # a signal handler interrupted the call
                self.state.finish_begin(vm, ticket_id, retry=True)
                raise
            if not self.has_verdict:
                self.emit_gave_up()
        return held or self.raise_refusal(snapshot.record)

    def acquire(self) -> Op[Snapshot]:
        """Request the job and wait for a final `verdict`. Return the record that it rests on."""
        state = self.state
        try:
            snapshot = yield from self.request(require_lock=self.wait is not None)
        except LockTimeout:
            snapshot = yield from self.withdraw_on_timeout(None)
        while self.verdict is Verdict.WAITING:
            if not self.queued:
                self.queued = True
                self.emit_waiting(snapshot.record)
            snapshot = yield from wait_in_queue(
                state, self.session, self.vm, self.ticket.id, snapshot, deadline=self.deadline
            )
            if snapshot.record.waits(self.ticket.id):
                snapshot = yield from self.withdraw_on_timeout(snapshot.record)
            if snapshot.record.holder_of(self.ticket.id):
                self.verdict = Verdict.GRANTED
            else:  # the ticket was evicted, its async job has ended, or the store has lost it
                snapshot = yield from self.request()
        if self.verdict is Verdict.GRANTED:
            if self.ticket.stays and self.spec.confirms:  # the job is to outlive its owner
                snapshot = yield from self.confirm(snapshot)
            if self.recoveries != self.session.recoveries:
                snapshot = yield from self.verify()
            if not snapshot.record.holder_of(self.ticket.id):
                return (yield from self.acquire())  # the store has lost the grant
            if not self.session.is_valid(state.clock.monotonic()):
                raise SessionEnded  # the session's deadline has passed, so the job is already lost
        if self.spec.parent and self.spec.for_job is not None:
            self.check_parent(self.spec.for_job)
        return snapshot

    def check_parent(self, parent: HeldJob) -> None:
        """Raise `LeaseLost`, whatever the verdict, if the step's async job was lost in the wait.

        Such a job stays in the record a little longer, so the store can still grant its step.
        """
        now = self.state.clock.monotonic()
        if parent.limited is not None and (permit := parent.limited.lost_place(now)):
            problem = f"has lost its permit in {subject(permit.vm)}"
        elif now >= parent.hold_until:
            problem = "has reached its hold limit"
        else:
            return
        msg = f"VM {self.vm!r}: cannot begin a step: the async {self.spec.kind} {problem}"
        raise LeaseLost(msg, vm=self.vm)

    def request(self, *, require_lock: bool = False) -> Op[Snapshot]:
        """Add the ticket to the record and set `verdict`.

        If the request is refused, remove expired sessions from the record and try again. With
        ``require_lock``, wait for the VM's local lock for at least `GRACE`, even if ``wait`` is 0,
        and then raise `LockTimeout`.
        """
        state, session = self.state, self.session
        ended = NO_SESSIONS
        deadline = self.extended_deadline() if require_lock else self.deadline
        while True:
            try:
                update = yield from update_record(
                    state,
                    session,
                    self.vm,
                    self.request_edit,
                    deadline=deadline,
                    ended=ended,
                    require_lock=require_lock,
                )
            except RecordError as error:
                if self.no_room or not error.too_large:
                    raise
                self.no_room = True
                continue
            self.verdict, self.no_room = update.result, False
            if self.verdict in _BLOCKED and (record := update.snapshot.record).is_resource:
                freed, _ = yield from remove_stale(state, session, self.vm, record, deadline)
                if freed is not None:
                    continue
            if self.verdict in (Verdict.GRANTED, Verdict.WAITING, Verdict.EVICTED):
                return update.snapshot
            if update.committed and update.snapshot.record.is_resource:
                ended = NO_SESSIONS
                continue  # the commit may have granted a waiter, and it grants only one place
            ended, _ = yield from probe(state, update.snapshot.record.sessions() | {session.id})
            if session.id in ended or not session.is_valid(state.clock.monotonic()):
                raise SessionEnded
            if not ended:
                return update.snapshot

    def request_edit(self, record: JobRecord) -> tuple[JobRecord, Verdict]:
        """Return the record with this ticket added, and the verdict."""
        if eviction_of(record, self.ticket.id, self.previous_id):
            return record, Verdict.EVICTED
        ticket, wall, wait = self.ticket, self.state.clock.wall(), self.wait is not None
        is_place = ticket.job is None and ticket.agent is None
        if self.spec.adopts:
            if self.spec.bound_to is not None:
                # Another client can adopt the job only after this one has lost it. That client's
                # adoption of the permit then follows this commit, or makes it stale.
                job, now = self.spec.for_job, self.state.clock.monotonic()
                if job is not None and not job.is_valid(now) and not record.owned(ticket.id):
                    return record, Verdict.WRONG_JOB
                return adopt_place(record, ticket, self.spec.bound_to)[::-1]
            verdict, new = async_job.adopt(record, ticket, self.spec.last_ticket)
            if new is not record:
                self.adopted = record.async_
            return new, verdict
        if is_place:
            senior = self.spec.asked is not None
            verdict, new = request_place(record, ticket, wall=wall, wait=wait, senior=senior)
        else:
            max_queued = self.state.max_queued
            verdict, new = record.request(ticket, wall=wall, max_queued=max_queued, wait=wait)
        if self.no_room and new is not record and (is_place or verdict is Verdict.WAITING):
            return record, Verdict.FULL
        if verdict is Verdict.WAITING:  # register before the commit, so that no wake-up is missed
            self.state.waiting.register(self.vm, self.ticket.id)
        return new, verdict

    def confirm(self, granted: Snapshot) -> Op[Snapshot]:
        """Mark the granted async job as one that outlives its owner.

        Only the owner commits this mark. A job that is granted to a dead waiter is never orphaned.
        """

        def edit(record: JobRecord) -> tuple[JobRecord, None]:
            return async_job.confirm(record, self.ticket.id), None

        self.confirming = True
        update = yield from update_record(
            self.state, self.session, self.vm, edit, deadline=self.extended_deadline()
        )
        # If the job was evicted meanwhile, return the grant: the lease then reports the loss. If
        # the store can lose writes (`pauses`), return the new record, so that `acquire` retries.
        evicted = update.snapshot.record.owned(self.ticket.id) is None
        return granted if evicted and not self.state.pauses else update.snapshot

    def verify(self) -> Op[Snapshot]:
        """Read the record again: the store may have lost the grant while this begin was running.

        The keep-alive loop verifies only jobs that are held already; see recovery.py.
        """
        self.confirming = True
        deadline = self.extended_deadline()
        while True:
            recoveries = self.session.recoveries
            self.state.cache.discard(self.vm)
            update = yield from update_record(
                self.state, self.session, self.vm, no_edit, deadline=deadline
            )
            if recoveries == self.session.recoveries:
                return update.snapshot

    def withdraw_on_timeout(self, last_record: JobRecord | None) -> Op[Snapshot]:
        """Leave the queue and raise `JobTimeout`, unless a verdict arrives at the last moment.

        ``last_record`` is the latest record in which the ticket was waiting. It is None if the
        request was never sent, because other operations of this client kept the VM's local lock.
        In that case the request is sent now if it would not have to wait.
        """
        state = self.state
        waiter = state.waiting.register(self.vm, self.ticket.id)
        waiter.timed_out = True
        deadline = state.clock.monotonic() + GRACE
        state.set_deadline(deadline + GRACE)
        record = last_record or state.cache.snapshots.get(self.vm, IDLE).record
        try:
            update = yield from withdraw_tickets(state, self.session, self.vm, deadline, GRACE)
        except CoalesceTimeout:
            if last_record is not None:
                self.abandon_later()
        else:
            after = update.snapshot.record
            if after.holder_of(self.ticket.id) or eviction_of(after, self.ticket.id):
                return update.snapshot
            if update.committed and update.result.before.waits(self.ticket.id):
                record = update.result.before
            elif last_record is None:
                record = after
        if last_record is None and self.request_edit(record)[1] is not Verdict.WAITING:
            waiter.timed_out = False
            return (yield from self.request())
        self.raise_timeout(record)

    def accept_grant(self, snapshot: Snapshot) -> HeldJob | None:
        """Start to track the granted job and hand it to its lease. Return None if not granted."""
        holder = snapshot.record.holder_of(self.ticket.id)
        if self.verdict is not Verdict.GRANTED or holder is None:
            return None
        state, spec = self.state, self.spec
        now = state.clock.monotonic()
        held = HeldJob(self.vm, holder, snapshot.record, self.session, now, spec.adopts)
        held.detaches_on_error, hold_until = spec.detaches_on_error, now + spec.hold
        if spec.parent and (parent := spec.for_job) is not None:
            held.limited, hold_until = parent.limited, min(hold_until, parent.hold_until)
        state.holdings.add(held)
        if hold_until < math.inf:
            state.holdings.set_hold_limit(held, hold_until)
        spec.on_granted(held)
        missed_wakeup = state.cache.pop_early_wakeup(self.vm) > snapshot.version
        if missed_wakeup or state.cache.snapshots.get(self.vm) is not snapshot:
            # A newer record arrived before the job was tracked, and may have evicted it.
            state.holdings.request_read(self.vm)
        if self.adopted is not None and state.outbox.history is not None:
            state.outbox.history.add(
                self.vm, self.adopted, Outcome.ADOPTED, self.ticket.asked, by=state.owner
            )
        self.emit_begun(held)
        return held

    def abandon(self) -> Op[bool]:
        """Remove the ticket from the record now, or in the background if that fails."""
        return abandon_now(
            self.state,
            self.session,
            self.vm,
            self.ticket.id,
            detaches=self.spec.adopts,
            may_orphan=self.ticket.stays,
        )

    def abandon_later(self) -> None:
        """Have housekeeping remove the ticket from the record."""
        abandon_later(
            self.state,
            self.vm,
            self.ticket.id,
            detaches=self.spec.adopts,
            may_orphan=self.ticket.stays,
        )

    def is_in_queue(self) -> bool:
        """Return whether the ticket has joined the queue, even if `request` has not returned."""
        snapshot = self.state.cache.snapshots.get(self.vm, IDLE)
        return self.queued or snapshot.record.waits(self.ticket.id)

    def extended_deadline(self) -> float:
        """Return the deadline, but no earlier than `GRACE` from now."""
        return max(self.deadline, self.state.clock.monotonic() + GRACE)

    # -- errors --------------------------------------------------------------------------------

    def raise_refusal(self, record: JobRecord) -> NoReturn:
        """Raise the error for a `verdict` that has refused the request."""
        state, vm, ticket, verdict = self.state, self.vm, self.ticket, self.verdict
        if verdict is Verdict.BUSY and not self.spec.adopts:
            raise Busy
        self.emit_gave_up()
        name, wall = job_name(ticket), state.clock.wall()
        if notice := eviction_of(record, ticket.id, self.previous_id):
            state.schedule_cleanup(vm, notice.ticket)  # remove the notice from the record
            if notice.ticket == ticket.id:
                self.add_to_history(Outcome.EVICTED, by=notice.by, reason=notice.reason or None)
            text = evicted_text(vm, ticket, notice, wall)
            raise JobEvicted(text, vm=vm, job=name, by=notice.by, reason=notice.reason)
        if self.spec.adopts:
            if verdict is Verdict.BUSY:  # for an adoption, this means that grants are paused
                raise BackendUnavailable(
                    f"{subject(vm)}: {name} was not adopted: {_pause_text(state)}"
                )
            text = unadoptable_text(vm, record, ticket, self.spec.last_ticket, wall)
            raise (NotOwner if verdict is Verdict.NOT_OWNER else WrongJob)(text)
        if verdict is Verdict.FULL:
            state.outbox.emit(Refused(**self.event_fields(), depth=record.count()))
            raise QueueFull(
                full_text(vm, record, ticket, state.max_queued, wall),
                vm=vm,
                job=name,
                blockers=tuple(holder for _, holder in record.blockers(ticket)),
                libvirt_text=libvirt_text(record, ticket, full=True),
            )
        if verdict is Verdict.WRONG_JOB:
            running = job_name(record.async_.ticket if record.async_ else ticket)
            raise WrongJob(f"VM {vm!r}: cannot begin {name}: the running job is {running}")
        raise NotOwner(f"VM {vm!r}: cannot begin {name}: this client does not own the async job")

    def raise_timeout(self, record: JobRecord) -> NoReturn:
        """Emit `TimedOut` and raise `JobTimeout`, naming the blockers in ``record``."""
        state, ticket = self.state, self.ticket
        self.outcome_event_due = False
        waited, blockers = self.waited(), self.event_blockers(record)
        state.outbox.emit(TimedOut(**self.event_fields(), waited=waited, blockers=blockers))
        behind = tuple(blocker_of(holder) for _, holder in record.blockers(ticket))
        if self.spec.brief:
            self.add_to_history(Outcome.GAVE_UP, behind=behind, reason="the call tries again")
        else:
            self.add_to_history(Outcome.TIMED_OUT, behind=behind)
        was_paused = state.paused_until > state.clock.monotonic() - waited
        pause = _pause_text(state) if was_paused else ""
        wall, log = state.clock.wall(), state.waiting.register(self.vm, ticket.id).delays
        log.note(record, ticket.id, wall)
        delays = log.delays(wall)
        raise JobTimeout(
            timeout_text(self.vm, record, ticket, waited, wall, pause=pause) + delays_text(delays),
            vm=self.vm,
            job=job_name(ticket),
            blockers=tuple(holder for _, holder in record.blockers(ticket)),
            libvirt_text=libvirt_text(record, ticket),
            delays=delays,
        )

    def outcome_unknown(self, cause: Exception) -> OutcomeUnknown:
        """Return the error for a request that may have been granted, or may still be."""
        name = job_name(self.ticket)
        fallback = (
            "by this client's next session"
            if self.ticket.stays
            else f"expires with the session within {self.state.ttl:g} s"
        )
        return OutcomeUnknown(
            f"{subject(self.vm)}: outcome of the {name} request is unknown: {cause}. Treat the job"
            f" as not held. The request is withdrawn when the store responds, or {fallback}",
            vm=self.vm,
            job=name,
        )

    # -- hook events ---------------------------------------------------------------------------

    def emit_waiting(self, record: JobRecord) -> None:
        self.outcome_event_due = True
        depth, blockers = record.count() - 1, self.event_blockers(record)
        self.state.outbox.emit(Waiting(**self.event_fields(), depth=depth, blockers=blockers))

    def emit_begun(self, held: HeldJob) -> None:
        self.outcome_event_due = False
        if self.state.outbox.has_hooks:
            fields, waited = self.event_fields(), self.waited()
            event = Begun(**fields, token=held.token, waited=waited, queued=self.queued)
            self.state.outbox.emit(event)

    def emit_gave_up(self) -> None:
        if self.outcome_event_due:
            self.state.outbox.emit(GaveUp(**self.event_fields(), waited=self.waited()))
            self.add_to_history(Outcome.GAVE_UP)

    def add_to_history(self, outcome: Outcome, **fields: Any) -> None:
        if (history := self.state.outbox.history) is not None:
            history.add(self.vm, self.ticket, outcome, self_reported=True, **fields)

    def event_fields(self) -> dict[str, Any]:
        """Return the fields that all events of this attempt share."""
        ticket = self.ticket
        return {
            "vm": self.vm,
            "job": job_name(ticket),
            "ticket": ticket.id,
            "api": str(ticket.api),
            "controller": ticket.owner.controller,
        }

    def event_blockers(self, record: JobRecord) -> tuple[Blocker, ...]:
        """Describe the holders that block the ticket. Without hooks, skip the work."""
        if not self.state.outbox.has_hooks:
            return ()
        return tuple(
            Blocker(
                slot=slot,
                job=job_name(holder.ticket),
                owner=holder.ticket.owner,
                api=holder.ticket.api,
                token=holder.token,
            )
            for slot, holder in record.blockers(self.ticket)
        )

    def waited(self) -> float:
        """Return the seconds since the begin call started."""
        return self.state.clock.monotonic() - self.started_at


def _pause_text(state: ClientState) -> str:
    """Describe the store's last pause for an error message."""
    remaining = state.paused_until - state.clock.monotonic()
    status = f"are paused for another {remaining:.1f} s" if remaining > 0 else "were paused"
    return f"grants {status} because {state.pause_reason}"
