"""The refusal of a request for a resource names the limit that was reached."""

from __future__ import annotations

import pytest

from distjob import Job
from distjob.limits.kind import RESOURCE
from distjob.limits.rules import MAX_PERMITS, Permit, ResourceRecord, Terms, encode_terms
from distjob.rules.queue import MAX_QUEUE_LENGTH
from distjob.rules.ticket import Owner, Ticket

SHARED = encode_terms(Terms(shared=True), {})
TICKET = Ticket(
    "work", Job.QUERY, more=SHARED, id="s.1", session="s", owner=Owner("a", "a", 1), asked=0.0
)
PERMIT = Permit(TICKET, 0.0, token=1)


def test_timeout_behind_the_most_holders_names_their_limit() -> None:
    record = ResourceRecord((PERMIT,) * MAX_PERMITS)
    text = RESOURCE.timeout_text("pool", record, TICKET, 0.0, 0.0, pause="")
    assert "the limit is 1000 holders per resource" in text


@pytest.mark.parametrize(
    ("waiters", "limit"),
    [(MAX_QUEUE_LENGTH, "the limit is 10000 waiters per resource"), (1, "at most 1000000 bytes")],
)
def test_full_record_names_its_limit(waiters: int, limit: str) -> None:
    record = ResourceRecord((PERMIT,), queue=(TICKET,) * waiters)
    assert limit in RESOURCE.full_text("pool", record, TICKET, 0, 0.0, max_bytes=1e6)
