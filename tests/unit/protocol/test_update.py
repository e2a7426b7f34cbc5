"""What a change does when others are first: it tries again at once, and then does not compare."""

from __future__ import annotations

import math
from typing import Any

import pytest

from distjob.backend.appending import appended
from distjob.errors import BackendUnavailable, OutcomeUnknown, RecordError
from distjob.protocol.begin import JobSpec, begin, new_ticket
from distjob.protocol.effects import Append, Commit, Op, Read, Settle, Wait
from distjob.protocol.state import ClientState, Session, Snapshot
from distjob.protocol.update import MAX_DROPPED_WAKEUPS, UpdateResult, update_record
from distjob.rules.codec import decode, encode
from distjob.rules.jobs import AgentJob, AsyncJob, Job
from distjob.rules.record import JobRecord
from distjob.rules.ticket import Verdict
from distjob.store import ABSENT, Committed, Gone, Stale, Versioned
from support.state import client_state


class Clock:
    now = 100.0
    shown = 0.0

    def monotonic(self) -> float:
        return self.now

    def wall(self) -> float:
        return self.shown


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def state(clock: Clock) -> ClientState:
    return client_state(clock=clock)


class Store:
    """Answers by hand, for a begin: one of another session is always first."""

    def __init__(self, state: ClientState, clock: Clock) -> None:
        self.clock = clock
        self.others = state.start_session("others", clock.now)
        self.state = state
        self.session = state.start_session("mine", clock.now)
        self.ticket = new_ticket(state, self.session, JobSpec("x", job=Job.MODIFY))
        self.value: bytes | None = None
        self.version = 0
        self.join()
        self.op: Op[UpdateResult[Verdict]] = update_record(
            state, self.session, "vm", self.ask, deadline=clock.now + 30
        )
        self.asked: Any = next(self.op)

    def ask(self, record: JobRecord) -> tuple[JobRecord, Verdict]:
        return record.request(self.ticket, wall=0.0, max_queued=self.state.max_queued)[::-1]

    def join(self) -> None:
        ticket = new_ticket(self.state, self.others, JobSpec("x", job=Job.MODIFY))
        record = decode("vm", self.version, self.value).request(ticket, wall=0.0)[1]
        self.version, self.value = self.version + 1, encode(record)

    def refuse(self) -> None:
        """Another came first."""
        assert isinstance(self.asked, Commit)
        self.join()
        self.asked = self.op.send(Stale(self.version, self.value))

    def append(self) -> UpdateResult[Verdict]:
        """Carry out what is asked; what the begin returns."""
        assert isinstance(self.asked, Append)
        assert self.value is not None
        self.value, self.version = (
            appended(self.value, self.version, self.asked.line),
            self.version + 1,
        )
        with pytest.raises(StopIteration) as returned:
            self.op.send(Versioned(self.version, self.value))
        found: UpdateResult[Verdict] = returned.value.value
        return found


def test_who_was_refused_twice_is_put_behind_the_line(state: ClientState, clock: Clock) -> None:
    store = Store(state, clock)
    for _ in range(2):
        store.refuse()
    changed = store.append()
    assert changed.result is Verdict.WAITING
    assert changed.snapshot.record.queue[-1] == store.ticket
    assert state.cache.snapshots["vm"] is changed.snapshot


@pytest.mark.parametrize(("before", "then"), [(0.001, Append), (1.0, Commit), (-1.0, Commit)])
def test_who_came_at_the_same_moment_as_another_is_refused_once(
    state: ClientState, clock: Clock, before: float, then: type
) -> None:
    """Who comes alone compares, as that tells the holder of it; so does who has another time."""
    clock.shown = 50.0
    store = Store(state, clock)
    clock.shown -= before
    store.join()
    clock.shown = 50.002
    assert isinstance(store.op.send(Stale(store.version, store.value)), then)


@pytest.mark.parametrize(("held", "then"), [(0.01, Append), (5.0, Commit)])
def test_a_long_line_that_stands_still_is_joined_by_a_commit(
    state: ClientState, clock: Clock, held: float, then: type
) -> None:
    """A commit packs the queue: a line behind the record takes three times the bytes."""
    clock.shown = held
    store = Store(state, clock)
    for _ in range(10):
        store.join()
    store.refuse()
    assert isinstance(store.asked, then)


@pytest.mark.parametrize(("held", "then"), [(0.0001, Append), (0.002, Commit)])
def test_who_comes_alone_a_round_trip_after_a_grant_tells_the_holder(
    state: ClientState, clock: Clock, held: float, then: type
) -> None:
    """Else the end is refused, and the hand-over takes nearly twice its time."""
    clock.shown = held
    store = Store(state, clock)
    clock.shown += 0.002
    assert isinstance(store.op.send(Stale(store.version, store.value)), then)


def test_where_few_may_wait_it_is_compared(state: ClientState, clock: Clock) -> None:
    """Else more could come at one moment than may wait."""
    state.max_queued = 100
    store = Store(state, clock)
    for _ in range(50):
        store.refuse()
        assert store.asked.expected == store.version


def leave_by_append(state: ClientState, clock: Clock, *, last: bool) -> tuple[Op[Any], Versioned]:
    """Start to leave a queue, up to the append; return the operation and the store's reply."""
    holder, behind, mine = (
        state.start_session(name, clock.now) for name in ("holder", "behind", "mine")
    )
    tickets = [
        new_ticket(state, one, JobSpec("x", job=Job.MODIFY)) for one in (holder, mine, behind)
    ]
    record = JobRecord()
    for ticket in tickets[: 2 if last else 3]:
        record = record.request(ticket, wall=0.0)[1]
    state.observe("vm", Snapshot(1, record.at(1)))

    def withdraw(record: JobRecord) -> tuple[JobRecord, None]:
        return record.withdraw(tickets[1].id, wall=0.0), None

    op = update_record(state, mine, "vm", withdraw, deadline=clock.now + 30)
    asked, version = next(op), 1
    while isinstance(asked, Commit):
        version += 1
        asked = op.send(Stale(version, encode(record)))
    return op, Versioned(version + 1, appended(encode(record), version, asked.line))


@pytest.mark.parametrize("stale", [False, True])
def test_a_leave_by_append_sends_one_commit_that_wakes_the_next_waiter(
    state: ClientState, clock: Clock, stale: bool
) -> None:
    op, stored = leave_by_append(state, clock, last=False)
    commit: Any = op.send(stored)
    assert (commit.expected, commit.wake) == (stored.version, {"behind"})
    with pytest.raises(StopIteration):
        op.send(Stale(99, stored.value) if stale else Committed(99))


def test_a_leave_by_append_wakes_the_next_waiter_after_a_lost_reply(
    state: ClientState, clock: Clock
) -> None:
    op, stored = leave_by_append(state, clock, last=False)
    assert isinstance(op.throw(BackendUnavailable("no reply", unanswered=True)), Settle)
    assert isinstance(op.send(None), Read)
    assert op.send(stored).wake == {"behind"}


def test_the_last_waiter_leaves_by_append_without_a_commit(
    state: ClientState, clock: Clock
) -> None:
    op, stored = leave_by_append(state, clock, last=True)
    with pytest.raises(StopIteration):
        op.send(stored)


def test_who_came_too_late_to_be_put_behind_a_line_begins(state: ClientState, clock: Clock) -> None:
    store = Store(state, clock)
    for _ in range(2):
        store.refuse()
    commit: Any = store.op.send(Versioned(ABSENT, None))
    assert commit.expected == ABSENT
    with pytest.raises(StopIteration) as returned:
        store.op.send(Committed(99))
    assert returned.value.value.result is Verdict.GRANTED


def test_who_could_start_where_it_was_put_lets_itself_in(state: ClientState, clock: Clock) -> None:
    """All others have ended, but for one who has the agent: nobody else will see to it."""
    store = Store(state, clock)
    for _ in range(2):
        store.refuse()
    agent = new_ticket(state, store.others, JobSpec("x", agent=AgentJob.QUERY))
    value = encode(JobRecord().request(agent, wall=0.0)[1])
    assert value is not None
    commit: Any = store.op.send(Versioned(50, appended(value, 49, store.asked.line)))
    assert commit.expected == 50
    with pytest.raises(StopIteration) as returned:
        store.op.send(Committed(51))
    assert returned.value.value.result is Verdict.GRANTED
    assert returned.value.value.snapshot.record.at(51).sync.token == 51


@pytest.mark.parametrize(
    ("failure", "told"),
    [
        (BackendUnavailable("it is out of memory"), OutcomeUnknown),
        (RecordError("it is too long"), RecordError),
    ],
)
def test_nobody_stays_behind_a_line_whose_begin_has_failed(
    state: ClientState, clock: Clock, failure: Exception, told: type[Exception]
) -> None:
    """It could start where it was put, but the store takes no commit: so it holds nothing yet."""
    other = Session("other", 10.0, clock.now)
    busy, free = (
        encode(JobRecord().request(new_ticket(state, other, wish), wall=0.0)[1])
        for wish in (JobSpec("x", job=Job.MODIFY), JobSpec("x", agent=AgentJob.QUERY))
    )
    assert free is not None
    state.start_session("mine", clock.now)
    op = begin(state, "vm", JobSpec("x", job=Job.MODIFY), 5.0)
    next(op)
    op.send(None)
    op.send(Stale(1, busy))
    asked: Any = op.send(Stale(2, busy))
    asked = op.send(Versioned(4, appended(free, 3, asked.line)))

    def fail() -> None:
        effect = asked
        while True:
            if isinstance(effect, Wait):
                clock.now += effect.seconds
                effect = op.send(None)
            else:
                assert isinstance(effect, Commit)
                effect = op.throw(failure)

    with pytest.raises(told):
        fail()
    assert list(state.cleanup.pending) == [("vm", "mine.1")], "the hands take it out"


def test_a_step_is_not_let_in_by_the_commit_that_ends_its_job(
    state: ClientState, clock: Clock
) -> None:
    """The store says that who held the sync slot is dead, while the owner ends its job."""
    mine, dead = state.start_session("mine", clock.now), state.start_session("dead", clock.now)
    long = new_ticket(state, mine, JobSpec("x", job=Job.ASYNC, kind=AsyncJob.SAVE))
    step = JobSpec("x", job=Job.ASYNC_NESTED, kind=AsyncJob.SAVE, parent=long.id)
    record = JobRecord()
    for ticket in (
        long,
        new_ticket(state, dead, JobSpec("x", job=Job.QUERY)),
        new_ticket(state, mine, step),
        new_ticket(state, dead, JobSpec("x", job=Job.MODIFY)),
    ):
        record = record.request(ticket, wall=0.0)[1]
    state.observe("vm", Snapshot(5, record.at(5)))
    until = clock.now + 30
    op = update_record(
        state, mine, "vm", lambda r: (r.end(long.id, wall=0.0), None), deadline=until
    )
    first: Any = next(op)
    assert first.wake == {mine.id, dead.id}
    second: Any = op.send(Gone(frozenset((dead.id,))))
    assert (second.expected, second.value) == (5, None), "nobody holds or waits any more"
    assert second.wake == {mine.id}, "whose step is told"


class SmallStore:
    """Runs operations on one record, and refuses commits as a backend with a size limit does."""

    def __init__(
        self, state: ClientState, clock: Clock, waiters: int, *, flag: bool = True
    ) -> None:
        self.state, self.flag = state, flag
        self.record = JobRecord()
        for number in range(waiters + 1):
            ticket = new_ticket(
                state, state.start_session(f"s{number}", clock.now), JobSpec("x", job=Job.MODIFY)
            )
            self.record = self.record.request(ticket, wall=0.0)[1]
        self.session = state.start_session("mine", clock.now)
        self.limit = len(encode(self.record)) // 2

    def commit(self, edit: Any) -> Commit:
        """Run a change and return the first commit that the store accepts."""
        op = update_record(self.state, self.session, "vm", edit, deadline=math.inf)
        asked: Any = next(op)
        while True:
            if isinstance(asked, Read):
                asked = op.send(Versioned(1, encode(self.record)))
            elif len(asked.value) > self.limit:
                asked = op.throw(RecordError("too large", too_large=self.flag))
            elif asked.expected != 1:
                asked = op.send(Stale(1, encode(self.record)))
            else:
                op.close()
                return asked

    def end(self, record: JobRecord) -> tuple[JobRecord, None]:
        return record.end("s0.1", wall=0.0), None


def test_a_commit_that_drops_many_waiters_wakes_the_next_holder_and_few_others(
    state: ClientState, clock: Clock
) -> None:
    store = SmallStore(state, clock, 500)
    commit = store.commit(store.end)
    assert "s1" in commit.wake
    assert MAX_DROPPED_WAKEUPS < len(commit.wake) <= MAX_DROPPED_WAKEUPS + 3


def test_the_declared_size_limit_is_enough_to_recognize_a_refusal(
    state: ClientState, clock: Clock
) -> None:
    store = SmallStore(state, clock, 50, flag=False)
    with pytest.raises(RecordError):
        store.commit(store.end)
    state.max_record_size = store.limit
    assert decode("vm", 2, store.commit(store.end).value).sync.ticket.id == "s1.1"


def test_a_commit_that_is_too_large_without_waiters_raises(
    state: ClientState, clock: Clock
) -> None:
    store = SmallStore(state, clock, 50)
    store.limit = 10
    with pytest.raises(RecordError, match="too large"):
        store.commit(store.end)


def test_no_waiter_is_dropped_because_of_a_cached_record(state: ClientState, clock: Clock) -> None:
    store = SmallStore(state, clock, 50)
    state.cache.snapshots["vm"] = Snapshot(0, store.record)
    store.record = store.record.dequeue([f"s{number}.1" for number in range(5, 51)])
    assert len(decode("vm", 2, store.commit(store.end).value).queue) == 3


def test_a_waiter_does_not_append_to_a_record_of_half_the_size_limit(
    state: ClientState, clock: Clock
) -> None:
    store = Store(state, clock)
    state.max_record_size = 2 * len(store.value)
    for _ in range(5):
        store.refuse()
    assert isinstance(store.asked, Commit)
