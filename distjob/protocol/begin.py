"""Begin: ask, wait in line if need be, be let in, or be told who is in the way.

It decides which refusals are final: nobody is told "busy" or "full" on account of the dead. What a
begin that fails or is cancelled has put into the record is taken out again.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import NoReturn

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
from distjob.protocol.coalesce import CoalesceTimeout
from distjob.protocol.effects import Op, Within, perform
from distjob.protocol.state import IDLE, ClientState, HeldJob, Session, Snapshot
from distjob.protocol.state.locks import LockTimeout
from distjob.protocol.update import (
    GRACE,
    NO_SESSIONS,
    SessionEnded,
    abandon_later,
    live_session,
    lose_session,
    update_record,
)
from distjob.protocol.wait import probe, wait_in_queue
from distjob.protocol.withdraw import abandon_now, withdraw_tickets
from distjob.rules import async_job
from distjob.rules.eviction import eviction_of
from distjob.rules.fence import fence_of
from distjob.rules.jobs import AgentJob, AsyncJob, Job, Mask, OnOwnerLoss
from distjob.rules.messages import (
    evicted_text,
    full_text,
    job_name,
    libvirt_text,
    timeout_text,
    unadoptable_text,
)
from distjob.rules.record import JobRecord
from distjob.rules.ticket import Eviction, Owner, Ticket, Verdict
from distjob.store import ABSENT


class JobSpec(msgspec.Struct, frozen=True):
    """What a begin call asks for, before it has a ticket."""

    api: str
    job: Job | None = None
    agent: AgentJob | None = None
    kind: AsyncJob | None = None
    parent: str = ""
    mask: Mask | None = None
    on_owner_loss: OnOwnerLoss = OnOwnerLoss.RELEASE
    adopts: bool = False
    """It asks for an async job whose owner is gone."""
    last_ticket: str = ""
    """The last owner's ticket, by which that job is meant; empty: whichever runs."""
    hold: float = math.inf
    """Seconds after which it is lost, though its session lives."""
    hold_until: float = math.inf
    """When that is at the latest, on the local clock: a step goes with its async job."""
    on_granted: Callable[[HeldJob], None] = lambda _: None
    """Hands the job to its lease, in the step in which it is held."""

    def with_on_granted(self, take: Callable[[HeldJob], None]) -> JobSpec:
        """The same wish, for the lease that has this `take`."""
        return msgspec.structs.replace(self, on_granted=take)

    def ticket(self, session: Session, owner: Owner, wall: float) -> Ticket:
        """The request for it, a new one each time; ``wall``: the wall clock, for people."""
        return Ticket(
            id=session.next_ticket_id(),
            session=session.id,
            owner=owner,
            api=self.api,
            asked=round(wall, 3),
            job=self.job,
            agent=self.agent,
            kind=self.kind,
            parent=self.parent,
            mask=self.mask,
            on_owner_loss=self.on_owner_loss,
        )


def new_ticket(state: ClientState, session: Session, spec: JobSpec) -> Ticket:
    return spec.ticket(session, state.owner, state.clock.wall())


def refuse(
    state: ClientState, vm: str, ticket: Ticket, record: JobRecord, verdict: Verdict
) -> NoReturn:
    """Raise what ``verdict`` on a request means that was made of ``record``."""
    name = job_name(ticket)
    if verdict is Verdict.FULL:
        state.outbox.emit(Refused(vm=vm, job=name, ticket=ticket.id, depth=record.count()))
        raise QueueFull(
            full_text(vm, record, ticket, state.max_queued, state.clock.wall()),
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
    state: ClientState, vm: str, ticket: Ticket, record: JobRecord, verdict: Verdict, *, last: str
) -> NoReturn:
    """The same of a request to adopt; ``last``: the ticket by which the job was meant."""
    if verdict is Verdict.BUSY:
        raise BackendUnavailable(f"VM {vm!r}: {job_name(ticket)} was not adopted: {_pause(state)}")
    text = unadoptable_text(vm, record, ticket, last, state.clock.wall())
    raise (NotOwner if verdict is Verdict.NOT_OWNER else WrongJob)(text)


def timed_out(
    state: ClientState, vm: str, ticket: Ticket, record: JobRecord, waited: float
) -> JobTimeout:
    """What is raised of a begin whose time is up, and which was kept waiting by ``record``."""
    paused = state.paused_until > state.clock.monotonic() - waited
    pause = _pause(state) if paused else ""
    return JobTimeout(
        timeout_text(vm, record, ticket, waited, state.clock.wall(), pause=pause),
        vm=vm,
        job=job_name(ticket),
        blockers=tuple(holder for _, holder in record.blockers(ticket)),
        libvirt_text=libvirt_text(record, ticket),
    )


def _pause(protocol_state: ClientState) -> str:
    """Describe the store's last pause for an error message."""
    left = protocol_state.paused_until - protocol_state.clock.monotonic()
    state = f"are paused for another {left:.1f} s" if left > 0 else "were paused"
    return f"grants {state} because {protocol_state.pause_reason}"


def refuse_evicted(state: ClientState, vm: str, ticket: Ticket, why: Eviction) -> NoReturn:
    """Say who took it out of the line; that is heard now, and the hands take it out, too."""
    state.schedule_cleanup(vm, why.ticket)
    text = evicted_text(vm, ticket, why, state.clock.wall())
    raise JobEvicted(text, vm=vm, job=job_name(ticket), by=why.by, reason=why.reason)


def unknown(state: ClientState, vm: str, ticket: Ticket, error: Exception) -> OutcomeUnknown:
    """What is raised of a begin of which nobody knows what became of it, for ``error``."""
    name = job_name(ticket)
    at_last = (
        "or by the next session of this client"
        if ticket.stays
        else f"at the latest within {state.ttl:g} s, when this session ends without it"
    )
    return OutcomeUnknown(
        f"VM {vm!r}: {name} may be held, or granted yet, to nobody's knowledge: {error}. It is"
        f" withdrawn as soon as the store answers, {at_last}",
        vm=vm,
        job=name,
    )


class Telling:
    """Tells the hooks of one begin: that it waits, if it does, and how it came out."""

    __slots__ = ("state", "started", "ticket", "told_waiting", "vm")

    def __init__(self, state: ClientState, vm: str, ticket: Ticket, started: float) -> None:
        self.state = state
        self.vm = vm
        self.ticket = ticket
        self.started = started
        self.told_waiting = False
        """How it came out was not told yet."""

    @property
    def about(self) -> dict[str, str]:
        """What every event of this begin says."""
        return {"vm": self.vm, "job": job_name(self.ticket), "ticket": self.ticket.id}

    @property
    def waited(self) -> float:
        return self.state.clock.monotonic() - self.started

    def blockers(self, record: JobRecord) -> tuple[Blocker, ...]:
        """Who is in the way; if there are no hooks it is not made."""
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

    def tell_waiting(self, record: JobRecord) -> None:
        self.told_waiting = True
        depth, blockers = record.count() - 1, self.blockers(record)
        self.state.outbox.emit(Waiting(**self.about, depth=depth, blockers=blockers))

    def tell_begun(self, held: HeldJob, *, queued: bool) -> None:
        self.told_waiting = False
        if self.state.outbox.has_hooks:
            begun = Begun(**self.about, token=held.token, waited=self.waited, queued=queued)
            self.state.outbox.emit(begun)

    def tell_timed_out(self, record: JobRecord) -> JobTimeout:
        """Tell it, and return what is to be raised of it."""
        self.told_waiting = False
        waited, blockers = self.waited, self.blockers(record)
        self.state.outbox.emit(TimedOut(**self.about, waited=waited, blockers=blockers))
        return timed_out(self.state, self.vm, self.ticket, record, waited)

    def tell_given_up(self) -> None:
        if self.told_waiting:
            self.state.outbox.emit(GaveUp(**self.about, waited=self.waited))


class Busy(Exception):
    """The job can't start now, and was not to wait."""


def begin(state: ClientState, vm: str, wish: JobSpec, wait: float) -> Op[HeldJob]:
    """Begin the job, waiting at most ``wait`` seconds.

    A waiter whose session ends asks again with the next one, at the end of the line.
    """
    return _begin(state, vm, wish, wait)


def begin_now(state: ClientState, vm: str, wish: JobSpec) -> Op[HeldJob | None]:
    """Begin the job if it may start now; None if it may not."""
    try:
        return (yield from _begin(state, vm, wish, None))
    except Busy:
        return None


def adopt(state: ClientState, vm: str, wish: JobSpec) -> Op[HeldJob]:
    """Become the owner of an async job that was left, as ``wish`` says; it never waits."""
    return _begin(state, vm, wish, None)


def _begin(state: ClientState, vm: str, wish: JobSpec, wait: float | None) -> Op[HeldJob]:
    started = state.clock.monotonic()
    until = started + (GRACE if wait is None else wait)
    yield from perform(Within(started + (wait or 0.0) + 2 * GRACE))
    earlier = ""
    while True:
        session = yield from live_session(state, until)
        attempt = _Attempt(state, session, vm, wish, wait=wait, started=started, earlier=earlier)
        earlier = attempt.ticket.id
        try:
            return (yield from attempt.run())
        except SessionEnded:
            pass
        yield from lose_session(state, session, "it ended while a job was asked for")
        state.check_open()
        if wish.parent:
            msg = f"VM {vm!r}: the session that owns the async {wish.kind} has ended"
            raise LeaseLost(msg, vm=vm)


def _unchanged(record: JobRecord) -> tuple[JobRecord, None]:
    return record, None


class _Attempt(Telling):
    """One ticket's way, with one session."""

    __slots__ = (
        *("adopts", "confirming", "earlier", "in_line", "session", "settled", "until", "verdict"),
        *("no_room", "recoveries", "wait", "wish"),
    )

    def __init__(
        self,
        state: ClientState,
        session: Session,
        vm: str,
        wish: JobSpec,
        *,
        wait: float | None,
        started: float,
        earlier: str,
    ) -> None:
        super().__init__(state, vm, new_ticket(state, session, wish), started)
        self.session = session
        self.earlier = earlier
        """The ticket of the session before; perhaps that ended with an eviction unheard."""
        self.wish, self.adopts = wish, wish.adopts
        self.wait = wait
        self.until = started + (GRACE if wait is None else wait)
        self.verdict = Verdict.BUSY
        self.in_line = self.confirming = False
        self.settled = False
        self.recoveries = session.recoveries
        self.no_room = False
        """The store has refused the record with this ticket in its queue as too large."""

    def run(self) -> Op[HeldJob]:
        key = self.vm, self.ticket.id
        held: HeldJob | None = None
        try:
            self.state.cleanup.in_flight[key] = self.adopts
            view = yield from self.get_in()
            held = self.taken(view)
            self.settled = True
        except (SessionEnded, ClientClosed, JobTimeout):
            if self.confirming:  # it may be an orphan now
                self.leave()
            raise  # the ticket is void, or was taken out
        except GeneratorExit:
            self.leave()
            raise
        except (BackendUnavailable, OutcomeUnknown, RecordError) as error:
            if not (self.stands() or self.confirming or isinstance(error, OutcomeUnknown)):
                raise  # nothing was changed
            yield from self.abandon()
            if isinstance(error, RecordError):
                raise
            raise unknown(self.state, self.vm, self.ticket, error) from error
        except BaseException:  # a cancelled begin leaves nothing behind
            yield from self.abandon()
            raise
        finally:
            try:
                self.state.finish_begin(*key)
            except BaseException:  # out of a signal's handler
                self.state.finish_begin(*key, retry=True)
                raise
            if not self.settled:
                self.tell_given_up()
        return held or self.refuse(view.record)

    def stands(self) -> bool:
        """Whether its ticket waits in the record, even if that was only put behind a line yet."""
        return self.in_line or self.state.cache.snapshots.get(self.vm, IDLE).record.waits(
            self.ticket.id
        )

    def get_in(self) -> Op[Snapshot]:
        """Ask, and wait as long as it takes; the verdict says what became of it."""
        try:
            view = yield from self.ask_for_it(in_turn=self.wait is not None)
        except LockTimeout:
            view = yield from self.give_up(None)
        while self.verdict is Verdict.WAITING:
            if not self.in_line:
                self.in_line = True
                self.tell_waiting(view.record)
            view = yield from wait_in_queue(
                self.state, self.session, self.vm, self.ticket.id, view, deadline=self.until
            )
            if view.record.waits(self.ticket.id):
                view = yield from self.give_up(view.record)
            if view.record.holder_of(self.ticket.id):
                self.verdict = Verdict.GRANTED
            else:  # evicted, or its async job has ended, or the store has lost it
                view = yield from self.ask_for_it()
        if self.verdict is Verdict.GRANTED and self.ticket.stays:
            view = yield from self.confirm(view)
        if self.verdict is Verdict.GRANTED and self.recoveries != self.session.recoveries:
            view = yield from self.verify()
        if self.verdict is Verdict.GRANTED and not view.record.holder_of(self.ticket.id):
            return (yield from self.get_in())  # the store has lost the grant
        if self.verdict is Verdict.GRANTED and not self.session.is_valid(
            self.state.clock.monotonic()
        ):
            raise SessionEnded  # the grant came too late to be of use
        if self.state.clock.monotonic() >= self.wish.hold_until:  # whatever became of it
            msg = f"the async {self.wish.kind} was held for as long as its begin allowed (hold)"
            raise LeaseLost(f"VM {self.vm!r}: {msg}", vm=self.vm)
        return view

    def edit(self, record: JobRecord) -> tuple[JobRecord, Verdict]:
        if eviction_of(record, self.ticket.id, self.earlier):
            return record, Verdict.EVICTED
        if self.adopts:
            verdict, new = async_job.adopt(record, self.ticket, self.wish.last_ticket)
            return new, verdict
        verdict, new = record.request(
            self.ticket,
            wall=self.state.clock.wall(),
            max_queued=self.state.max_queued,
            wait=self.wait is not None,
        )
        if verdict is Verdict.WAITING and new is not record and self.no_room:
            return record, Verdict.FULL
        if verdict is Verdict.WAITING:  # before the commit, so that no wake-up is missed
            self.state.waiting.register(self.vm, self.ticket.id)
        return new, verdict

    def ask_for_it(self, *, in_turn: bool = False) -> Op[Snapshot]:
        """Request it; before a refusal, make sure that those it rests on live, and the asker.

        ``in_turn``: as `change`. Even who would wait for no moment is given the time of one answer.
        """
        ended = NO_SESSIONS
        until = max(self.until, self.state.clock.monotonic() + GRACE) if in_turn else self.until
        while True:
            try:
                changed = yield from update_record(
                    *(self.state, self.session, self.vm, self.edit),
                    deadline=until, ended=ended, in_turn=in_turn,
                )  # fmt: skip
            except RecordError as error:
                if self.no_room or not error.too_large:
                    raise
                self.no_room = True
                continue
            self.verdict, self.no_room = changed.result, False
            if self.verdict in (Verdict.GRANTED, Verdict.WAITING, Verdict.EVICTED):
                return changed.snapshot
            mine = self.session.id
            ended, _ = yield from probe(self.state, changed.snapshot.record.sessions() | {mine})
            if mine in ended or not self.session.is_valid(self.state.clock.monotonic()):
                raise SessionEnded
            if not ended:
                return changed.snapshot

    def confirm(self, granted: Snapshot) -> Op[Snapshot]:
        """Make it outlive its owner, by a commit of that owner, who is there to have it."""
        self.confirming = True
        until = max(self.until, self.state.clock.monotonic() + GRACE)
        changed = yield from update_record(
            self.state, self.session, self.vm, self.sure, deadline=until
        )
        taken = (
            changed.snapshot.record.owned(self.ticket.id) is None
        )  # whoever holds it will be told
        return granted if taken and not self.state.pauses else changed.snapshot

    def verify(self) -> Op[Snapshot]:
        """Read the record again: the store may have lost the grant while this begin was under way.

        The keep-alive verifies only jobs that are held already; see recovery.py.
        """
        self.confirming = True
        until = max(self.until, self.state.clock.monotonic() + GRACE)
        while True:
            recoveries = self.session.recoveries
            self.state.cache.snapshots.pop(self.vm, None)
            read = yield from update_record(
                self.state, self.session, self.vm, _unchanged, deadline=until
            )
            if recoveries == self.session.recoveries:
                return read.snapshot

    def sure(self, record: JobRecord) -> tuple[JobRecord, None]:
        return async_job.confirm(record, self.ticket.id), None

    def give_up(self, waited_in: JobRecord | None) -> Op[Snapshot]:
        """The deadline has passed: leave the line, unless the job is granted at the last moment.

        ``waited_in``: the record in which the ticket waited when it was seen last. None: it has
        never come to ask, as so many others of this client did. If it need not wait, it does now.
        """
        waiter = self.state.waiting.register(self.vm, self.ticket.id)
        waiter.timed_out = True
        until = self.state.clock.monotonic() + GRACE
        yield from perform(Within(until + GRACE))
        record = waited_in or self.state.cache.snapshots.get(self.vm, IDLE).record
        try:
            left = yield from withdraw_tickets(self.state, self.session, self.vm, until, GRACE)
        except CoalesceTimeout:
            if waited_in is not None:
                self.leave()
        else:
            held = left.snapshot.record.holder_of(self.ticket.id)
            if held or eviction_of(left.snapshot.record, self.ticket.id):
                return left.snapshot
            if left.committed and left.result.record.waits(self.ticket.id):
                record = left.result.record
            elif waited_in is None:
                record = left.snapshot.record
        if waited_in is None and self.edit(record)[1] is not Verdict.WAITING:
            waiter.timed_out = False
            return (yield from self.ask_for_it())
        raise self.tell_timed_out(record)

    def abandon(self) -> Op[bool]:
        """Take the ticket out, held or waiting; what can't be done now the hands do later."""
        how = {"detaches": self.adopts, "outlives": self.ticket.stays}
        return abandon_now(self.state, self.session, self.vm, self.ticket.id, **how)

    def leave(self) -> None:
        """Let the hands take the ticket out."""
        how = {"detaches": self.adopts, "outlives": self.ticket.stays}
        abandon_later(self.state, self.vm, self.ticket.id, **how)

    def taken(self, view: Snapshot) -> HeldJob | None:
        """The job, if it was granted, now held and its lease's."""
        holder = view.record.holder_of(self.ticket.id)
        if self.verdict is not Verdict.GRANTED or holder is None:
            return None
        state = self.state
        fence = fence_of(view.record, self.ticket.id)
        held = HeldJob(self.vm, holder, fence, self.session, state.clock.monotonic(), self.adopts)
        state.holdings.add(held)
        # In this order all jobs without a limit share one infinity: 32 bytes less for each.
        state.holdings.set_hold_limit(
            held, min(self.wish.hold_until, held.granted_at + self.wish.hold)
        )
        self.wish.on_granted(held)
        early = state.cache.early_wakeups.pop(self.vm, ABSENT) > view.version
        if early or state.cache.snapshots.get(self.vm) is not view:
            state.holdings.request_read(self.vm)  # what came since said nothing of it
        self.tell_begun(held, queued=self.in_line)
        return held

    def refuse(self, record: JobRecord) -> NoReturn:
        if self.verdict is Verdict.BUSY and not self.adopts:
            raise Busy
        self.tell_given_up()
        if why := eviction_of(record, self.ticket.id, self.earlier):
            refuse_evicted(self.state, self.vm, self.ticket, why)
        if self.adopts:
            refuse_heir(
                self.state, self.vm, self.ticket, record, self.verdict, last=self.wish.last_ticket
            )
        refuse(self.state, self.vm, self.ticket, record, self.verdict)
