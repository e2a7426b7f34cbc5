"""What a change does about a commit of which nobody knows: it settles, reads, and knows."""

from __future__ import annotations

import re
from typing import Any

import pytest
from msgspec.structs import replace

from distjob import clock
from distjob.errors import BackendUnavailable, OutcomeUnknown
from distjob.protocol.admin import evict
from distjob.protocol.begin import JobSpec, begin, new_ticket
from distjob.protocol.effects import (
    CloseSession,
    Commit,
    Effect,
    Interrupt,
    KeepAlive,
    Op,
    OpenSession,
    Read,
    Settle,
    Wait,
    Within,
)
from distjob.protocol.keepalive import open_first_session
from distjob.protocol.lease import end
from distjob.protocol.shutdown import MAX_SERIAL_RECORDS, close
from distjob.protocol.state import ClientState, HeldJob, Session, Snapshot
from distjob.protocol.status import status
from distjob.protocol.update import RETRY_PERIOD, SessionEnded, UpdateResult, update_record
from distjob.protocol.withdraw import withdraw_tickets
from distjob.rules.codec import encode
from distjob.rules.jobs import AsyncJob, Job, OnOwnerLoss
from distjob.rules.record import JobRecord
from distjob.rules.ticket import Verdict
from distjob.store import Committed, Gone, Settled, Stale, Versioned
from support.state import client_state

UNANSWERED = BackendUnavailable("no answer", unanswered=True)
REFUSED = BackendUnavailable("connection refused")
WISH = JobSpec("x", job=Job.MODIFY)


class Cancelled(BaseException):
    pass


@pytest.fixture
def state() -> ClientState:
    return client_state()


@pytest.fixture
def session(state: ClientState) -> Session:
    return state.start_session("mine", clock.monotonic())


class Asking:
    """An operation, and a store that answers by hand."""

    def __init__(self, op: Op[Any]) -> None:
        self.op = op
        self.result: Any = None
        self.asked: Effect[Any] = next(op)
        if isinstance(self.asked, Within):
            self.asked = next(op)

    def answer(self, reply: Any) -> Effect[Any] | None:
        """What it asks next; None: it has returned."""
        try:
            if isinstance(reply, BaseException):
                self.asked = self.op.throw(reply)
            else:
                self.asked = self.op.send(reply)
        except StopIteration as stop:
            self.result = stop.value
            return None
        return self.asked


def asks(state: ClientState, session: Session, patience: float = 5.0) -> tuple[Asking, JobRecord]:
    """A change that asks for a job, and the record that its commit makes."""
    ticket = new_ticket(state, session, WISH)

    def edit(record: JobRecord) -> tuple[JobRecord, Verdict]:
        verdict, new = record.request(ticket, wall=0.0)
        return new, verdict

    until = clock.monotonic() + patience
    return Asking(update_record(state, session, "vm", edit, deadline=until)), edit(JobRecord())[0]


def test_nothing_is_settled_where_all_is_answered(state: ClientState, session: Session) -> None:
    asking = Asking(begin(state, "vm", WISH, 5.0))
    assert isinstance(asking.asked, Commit)
    assert asking.answer(Committed(1)) is None
    ending = Asking(end(state, asking.result))
    assert isinstance(ending.asked, Commit)
    assert ending.answer(Committed(2)) is None
    assert not session.in_doubt


def test_a_lost_reply_is_settled_then_read_and_what_was_made_is_found(
    state: ClientState, session: Session
) -> None:
    asking, made = asks(state, session)
    assert asking.answer(UNANSWERED) == Settle("mine")
    assert session.in_doubt
    assert asking.answer(None) == Read("vm")
    assert not session.in_doubt
    assert asking.answer(Versioned(7, encode(made))) is None
    changed: UpdateResult[Verdict] = asking.result
    assert (changed.result, changed.committed) == (Verdict.GRANTED, False)
    assert changed.maybe_applied == (Verdict.GRANTED,)


def test_what_was_not_made_is_sent_again(state: ClientState, session: Session) -> None:
    asking, _ = asks(state, session)
    asking.answer(UNANSWERED)
    asking.answer(None)
    assert isinstance(asking.answer(Versioned(0, None)), Commit)
    assert asking.answer(Committed(9)) is None
    assert asking.result.committed
    assert asking.result.maybe_applied == ()


def test_settling_is_tried_again_and_nothing_else_before(
    state: ClientState, session: Session
) -> None:
    asking, _ = asks(state, session)
    assert asking.answer(UNANSWERED) == Settle("mine")
    for failure in (UNANSWERED, REFUSED, UNANSWERED):
        assert isinstance(asking.answer(failure), Wait)
        assert asking.answer(None) == Settle("mine")
    assert asking.answer(None) == Read("vm")
    assert isinstance(asking.answer(REFUSED), Wait)
    assert asking.answer(None) == Read("vm")  # settled it is; what it has come to is still asked
    assert isinstance(asking.answer(Versioned(0, None)), Commit)


def test_a_doubt_that_stays_is_said(state: ClientState, session: Session) -> None:
    asking, _ = asks(state, session, patience=0.0)
    assert asking.answer(UNANSWERED) == Settle("mine")
    with pytest.raises(OutcomeUnknown):
        asking.answer(REFUSED)
    assert session.in_doubt


def test_after_a_settling_without_a_look_the_outcome_is_unknown(
    state: ClientState, session: Session
) -> None:
    asking, _ = asks(state, session, patience=0.0)
    asking.answer(UNANSWERED)
    asking.answer(None)
    with pytest.raises(OutcomeUnknown):
        asking.answer(REFUSED)


def test_what_a_settling_overtook_is_sent_again(state: ClientState, session: Session) -> None:
    asking, _ = asks(state, session)
    first = asking.asked
    assert asking.answer(Settled()) == first
    assert asking.answer(Committed(1)) is None


@pytest.mark.parametrize("cut", [Cancelled(), GeneratorExit()], ids=["cancelled", "dropped"])
def test_whoever_withdraws_a_commit_under_way_settles_first(
    state: ClientState, session: Session, cut: BaseException
) -> None:
    asking, made = asks(state, session)
    with pytest.raises(type(cut)):
        asking.answer(cut)
    ticket = made.sync.ticket.id if made.sync else ""
    drop = Asking(
        update_record(
            state, session, "vm", lambda r: (r.drop(ticket, wall=0.0), None),
            deadline=clock.monotonic() + 5,
        )
    )  # fmt: skip
    assert drop.asked == Settle("mine")
    assert drop.answer(None) == Read("vm")
    taken = drop.answer(Versioned(7, encode(made)))
    assert isinstance(taken, Commit)
    assert taken.value is None


def test_a_begin_that_is_cancelled_while_it_waits_for_its_turn_settles_nothing(
    state: ClientState, session: Session
) -> None:
    """Nothing was sent: there is no doubt."""
    before, _ = asks(state, session)
    asking = Asking(begin(state, "vm", WISH, 5.0))
    assert isinstance(asking.asked, Wait)
    asking.answer(Cancelled())
    assert not session.in_doubt
    assert isinstance(before.asked, Commit)


def test_a_look_of_before_a_commit_was_given_up_says_nothing_of_it(
    state: ClientState, session: Session
) -> None:
    """Else a ticket would be taken for gone that comes with that commit."""
    state.schedule_cleanup("vm", "nobody's")
    leaving = Asking(withdraw_tickets(state, session, "vm", clock.monotonic() + 5.0, 5.0))
    assert leaving.asked == Read("vm")
    session.mark_in_doubt("vm")
    assert leaving.answer(Versioned(0, None)) == Settle("mine")
    assert leaving.answer(None) == Read("vm")
    assert leaving.answer(Versioned(0, None)) is None
    assert not state.cleanup.pending


def test_a_settling_ends_only_the_doubts_that_were_there(
    state: ClientState, session: Session
) -> None:
    asking, _ = asks(state, session)
    asking.answer(UNANSWERED)
    session.mark_in_doubt("other")  # while the settling is under way
    asking.answer(None)
    assert list(session.in_doubt) == ["other"]


def test_a_session_that_ended_says_what_may_have_been_made(
    state: ClientState, session: Session
) -> None:
    asking, _ = asks(state, session)
    asking.answer(UNANSWERED)
    asking.answer(None)
    asking.answer(Versioned(8, None))
    with pytest.raises(SessionEnded) as caught:
        asking.answer(Gone(frozenset({"mine"})))
    assert caught.value.maybe_applied == (Verdict.GRANTED,)


def test_close_settles_what_is_in_doubt(state: ClientState, session: Session) -> None:
    session.mark_in_doubt("vm")
    closing = Asking(close(state))
    assert closing.asked == Settle("mine")
    assert closing.answer(None) == Read("vm")
    assert closing.answer(Versioned(0, None)) == CloseSession("mine")


def test_whoever_has_many_frees_them_all_at_once(state: ClientState, session: Session) -> None:
    """Before it takes itself out of their records."""
    for number in range(MAX_SERIAL_RECORDS + 1):
        record = JobRecord().request(new_ticket(state, session, WISH), wall=0.0)[1]
        state.cache.snapshots[f"vm-{number}"] = Snapshot(1, record.at(1))
    assert Asking(close(state)).asked == CloseSession("mine")


def held_one(state: ClientState) -> HeldJob:
    asking = Asking(begin(state, "vm", WISH, 5.0))
    asking.answer(Committed(1))
    held: HeldJob = asking.result
    return held


def test_an_end_whose_reply_was_lost_has_ended_it(state: ClientState, session: Session) -> None:
    ending = Asking(end(state, held_one(state)))
    ending.answer(UNANSWERED)
    ending.answer(None)
    assert ending.answer(Versioned(5, None)) is None  # whatever became of the session since


def test_one_that_may_outlive_its_session_may_have_been_left(
    state: ClientState, session: Session
) -> None:
    long = replace(WISH, job=Job.ASYNC, kind=AsyncJob.BACKUP, on_owner_loss=OnOwnerLoss.ORPHAN)
    asking = Asking(begin(state, "vm", long, 5.0))
    asking.answer(Committed(1))
    asking.answer(Committed(2))
    ending = Asking(end(state, asking.result))
    ending.answer(UNANSWERED)
    ending.answer(None)
    assert ending.answer(Versioned(5, None)) == KeepAlive(session.id)
    assert ending.answer(True) is None  # noqa: FBT003  it lives


@pytest.mark.parametrize(
    ("sent", "said"),
    [(REFUSED, "modify (token 1) has not ended yet"), (UNANSWERED, "it is not known whether")],
    ids=["refused", "unanswered"],
)
def test_an_end_says_what_is_known_of_it(
    state: ClientState, session: Session, sent: BackendUnavailable, said: str
) -> None:
    ending = Asking(end(state, held_one(state)))
    ending.answer(sent)
    state.clock = Later()
    with pytest.raises(OutcomeUnknown, match=re.escape(said)):
        ending.answer(sent)


def test_a_store_may_be_away_for_as_long_as_one_waits(state: ClientState, session: Session) -> None:
    """At two tries a second that is thousands of them."""
    asking = Asking(begin(state, "vm", WISH, 3600.0))
    for _ in range(5000):
        asking.answer(None if isinstance(asking.asked, Wait) else REFUSED)
    if isinstance(asking.asked, Wait):
        asking.answer(None)
    assert asking.answer(Committed(1)) is None


def test_what_a_lost_session_may_have_done_is_not_denied(
    state: ClientState, session: Session
) -> None:
    """No other is opened in time; but the first try may have been made."""
    record = asks(state, session)[1]
    state.sessions.current = session
    evicts = Asking(evict(state, "other", [record.sync.ticket.id]))  # type: ignore[union-attr]
    assert evicts.answer(Versioned(4, encode(record))) is not None
    evicts.answer(UNANSWERED)
    evicts.answer(None)
    evicts.answer(Versioned(5, encode(record)))  # another has changed it
    assert isinstance(evicts.answer(Gone(frozenset({"mine"}))), Interrupt)
    assert isinstance(evicts.answer(None), Wait)
    state.clock = Later()
    with pytest.raises(OutcomeUnknown, match="has not opened another yet"):
        evicts.answer(None)


class Later:
    """A clock by which all time has run out."""

    monotonic = staticmethod(lambda: clock.monotonic() + 3600)
    wall = staticmethod(clock.wall)


def test_a_stale_end_has_nothing_to_settle(state: ClientState, session: Session) -> None:
    held = held_one(state)
    value = encode(state.cache.snapshots["vm"].record)
    ending = Asking(end(state, held))
    assert isinstance(ending.answer(Stale(4, value)), Commit)
    assert ending.answer(Committed(5)) is None
    assert not session.in_doubt


def test_a_question_is_asked_anew_while_there_is_no_leader(state: ClientState) -> None:
    asking = Asking(status(state, "vm"))
    for _ in range(3):
        assert asking.asked == Read("vm")
        assert isinstance(asking.answer(REFUSED), Wait)
        asking.answer(None)
    assert asking.answer(Versioned(7, None)) is None
    assert asking.result.idle


def test_a_question_is_not_asked_for_ever(
    state: ClientState, monkeypatch: pytest.MonkeyPatch
) -> None:
    asking = Asking(status(state, "vm"))
    later = clock.monotonic() + RETRY_PERIOD
    monkeypatch.setattr(clock, "monotonic", lambda: later)
    with pytest.raises(BackendUnavailable, match="refused"):
        asking.answer(REFUSED)


def test_a_client_begins_though_its_first_session_was_refused_once(state: ClientState) -> None:
    asking = Asking(open_first_session(state))
    assert isinstance(asking.asked, OpenSession)
    assert isinstance(asking.answer(UNANSWERED), Wait)
    assert isinstance(asking.answer(None), OpenSession)
    assert asking.answer("mine") is None
    assert state.session is asking.result
