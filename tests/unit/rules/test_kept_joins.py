"""When a newcomer appends, and which unseen log entries the end of a job may keep.

A ticket's session is the first letter of its id.
"""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from distjob.backend.appending import appended, entries_kept
from distjob.rules.codec import encode
from distjob.rules.jobs import AgentJob, AsyncJob, Job
from distjob.rules.record import MAX_QUEUE_LENGTH, JobRecord
from distjob.rules.tail import SHORT_TAIL, joins_by_append, joins_to_keep, log_entry_for
from distjob.rules.ticket import Owner, Ticket

VERSION = 5
AGENT = {"job": None, "agent": AgentJob.QUERY}
BACKUP = {"job": Job.ASYNC, "kind": AsyncJob.BACKUP}


def ticket(name: str, **overrides: object) -> Ticket:
    fields = {"job": Job.MODIFY, **overrides}
    return Ticket(id=name, session=name[0], owner=Owner("ann", "h", 1), api="", asked=0.0, **fields)


def requested(*tickets: Ticket, record: JobRecord | None = None) -> JobRecord:
    record = record or JobRecord()
    for item in tickets:
        record = record.request(item, wall=0.0)[1]
    return record


def end_keeps(old: JobRecord, changed: JobRecord, author: str) -> bool:
    """Return whether the end of "a1" in ``old`` keeps the entry that leads to ``changed``."""
    keep = joins_to_keep(old, old.end("a1", wall=0.0), None)
    stored = appended(encode(old), VERSION, log_entry_for(old, changed, author))
    return bool(keep and entries_kept(stored, VERSION, keep))


@pytest.mark.parametrize(
    ("tickets", "kept"),
    [
        pytest.param([ticket("a1"), ticket("b1"), ticket("c1")], True, id="waiter remains"),
        pytest.param([ticket("a1"), ticket("b1")], True, id="predecessor becomes the only holder"),
        pytest.param([ticket("a1")], False, id="VM becomes idle"),
        pytest.param(
            [ticket("a1"), ticket("b1", **AGENT), ticket("c1", **AGENT)],
            False,
            id="sync slot becomes free",
        ),
        pytest.param(
            [ticket("a1", agent=AgentJob.QUERY), ticket("b1"), ticket("c1")],
            False,
            id="agent slot becomes free",
        ),
        pytest.param(
            [ticket("a1", **BACKUP), ticket("b1"), ticket("c1")], False, id="async job ends"
        ),
        pytest.param(
            [ticket("a1"), ticket("d1", **AGENT), ticket("b1")],
            False,
            id="newcomer must watch another holder too",
        ),
    ],
)
def test_end_keeps_a_join_only_if_nothing_changes_for_its_waiter(tickets, kept) -> None:
    old = requested(*tickets)
    assert end_keeps(old, requested(ticket("z1"), record=old), "z") is kept


def test_end_keeps_neither_a_leave_nor_a_request_for_an_async_job() -> None:
    old = requested(ticket("a1"), ticket("b1"), ticket("c1"))
    assert not end_keeps(old, old.withdraw("b1", wall=0.0), "b")
    assert not end_keeps(old, requested(ticket("z1", **BACKUP), record=old), "z")


@pytest.mark.parametrize("room", [0, 1])
def test_end_does_not_revive_a_join_that_a_full_queue_has_refused(room: int) -> None:
    queue = tuple(ticket(f"b{number}") for number in range(MAX_QUEUE_LENGTH - room))
    old = replace(requested(ticket("a1")), queue=queue)
    assert end_keeps(old, replace(old, queue=(*queue, ticket("z1"))), "z") is bool(room)


@pytest.mark.parametrize(
    ("waiters", "entries", "newcomer", "appends"),
    [
        (0, [], ticket("z1"), False),
        (1, [], ticket("z1"), True),
        (1, [b"a join"], ticket("z1"), False),  # the holder knows of no waiter
        (2, [b"a join"], ticket("z1"), True),
        (2, [b'a "leave"'], ticket("z1"), False),
        (2, [], ticket("z1", **BACKUP), False),
        (2, [], ticket("z1", **AGENT), False),  # it is granted at once
        (40, [b"a join"] * (SHORT_TAIL - 1), ticket("z1"), True),
        (40, [b"a join"] * SHORT_TAIL, ticket("z1"), False),
    ],
)
def test_newcomer_appends_if_the_end_can_keep_its_join(waiters, entries, newcomer, appends) -> None:
    old = requested(ticket("a1"), *(ticket(f"b{number}") for number in range(waiters)))
    value = appended(b"record", VERSION, *entries)
    assert joins_by_append(old, requested(newcomer, record=old), value) is appends
