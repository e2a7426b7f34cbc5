"""Begin: ask, wait in line if need be, be let in, or be told who is in the way.

It decides which refusals are final: nobody is told "busy" or "full" on account of the dead. What a
begin that fails or is cancelled has put into the record is taken out again.
"""

from __future__ import annotations

from typing import NoReturn

from distjob.errors import (
    BackendUnavailable,
    ClientClosed,
    JobTimeout,
    LeaseLost,
    OutcomeUnknown,
    RecordError,
)
from distjob.protocol.coalesce import TooLate
from distjob.protocol.effects import Op, Within, ask
from distjob.protocol.limits import limit
from distjob.protocol.parts import IDLE, HeldJob, Session, View, Wish
from distjob.protocol.refusing import (
    refuse,
    refuse_evicted,
    refuse_heir,
    unknown,
)
from distjob.protocol.state import ClientState
from distjob.protocol.telling import Telling
from distjob.protocol.turns import NoTurn
from distjob.protocol.update import (
    GRACE,
    NOBODY,
    SessionEnded,
    change,
    forsake,
    live_session,
    lose,
)
from distjob.protocol.wait import probe, wait_in_line
from distjob.protocol.withdraw import abandon, take_out
from distjob.rules import async_job
from distjob.rules.eviction import eviction_of
from distjob.rules.fence import fence_of
from distjob.rules.record import JobRecord
from distjob.rules.ticket import Verdict
from distjob.store import ABSENT


class Busy(Exception):
    """The job can't start now, and was not to wait."""


def begin(me: ClientState, vm: str, wish: Wish, wait: float) -> Op[HeldJob]:
    """Begin the job, waiting at most ``wait`` seconds.

    A waiter whose session ends asks again with the next one, at the end of the line.
    """
    return _begin(me, vm, wish, wait)


def begin_now(me: ClientState, vm: str, wish: Wish) -> Op[HeldJob | None]:
    """Begin the job if it may start now; None if it may not."""
    try:
        return (yield from _begin(me, vm, wish, None))
    except Busy:
        return None


def adopt(me: ClientState, vm: str, wish: Wish) -> Op[HeldJob]:
    """Become the owner of an async job that was left, as ``wish`` says; it never waits."""
    return _begin(me, vm, wish, None)


def _begin(me: ClientState, vm: str, wish: Wish, wait: float | None) -> Op[HeldJob]:
    started = me.clock.monotonic()
    until = started + (GRACE if wait is None else wait)
    yield from ask(Within(started + (wait or 0.0) + 2 * GRACE))
    earlier = ""
    while True:
        session = yield from live_session(me, until)
        attempt = _Attempt(me, session, vm, wish, wait=wait, started=started, earlier=earlier)
        earlier = attempt.ticket.id
        try:
            return (yield from attempt.run())
        except SessionEnded:
            pass
        yield from lose(me, session, "it ended while a job was asked for")
        me.check_open()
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
        me: ClientState,
        session: Session,
        vm: str,
        wish: Wish,
        *,
        wait: float | None,
        started: float,
        earlier: str,
    ) -> None:
        super().__init__(me, vm, me.ticket(session, wish), started)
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
            self.me.asking[key] = self.adopts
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
            raise unknown(self.me, self.vm, self.ticket, error) from error
        except BaseException:  # a cancelled begin leaves nothing behind
            yield from self.abandon()
            raise
        finally:
            try:
                self.me.dismiss(*key)
            except BaseException:  # out of a signal's handler
                self.me.dismiss(*key, again=True)
                raise
            if not self.settled:
                self.tell_given_up()
        return held or self.refuse(view.record)

    def stands(self) -> bool:
        """Whether its ticket waits in the record, even if that was only put behind a line yet."""
        return self.in_line or self.me.views.get(self.vm, IDLE).record.waits(self.ticket.id)

    def get_in(self) -> Op[View]:
        """Ask, and wait as long as it takes; the verdict says what became of it."""
        try:
            view = yield from self.ask_for_it(in_turn=self.wait is not None)
        except NoTurn:
            view = yield from self.give_up(None)
        while self.verdict is Verdict.WAITING:
            if not self.in_line:
                self.in_line = True
                self.tell_waiting(view.record)
            view = yield from wait_in_line(
                self.me, self.session, self.vm, self.ticket.id, view, until=self.until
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
        if self.verdict is Verdict.GRANTED and not self.session.holds(self.me.clock.monotonic()):
            raise SessionEnded  # the grant came too late to be of use
        if self.me.clock.monotonic() >= self.wish.until:  # whatever became of it
            msg = f"the async {self.wish.kind} was held for as long as its begin allowed (hold)"
            raise LeaseLost(f"VM {self.vm!r}: {msg}", vm=self.vm)
        return view

    def edit(self, record: JobRecord) -> tuple[JobRecord, Verdict]:
        if eviction_of(record, self.ticket.id, self.earlier):
            return record, Verdict.EVICTED
        if self.adopts:
            verdict, new = async_job.adopt(record, self.ticket, self.wish.last)
            return new, verdict
        verdict, new = record.request(
            self.ticket,
            wall=self.me.clock.wall(),
            max_queued=self.me.max_queued,
            wait=self.wait is not None,
        )
        if verdict is Verdict.WAITING and new is not record and self.no_room:
            return record, Verdict.FULL
        if verdict is Verdict.WAITING:  # before the commit, so that no wake-up is missed
            self.me.enroll(self.vm, self.ticket.id)
        return new, verdict

    def ask_for_it(self, *, in_turn: bool = False) -> Op[View]:
        """Request it; before a refusal, make sure that those it rests on live, and the asker.

        ``in_turn``: as `change`. Even who would wait for no moment is given the time of one answer.
        """
        ended = NOBODY
        until = max(self.until, self.me.clock.monotonic() + GRACE) if in_turn else self.until
        while True:
            try:
                changed = yield from change(
                    *(self.me, self.session, self.vm, self.edit),
                    until=until, ended=ended, in_turn=in_turn,
                )  # fmt: skip
            except RecordError as error:
                if self.no_room or not error.too_large:
                    raise
                self.no_room = True
                continue
            self.verdict, self.no_room = changed.found, False
            if self.verdict in (Verdict.GRANTED, Verdict.WAITING, Verdict.EVICTED):
                return changed.view
            mine = self.session.id
            ended, _ = yield from probe(self.me, changed.view.record.sessions() | {mine})
            if mine in ended or not self.session.holds(self.me.clock.monotonic()):
                raise SessionEnded
            if not ended:
                return changed.view

    def confirm(self, granted: View) -> Op[View]:
        """Make it outlive its owner, by a commit of that owner, who is there to have it."""
        self.confirming = True
        until = max(self.until, self.me.clock.monotonic() + GRACE)
        changed = yield from change(self.me, self.session, self.vm, self.sure, until=until)
        taken = changed.view.record.owned(self.ticket.id) is None  # whoever holds it will be told
        return granted if taken and not self.me.pauses else changed.view

    def verify(self) -> Op[View]:
        """Read the record again: the store may have lost the grant while this begin was under way.

        The keep-alive verifies only jobs that are held already; see recovery.py.
        """
        self.confirming = True
        until = max(self.until, self.me.clock.monotonic() + GRACE)
        while True:
            recoveries = self.session.recoveries
            self.me.views.pop(self.vm, None)
            read = yield from change(self.me, self.session, self.vm, _unchanged, until=until)
            if recoveries == self.session.recoveries:
                return read.view

    def sure(self, record: JobRecord) -> tuple[JobRecord, None]:
        return async_job.confirm(record, self.ticket.id), None

    def give_up(self, waited_in: JobRecord | None) -> Op[View]:
        """The deadline has passed: leave the line, unless the job is granted at the last moment.

        ``waited_in``: the record in which the ticket waited when it was seen last. None: it has
        never come to ask, as so many others of this client did. If it need not wait, it does now.
        """
        waiter = self.me.enroll(self.vm, self.ticket.id)
        waiter.leaves = True
        until = self.me.clock.monotonic() + GRACE
        yield from ask(Within(until + GRACE))
        record = waited_in or self.me.views.get(self.vm, IDLE).record
        try:
            left = yield from take_out(self.me, self.session, self.vm, until, GRACE)
        except TooLate:
            if waited_in is not None:
                self.leave()
        else:
            held = left.view.record.holder_of(self.ticket.id)
            if held or eviction_of(left.view.record, self.ticket.id):
                return left.view
            if left.made and left.found.record.waits(self.ticket.id):
                record = left.found.record
            elif waited_in is None:
                record = left.view.record
        if waited_in is None and self.edit(record)[1] is not Verdict.WAITING:
            waiter.leaves = False
            return (yield from self.ask_for_it())
        raise self.tell_timed_out(record)

    def abandon(self) -> Op[bool]:
        """Take the ticket out, held or waiting; what can't be done now the hands do later."""
        how = {"gives_back": self.adopts, "outlives": self.ticket.stays}
        return abandon(self.me, self.session, self.vm, self.ticket.id, **how)

    def leave(self) -> None:
        """Let the hands take the ticket out."""
        how = {"gives_back": self.adopts, "outlives": self.ticket.stays}
        forsake(self.me, self.vm, self.ticket.id, **how)

    def taken(self, view: View) -> HeldJob | None:
        """The job, if it was granted, now held and its lease's."""
        holder = view.record.holder_of(self.ticket.id)
        if self.verdict is not Verdict.GRANTED or holder is None:
            return None
        me = self.me
        fence = fence_of(view.record, self.ticket.id)
        held = HeldJob(self.vm, holder, fence, self.session, me.clock.monotonic(), self.adopts)
        me.holdings.keep(held)
        # In this order all jobs without a limit share one infinity: 32 bytes less for each.
        limit(me, held, min(self.wish.until, held.begun + self.wish.hold))
        self.wish.take(held)
        early = me.early.pop(self.vm, ABSENT) > view.version
        if early or me.views.get(self.vm) is not view:
            me.holdings.suspect(self.vm)  # what came since said nothing of it
        self.tell_begun(held, queued=self.in_line)
        return held

    def refuse(self, record: JobRecord) -> NoReturn:
        if self.verdict is Verdict.BUSY and not self.adopts:
            raise Busy
        self.tell_given_up()
        if why := eviction_of(record, self.ticket.id, self.earlier):
            refuse_evicted(self.me, self.vm, self.ticket, why)
        if self.adopts:
            refuse_heir(self.me, self.vm, self.ticket, record, self.verdict, last=self.wish.last)
        refuse(self.me, self.vm, self.ticket, record, self.verdict)
