"""The tail of a record: what may be appended, and what comes of it, whoever commits in between."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from distjob.backend.appending import appended
from distjob.errors import RecordError
from distjob.rules.codec import decode, encode, sessions_to_notify
from distjob.rules.jobs import AgentJob, AsyncJob, Job
from distjob.rules.record import MAX_QUEUE_LENGTH, JobRecord
from distjob.rules.tail import log_entry_for
from distjob.rules.ticket import Owner, Ticket
from distjob.rules.wakeups import watched

ANN, BEN = Owner("ann", "h", 1), Owner("ben", "h", 2)


def ticket(name: str, **facts: object) -> Ticket:
    """Of the session that its first letter names."""
    given = {"job": Job.MODIFY, **facts}
    return Ticket(id=name, session=name[0], owner=ANN, api="x", asked=0.0, **given)


def asked(record: JobRecord, *tickets: Ticket) -> JobRecord:
    for one in tickets:
        record = record.request(one, wall=0.0)[1]
    return record


BUSY = asked(JobRecord(), ticket("a1"), ticket("b1"), ticket("a2"))


def put(record: JobRecord, line: bytes | None, version: int = 5) -> JobRecord:
    value = encode(record)
    assert value is not None
    assert line is not None
    return decode("vm", version + 1, appended(value, version, line))


def test_a_newcomer_stands_behind_all_others() -> None:
    new = asked(BUSY, ticket("c1"))
    assert put(BUSY, log_entry_for(BUSY, new, "c")) == new.at(5)
    later = asked(BUSY, ticket("b2"))
    assert [one.id for one in put(later, log_entry_for(BUSY, new, "c")).queue] == [
        "b1",
        "a2",
        "b2",
        "c1",
    ]


def test_who_leaves_the_line_is_gone() -> None:
    for name in ("b1", "a2"):
        new = BUSY.withdraw(name, wall=0.0)
        assert put(BUSY, log_entry_for(BUSY, new, name[0])) == new.at(5)


def test_all_of_a_client_leave_at_once() -> None:
    crowd = asked(BUSY, *(ticket(f"c{n}") for n in range(5)), ticket("b2"))
    new = crowd.without(lambda _: False, lambda one: one.session == "c")
    assert put(crowd, log_entry_for(crowd, new, "c")) == new.at(5)
    assert log_entry_for(crowd, new, "b") is None


@given(st.lists(st.integers(0, 7), unique=True), st.integers(0, 8))
def test_the_commit_after_a_tail_notifies_each_waiter_with_a_new_predecessor(
    leavers: list[int], committed: int
) -> None:
    """The first ``committed`` waiters are in the record; the others have joined by an append."""
    waiters = [ticket(f"{session}1") for session in "bcdefghi"]
    record = asked(JobRecord(), ticket("a1"), *waiters[:committed])
    value = encode(record)
    for one in waiters[committed:]:
        old, record = record, asked(record, one)
        value = appended(value, 5, log_entry_for(old, record, one.session))
    full = record
    for one in (waiters[index] for index in leavers):
        old, record = record, record.withdraw(one.id, wall=0.0)
        value = appended(value, 5, log_entry_for(old, record, one.session))
    assert sessions_to_notify("vm", value) == {
        one.session for one in record.queue if watched(full, one.id) != watched(record, one.id)
    }


def test_who_was_let_in_meanwhile_holds() -> None:
    """It gave up at the same moment: the answer tells it, and it ends the job, or keeps it."""
    line = log_entry_for(BUSY, BUSY.withdraw("b1", wall=0.0), "b")
    granted = BUSY.end("a1", wall=0.0)
    assert put(granted, line) == granted.at(5)


def test_a_line_that_comes_twice_is_one() -> None:
    new = asked(BUSY, ticket("c1"))
    assert put(new, log_entry_for(BUSY, new, "c")) == new.at(5)


def test_nobody_is_let_in_by_a_line() -> None:
    idle_but_for_the_agent = asked(JobRecord(), ticket("b3", job=None, agent=AgentJob.QUERY))
    found = put(idle_but_for_the_agent, log_entry_for(BUSY, asked(BUSY, ticket("c1")), "c"))
    assert found.sync is None
    assert [one.id for one in found.queue] == ["c1"]
    granted = found.promote(0.0).at(9)
    assert granted.sync is not None
    assert granted.sync.token == 9


def test_tokens_are_of_the_commit_that_granted() -> None:
    found = put(BUSY, log_entry_for(BUSY, asked(BUSY, ticket("c1")), "c"), version=5)
    assert found.sync is not None
    assert found.sync.token == 5


STEP = ticket("a9", job=Job.ASYNC_NESTED, kind=AsyncJob.SAVE, parent="a0")
LONG = asked(
    JobRecord(), ticket("a0", job=Job.ASYNC, kind=AsyncJob.SAVE), ticket("b0", job=Job.QUERY)
)


@pytest.mark.parametrize(
    ("old", "new", "author"),
    [
        pytest.param(BUSY, BUSY, "a", id="nothing"),
        pytest.param(BUSY, BUSY.end("a1", wall=0.0), "a", id="an end"),
        pytest.param(JobRecord(), asked(JobRecord(), ticket("a1")), "a", id="a grant"),
        pytest.param(BUSY, BUSY.withdraw("b1", wall=0.0), "a", id="another is taken out"),
        pytest.param(BUSY, asked(BUSY, ticket("c1"), ticket("c2")), "c", id="two"),
        pytest.param(LONG, asked(LONG, STEP), "a", id="a step, whose job may end"),
        pytest.param(BUSY, BUSY.evict({"a"}, wall=0.0), "b", id="the dead"),
    ],
)
def test_what_is_more_than_that_is_compared(old: JobRecord, new: JobRecord, author: str) -> None:
    assert log_entry_for(old, new, author) is None


def test_no_line_makes_a_record_that_is_refused() -> None:
    many = JobRecord(
        BUSY.sync, queue=tuple(ticket(f"b{n}") for n in range(2, MAX_QUEUE_LENGTH + 2))
    )
    assert put(many, log_entry_for(BUSY, asked(BUSY, ticket("c1")), "c")) == many.at(5)


@given(st.binary(max_size=30).filter(lambda line: b"\n" not in line))
def test_a_line_that_nobody_wrote_is_refused(line: bytes) -> None:
    with pytest.raises(RecordError, match="vm"):
        put(BUSY, line)
