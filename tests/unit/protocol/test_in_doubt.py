"""After a commit with an unknown outcome, an update settles the session and reads the record.

Such a commit is "in doubt". Settling makes the store reject the session's commits that are still in
transit, so the read shows whether the commit was applied. A ticket is a request's entry in the
record. ``Versioned(0, None)`` is the reply to a read that finds no record. Some tests give it
another version, as a shortcut for "the record has changed, and the ticket is not in it". A real
store always reports version 0 for a missing record.

An update runs an edit function on the record, and runs it again after each read. In its result,
``committed`` is true if the last run was committed. ``maybe_applied`` has the results of earlier
runs whose commit got no reply, and after which the version changed.
"""

from __future__ import annotations

import re
from types import SimpleNamespace
from typing import Any, Literal

import pytest
from msgspec.structs import replace

from distjob._util import clock
from distjob.backend.connection import StoreError
from distjob.backend.runtime import run_sync
from distjob.backend.wrappers import translate_errors
from distjob.drivers.common import translate_error
from distjob.errors import BackendUnavailable, ClientClosed, OutcomeUnknown
from distjob.protocol.admin import evict
from distjob.protocol.begin import begin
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
)
from distjob.protocol.keepalive import open_first_session
from distjob.protocol.lease import end
from distjob.protocol.requests import JobRequest
from distjob.protocol.retry import RETRY_PERIOD, SessionEnded
from distjob.protocol.shutdown import MAX_SERIAL_RECORDS, close
from distjob.protocol.state import ClientState, HeldJob, Session, Snapshot
from distjob.protocol.status import status
from distjob.protocol.update import UpdateResult, update_record
from distjob.protocol.withdraw import withdraw_tickets
from distjob.rules.codec import encode
from distjob.rules.jobs import AsyncJob, Job, OnOwnerLoss
from distjob.rules.record import JobRecord
from distjob.rules.ticket import Verdict
from distjob.store import ABSENT, Committed, Gone, Settled, Stale, Versioned
from support.state import KEY, client_state, new_ticket, vm_key

UNANSWERED = BackendUnavailable("no answer", unanswered=True)
REFUSED = BackendUnavailable("connection refused")
MODIFY = JobRequest("x", job=Job.MODIFY)


class Cancelled(BaseException):
    pass


@pytest.fixture
def state() -> ClientState:
    return client_state()


@pytest.fixture
def session(state: ClientState) -> Session:
    return state.start_session("mine", clock.monotonic())


class Stepper:
    """Runs an operation one effect at a time; the test supplies the store's replies."""

    def __init__(self, op: Op[Any]) -> None:
        self.op = op
        self.result: Any = None
        self.effect: Effect[Any] = next(op)

    def answer(self, reply: Any) -> Effect[Any] | None:
        """Send a reply or throw an exception. Return the next effect, or None at the end."""
        try:
            if isinstance(reply, BaseException):
                self.effect = self.op.throw(reply)
            else:
                self.effect = self.op.send(reply)
        except StopIteration as stop:
            self.result = stop.value
            return None
        return self.effect


def start_request(
    state: ClientState, session: Session, timeout: float = 5.0
) -> tuple[Stepper, JobRecord]:
    """Start an update that requests a job. Return it and the record that it tries to commit."""
    ticket = new_ticket(state, session, MODIFY)

    def edit(record: JobRecord) -> tuple[JobRecord, Verdict]:
        verdict, new = record.request(ticket, wall=0.0)
        return new, verdict

    deadline = clock.monotonic() + timeout
    return Stepper(update_record(state, session, KEY, edit, deadline=deadline)), edit(JobRecord())[
        0
    ]


def test_answered_commits_need_no_settle(state: ClientState, session: Session) -> None:
    stepper = Stepper(begin(state, "vm", MODIFY, 5.0))
    assert isinstance(stepper.effect, Commit)
    assert stepper.answer(Committed(1)) is None
    ending = Stepper(end(state, stepper.result))
    assert isinstance(ending.effect, Commit)
    assert ending.answer(Committed(2)) is None
    assert not session.in_doubt


def test_lost_reply_leads_to_a_settle_and_a_read_that_finds_the_applied_commit(
    state: ClientState, session: Session
) -> None:
    stepper, granted_record = start_request(state, session)
    assert stepper.answer(UNANSWERED) == Settle("mine")
    assert session.in_doubt
    assert stepper.answer(None) == Read(KEY)
    assert not session.in_doubt
    assert stepper.answer(Versioned(7, encode(granted_record))) is None
    update: UpdateResult[Verdict] = stepper.result
    assert (update.result, update.committed) == (Verdict.GRANTED, False)
    assert update.maybe_applied == (Verdict.GRANTED,)


def test_unanswered_commit_that_was_not_applied_is_resent(
    state: ClientState, session: Session
) -> None:
    stepper, _ = start_request(state, session)
    stepper.answer(UNANSWERED)
    stepper.answer(None)
    assert isinstance(stepper.answer(Versioned(0, None)), Commit)
    assert stepper.answer(Committed(9)) is None
    assert stepper.result.committed
    assert stepper.result.maybe_applied == ()


def test_failed_settle_is_retried_before_any_other_request(
    state: ClientState, session: Session
) -> None:
    stepper, _ = start_request(state, session)
    assert stepper.answer(UNANSWERED) == Settle("mine")
    for failure in (UNANSWERED, REFUSED, UNANSWERED):
        assert isinstance(stepper.answer(failure), Wait)
        assert stepper.answer(None) == Settle("mine")
    assert stepper.answer(None) == Read(KEY)
    assert isinstance(stepper.answer(REFUSED), Wait)
    assert stepper.answer(None) == Read(KEY)  # already settled, so only the read is retried
    assert isinstance(stepper.answer(Versioned(0, None)), Commit)


def test_settle_that_fails_past_the_deadline_raises_outcome_unknown(
    state: ClientState, session: Session
) -> None:
    stepper, _ = start_request(state, session, timeout=0.0)
    assert stepper.answer(UNANSWERED) == Settle("mine")
    with pytest.raises(OutcomeUnknown):
        stepper.answer(REFUSED)
    assert session.in_doubt


def test_retry_after_the_deadline_does_not_hide_why_the_commit_is_in_doubt(
    state: ClientState, session: Session
) -> None:
    """The first attempt has used up the time, so its retry says nothing about the store."""
    stepper, _ = start_request(state, session, timeout=0.0)
    stepper.answer(BackendUnavailable("the replicas lag behind", unanswered=True))
    with pytest.raises(OutcomeUnknown, match="the replicas lag behind"):
        stepper.answer(BackendUnavailable("no reply within 0.0 s"))


def test_commit_stays_in_doubt_if_the_error_blames_contention(
    state: ClientState, session: Session
) -> None:
    stepper, _ = start_request(state, session, timeout=0.0)
    now = clock.monotonic()
    state.clock = SimpleNamespace(monotonic=lambda: now, wall=clock.wall)
    for version in 1, 2, 3:
        stepper.answer(Stale(version, None))
    stepper.answer(UNANSWERED)
    with pytest.raises(OutcomeUnknown, match="other clients kept changing"):
        stepper.answer(REFUSED)


def test_closed_store_does_not_hide_that_a_commit_is_in_doubt(state: ClientState) -> None:
    state.store_closed = True
    assert translate_error(state, Settle("mine"), UNANSWERED) is UNANSWERED
    assert isinstance(translate_error(state, Settle("mine"), REFUSED), ClientClosed)


@pytest.mark.parametrize("applied", ["no", "unknown"])
def test_backends_error_keeps_its_doubt_and_its_cause(applied: Literal["no", "unknown"]) -> None:
    async def commit() -> None:
        raise StoreError("failed", applied=applied) from cause

    cause = OSError()
    with pytest.raises(BackendUnavailable) as caught:
        run_sync(translate_errors(commit()))
    assert (caught.value.unanswered, caught.value.__cause__) == (applied == "unknown", cause)


def test_read_that_fails_after_a_settle_raises_outcome_unknown(
    state: ClientState, session: Session
) -> None:
    stepper, _ = start_request(state, session, timeout=0.0)
    stepper.answer(UNANSWERED)
    stepper.answer(None)
    with pytest.raises(OutcomeUnknown):
        stepper.answer(REFUSED)


def test_commit_rejected_by_a_concurrent_settle_is_resent(
    state: ClientState, session: Session
) -> None:
    stepper, _ = start_request(state, session)
    first = stepper.effect
    assert stepper.answer(Settled()) == first
    assert stepper.answer(Committed(1)) is None


@pytest.mark.parametrize(
    "interruption", [Cancelled(), GeneratorExit()], ids=["cancelled", "dropped"]
)
def test_update_after_an_interrupted_commit_settles_first(
    state: ClientState, session: Session, interruption: BaseException
) -> None:
    stepper, granted_record = start_request(state, session)
    with pytest.raises(type(interruption)):
        stepper.answer(interruption)
    ticket = granted_record.sync.ticket.id if granted_record.sync else ""
    drop = Stepper(
        update_record(
            state,
            session,
            KEY,
            lambda r: (r.drop(ticket, wall=0.0), None),
            deadline=clock.monotonic() + 5,
        )
    )
    assert drop.effect == Settle("mine")
    assert drop.answer(None) == Read(KEY)
    commit = drop.answer(Versioned(7, encode(granted_record)))
    assert isinstance(commit, Commit)
    assert commit.value is None  # the record is now empty, so the commit deletes it


def test_begin_cancelled_while_waiting_for_the_local_lock_leaves_nothing_in_doubt(
    state: ClientState, session: Session
) -> None:
    """A client has one local lock per VM. Another update holds it, so begin has sent nothing."""
    lock_owner, _ = start_request(state, session)
    stepper = Stepper(begin(state, "vm", MODIFY, 5.0))
    assert isinstance(stepper.effect, Wait)
    stepper.answer(Cancelled())
    assert not session.in_doubt
    assert isinstance(lock_owner.effect, Commit)


def test_read_is_repeated_if_a_commit_became_in_doubt_meanwhile(
    state: ClientState, session: Session
) -> None:
    """Otherwise a ticket would count as removed although that commit may still add it."""
    state.schedule_cleanup(KEY, "nobody's")  # the id of a ticket that is not in the record
    leaving = Stepper(withdraw_tickets(state, session, KEY, clock.monotonic() + 5.0, 5.0))
    assert leaving.effect == Read(KEY)
    session.mark_in_doubt(KEY)
    assert leaving.answer(Versioned(0, None)) == Settle("mine")
    assert leaving.answer(None) == Read(KEY)
    assert leaving.answer(Versioned(0, None)) is None
    assert not state.cleanup.pending


def test_ticket_abandoned_during_a_read_is_not_removed_by_that_read(state, session) -> None:
    """The store may have answered the read before it applied the commit that adds the ticket."""
    request, granted = start_request(state, session)
    # Housekeeping does not wait for the local lock, which the request has.
    cleanup = Stepper(withdraw_tickets(state, session, KEY, clock.monotonic(), 5.0))
    assert cleanup.answer(None) == Read(KEY)
    assert request.answer(Committed(7)) is None
    state.schedule_cleanup(KEY, granted.sync.ticket.id)  # the caller is interrupted
    assert cleanup.answer(Versioned(ABSENT, None)) is None
    assert list(state.cleanup.pending_on(KEY)) == [granted.sync.ticket.id]

    cleanup = Stepper(withdraw_tickets(state, session, KEY, clock.monotonic(), 5.0))
    commit = cleanup.answer(Versioned(7, encode(granted)))
    assert (commit.expected, commit.value) == (7, None)
    assert cleanup.answer(Committed(8)) is None
    assert not state.cleanup.pending


def test_settle_resolves_only_commits_that_were_in_doubt_before_it(
    state: ClientState, session: Session
) -> None:
    stepper, _ = start_request(state, session)
    stepper.answer(UNANSWERED)
    session.mark_in_doubt("other")  # while the settle request is in flight
    stepper.answer(None)
    assert list(session.in_doubt) == ["other"]


def test_session_ended_error_lists_the_results_that_may_have_been_applied(
    state: ClientState, session: Session
) -> None:
    """`Gone` is the store's reply to a commit of a session that has ended."""
    stepper, _ = start_request(state, session)
    stepper.answer(UNANSWERED)
    stepper.answer(None)
    stepper.answer(Versioned(8, None))
    with pytest.raises(SessionEnded) as caught:
        stepper.answer(Gone(frozenset({"mine"})))
    assert caught.value.maybe_applied == (Verdict.GRANTED,)


def test_close_settles_in_doubt_commits(state: ClientState, session: Session) -> None:
    session.mark_in_doubt(KEY)
    closing = Stepper(close(state))
    assert closing.effect == Settle("mine")
    assert closing.answer(None) == Read(KEY)
    assert closing.answer(Versioned(0, None)) == CloseSession("mine")


def test_close_with_many_records_closes_the_session_first(
    state: ClientState, session: Session
) -> None:
    """This frees all jobs at once, before the tickets are removed record by record."""
    for number in range(MAX_SERIAL_RECORDS + 1):
        record = JobRecord().request(new_ticket(state, session, MODIFY), wall=0.0)[1]
        state.cache.snapshots[vm_key(f"vm-{number}")] = Snapshot(1, record.at(1))
    assert Stepper(close(state)).effect == CloseSession("mine")


def begin_job(state: ClientState) -> HeldJob:
    """Begin a modify job, whose first commit succeeds, and return the held job."""
    stepper = Stepper(begin(state, "vm", MODIFY, 5.0))
    stepper.answer(Committed(1))
    held: HeldJob = stepper.result
    return held


def test_end_with_a_lost_reply_succeeds_if_the_job_is_gone(
    state: ClientState, session: Session
) -> None:
    ending = Stepper(end(state, begin_job(state)))
    ending.answer(UNANSWERED)
    ending.answer(None)
    assert ending.answer(Versioned(5, None)) is None  # no check that the session is still alive


def test_end_of_an_orphanable_job_with_a_lost_reply_checks_the_session(
    state: ClientState, session: Session
) -> None:
    """An orphanable job stays in the record, without an owner, when its session ends.

    So unless the session is still alive, the job may have been orphaned instead of ended.
    """
    spec = replace(MODIFY, job=Job.ASYNC, kind=AsyncJob.BACKUP, on_owner_loss=OnOwnerLoss.ORPHAN)
    stepper = Stepper(begin(state, "vm", spec, 5.0))
    stepper.answer(Committed(1))
    # The first commit grants the job; the second marks it as orphanable. The mark is separate so
    # that a job granted to a dead waiter never becomes an orphan.
    stepper.answer(Committed(2))
    ending = Stepper(end(state, stepper.result))
    ending.answer(UNANSWERED)
    ending.answer(None)
    assert ending.answer(Versioned(5, None)) == KeepAlive(session.id)
    assert ending.answer(True) is None  # noqa: FBT003  the session is alive


@pytest.mark.parametrize(
    ("error", "message"),
    [(REFUSED, "modify (token 1) has not ended yet"), (UNANSWERED, "it is not known whether")],
    ids=["refused", "unanswered"],
)
def test_error_of_a_failed_end_says_whether_the_job_may_have_ended(
    state: ClientState, session: Session, error: BackendUnavailable, message: str
) -> None:
    ending = Stepper(end(state, begin_job(state)))
    ending.answer(error)
    state.clock = FutureClock()
    with pytest.raises(OutcomeUnknown, match=re.escape(message)):
        ending.answer(error)


def test_begin_retries_an_unreachable_store_for_its_whole_wait(
    state: ClientState, session: Session
) -> None:
    """At two attempts per second, an hour of waiting takes thousands of retries."""
    stepper = Stepper(begin(state, "vm", MODIFY, 3600.0))
    for _ in range(5000):
        stepper.answer(None if isinstance(stepper.effect, Wait) else REFUSED)
    if isinstance(stepper.effect, Wait):
        stepper.answer(None)
    assert stepper.answer(Committed(1)) is None


def test_unanswered_commit_of_a_lost_session_raises_outcome_unknown(
    state: ClientState, session: Session
) -> None:
    """No new session opens in time, but the first attempt may have been applied."""
    record = start_request(state, session)[1]
    state.sessions.current = session
    # Use the VM "other": the unfinished update above still holds the client's lock for "vm".
    evicting = Stepper(evict(state, "other", [record.sync.ticket.id]))  # type: ignore[union-attr]
    evicting.answer(Versioned(ABSENT, None))  # no request of the VM waits for a permit
    assert evicting.answer(Versioned(4, encode(record))) is not None
    evicting.answer(UNANSWERED)
    evicting.answer(None)
    evicting.answer(Versioned(5, encode(record)))  # another client has changed the record
    # The session has ended. The client interrupts its wait for store events, so that the receiver
    # notices, and then waits for a new session.
    assert isinstance(evicting.answer(Gone(frozenset({"mine"}))), Interrupt)
    assert isinstance(evicting.answer(None), Wait)
    state.clock = FutureClock()
    with pytest.raises(OutcomeUnknown, match="has not opened another yet"):
        evicting.answer(None)


class FutureClock:
    """A clock that is one hour ahead, so that all deadlines have passed."""

    monotonic = staticmethod(lambda: clock.monotonic() + 3600)
    wall = staticmethod(clock.wall)


def test_conflict_during_end_needs_no_settle(state: ClientState, session: Session) -> None:
    held = begin_job(state)
    value = encode(state.cache.snapshots[KEY].record)
    ending = Stepper(end(state, held))
    assert isinstance(ending.answer(Stale(4, value)), Commit)
    assert ending.answer(Committed(5)) is None
    assert not session.in_doubt


def test_status_is_retried_while_the_store_is_unavailable(state: ClientState) -> None:
    stepper = Stepper(status(state, "vm"))
    for _ in range(3):
        assert stepper.effect == Read(KEY)
        assert isinstance(stepper.answer(REFUSED), Wait)
        stepper.answer(None)
    assert stepper.answer(Versioned(7, None)) is None
    assert stepper.result.idle


def test_status_raises_after_the_retry_period(
    state: ClientState, monkeypatch: pytest.MonkeyPatch
) -> None:
    stepper = Stepper(status(state, "vm"))
    later = clock.monotonic() + RETRY_PERIOD
    monkeypatch.setattr(clock, "monotonic", lambda: later)
    with pytest.raises(BackendUnavailable, match="refused"):
        stepper.answer(REFUSED)


def test_opening_the_first_session_is_retried(state: ClientState) -> None:
    stepper = Stepper(open_first_session(state))
    assert isinstance(stepper.effect, OpenSession)
    assert isinstance(stepper.answer(UNANSWERED), Wait)
    assert isinstance(stepper.answer(None), OpenSession)
    assert stepper.answer("mine") is None
    assert state.session is stepper.result
