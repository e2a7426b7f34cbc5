"""The tail of a record: log entries by which waiters join or leave the queue without a commit.

The tests check which changes can be appended, and their effect if another commit comes first.

A ticket is a request's entry in the record. The author is the session that appends. The 5 in
``record.at(5)`` is the version of the last commit before the appends.
"""

from __future__ import annotations

import zlib

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from distjob.backend.appending import appended
from distjob.errors import RecordError
from distjob.rules.codec import decode, encode, sessions_to_notify
from distjob.rules.jobs import AgentJob, AsyncJob, Job
from distjob.rules.queue import MAX_QUEUE_LENGTH
from distjob.rules.record import JobRecord
from distjob.rules.tail import log_entry_for
from distjob.rules.ticket import Owner, Ticket
from distjob.rules.wakeups import watched

ANN, BEN = Owner("ann", "h", 1), Owner("ben", "h", 2)


def ticket(name: str, **overrides: object) -> Ticket:
    """Return a ticket whose session is the first letter of ``name``."""
    fields = {"job": Job.MODIFY, **overrides}
    return Ticket(id=name, session=name[0], owner=ANN, api="x", asked=0.0, **fields)


def with_requests(record: JobRecord, *tickets: Ticket) -> JobRecord:
    for item in tickets:
        record = record.request(item, wall=0.0)[1]
    return record


# a1 holds the job; b1 and a2 wait.
BUSY = with_requests(JobRecord(), ticket("a1"), ticket("b1"), ticket("a2"))


def append_entry(record: JobRecord, entry: bytes | None, version: int = 5) -> JobRecord:
    """Append ``entry`` to the encoded ``record`` and decode the result."""
    value = encode(record)
    assert value is not None
    assert entry is not None
    return decode("vm", version + 1, appended(value, version, entry))


def test_join_entry_adds_the_ticket_at_the_end_of_the_queue() -> None:
    new = with_requests(BUSY, ticket("c1"))
    assert append_entry(BUSY, log_entry_for(BUSY, new, "c")) == new.at(5)
    later = with_requests(BUSY, ticket("b2"))
    assert [item.id for item in append_entry(later, log_entry_for(BUSY, new, "c")).queue] == [
        "b1",
        "a2",
        "b2",
        "c1",
    ]


def test_stored_join_entry_that_lists_its_own_ticket_as_leaving_joins() -> None:
    """Releases up to 0.10.0 write this form for the waiter of a resource."""
    body = msgspec.json.encode({"joins": ticket("c1"), "leave": ["c1"]})
    entry = b"%08x %b" % (zlib.crc32(body), body)
    assert append_entry(BUSY, entry) == with_requests(BUSY, ticket("c1")).at(5)


def test_leave_entry_removes_the_waiter() -> None:
    for name in ("b1", "a2"):
        new = BUSY.withdraw(name, wall=0.0)
        assert append_entry(BUSY, log_entry_for(BUSY, new, name[0])) == new.at(5)


def test_one_entry_removes_several_waiters_of_its_author() -> None:
    crowded = with_requests(BUSY, *(ticket(f"c{n}") for n in range(5)), ticket("b2"))
    # Remove no holder, and every waiter of session "c".
    new = crowded.without(lambda _: False, lambda item: item.session == "c")
    assert append_entry(crowded, log_entry_for(crowded, new, "c")) == new.at(5)
    assert log_entry_for(crowded, new, "b") is None


@given(st.lists(st.integers(0, 7), unique=True), st.integers(0, 8))
def test_the_commit_after_a_tail_notifies_each_waiter_with_a_new_predecessor(
    leavers: list[int], committed: int
) -> None:
    """The first ``committed`` waiters are in the record; the others have joined by an append."""
    waiters = [ticket(f"{session}1") for session in "bcdefghi"]
    record = with_requests(JobRecord(), ticket("a1"), *waiters[:committed])
    value = encode(record)
    for item in waiters[committed:]:
        old, record = record, with_requests(record, item)
        value = appended(value, 5, log_entry_for(old, record, item.session))
    full = record
    for item in (waiters[index] for index in leavers):
        old, record = record, record.withdraw(item.id, wall=0.0)
        value = appended(value, 5, log_entry_for(old, record, item.session))
    assert sessions_to_notify(value) == {
        item.session
        for position, item in enumerate(record.queue)
        if watched(full, full.queue.index(item)) != watched(record, position)
    }


def test_leave_entry_does_not_remove_a_ticket_that_was_granted_meanwhile() -> None:
    """The client sees the grant in the reply, and then ends or keeps the job."""
    entry = log_entry_for(BUSY, BUSY.withdraw("b1", wall=0.0), "b")
    granted = BUSY.end("a1", wall=0.0)
    assert append_entry(granted, entry) == granted.at(5)


def test_duplicate_join_entry_is_ignored() -> None:
    new = with_requests(BUSY, ticket("c1"))
    assert append_entry(new, log_entry_for(BUSY, new, "c")) == new.at(5)


def test_log_entry_never_grants_a_job() -> None:
    agent_only = with_requests(JobRecord(), ticket("b3", job=None, agent=AgentJob.QUERY))
    record = append_entry(agent_only, log_entry_for(BUSY, with_requests(BUSY, ticket("c1")), "c"))
    assert record.sync is None
    assert [item.id for item in record.queue] == ["c1"]
    granted = record.promote(0.0).at(9)
    assert granted.sync is not None
    assert granted.sync.token == 9


def test_token_is_the_version_of_the_granting_commit_not_of_a_later_append() -> None:
    record = append_entry(
        BUSY, log_entry_for(BUSY, with_requests(BUSY, ticket("c1")), "c"), version=5
    )
    assert record.sync is not None
    assert record.sync.token == 5


STEP = ticket("a9", job=Job.ASYNC_NESTED, kind=AsyncJob.SAVE, parent="a0")
WITH_ASYNC_JOB = with_requests(
    JobRecord(), ticket("a0", job=Job.ASYNC, kind=AsyncJob.SAVE), ticket("b0", job=Job.QUERY)
)


@pytest.mark.parametrize(
    ("old", "new", "author"),
    [
        pytest.param(BUSY, BUSY, "a", id="no change"),
        pytest.param(BUSY, BUSY.end("a1", wall=0.0), "a", id="end"),
        pytest.param(JobRecord(), with_requests(JobRecord(), ticket("a1")), "a", id="grant"),
        pytest.param(BUSY, BUSY.withdraw("b1", wall=0.0), "a", id="ticket of another session"),
        pytest.param(BUSY, with_requests(BUSY, ticket("c1"), ticket("c2")), "c", id="two joins"),
        pytest.param(WITH_ASYNC_JOB, with_requests(WITH_ASYNC_JOB, STEP), "a", id="step"),
        pytest.param(BUSY, BUSY.evict({"a"}, wall=0.0), "b", id="expired session"),
    ],
)
def test_other_changes_have_no_log_entry(old: JobRecord, new: JobRecord, author: str) -> None:
    assert log_entry_for(old, new, author) is None


def test_join_entry_is_ignored_if_the_queue_is_full() -> None:
    full = JobRecord(
        BUSY.sync, queue=tuple(ticket(f"b{n}") for n in range(2, MAX_QUEUE_LENGTH + 2))
    )
    assert append_entry(
        full, log_entry_for(BUSY, with_requests(BUSY, ticket("c1")), "c")
    ) == full.at(5)


@given(st.binary(max_size=30).filter(lambda entry: b"\n" not in entry))
def test_corrupt_log_entry_is_refused(entry: bytes) -> None:
    with pytest.raises(RecordError, match="vm"):
        append_entry(BUSY, entry)
