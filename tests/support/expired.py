"""Records that controllers have left which have died."""

from __future__ import annotations

from typing import Any

from distjob import Job
from distjob.rules.codec import encode
from distjob.rules.record import JobRecord
from distjob.rules.ticket import Owner, Ticket
from distjob.store import ABSENT, Committed, Store


def left_by_the_dead(
    store: Store, vm: str, sessions: int, *, job: Job | None = Job.MODIFY, **wish: Any
) -> None:
    """The holder of ``vm`` has died, and with it all who wait. Closes the store."""
    record, dead = JobRecord(), []
    for _ in range(sessions):
        dead.append(store.open_session(30.0, "dead"))
        ticket = Ticket(
            id=f"{dead[-1]}.1", session=dead[-1], owner=Owner("dead", "host", 1), api="x",
            asked=0.0, job=job, **wish,
        )  # fmt: skip
        record = record.request(ticket, wall=0.0)[1]
    reply = store.commit(vm, ABSENT, encode(record), dead[0], ())
    assert isinstance(reply, Committed)
    for session in dead:
        store.close_session(session)
    store.close()
