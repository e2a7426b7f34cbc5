"""Create records that contain only tickets of sessions that have ended."""

from __future__ import annotations

from typing import Any

from distjob import Job
from distjob.rules.codec import encode
from distjob.rules.record import JobRecord
from distjob.rules.ticket import Owner, Ticket
from distjob.store import ABSENT, Committed, Store


def store_expired_jobs(
    store: Store, vm: str, sessions: int, *, job: Job | None = Job.MODIFY, **fields: Any
) -> None:
    """Store a record for ``vm`` whose holder and waiters have all lost their sessions.

    Each of the ``sessions`` sessions requests ``job`` once; ``fields`` are further fields of its
    `Ticket`. The function then closes these sessions and ``store``.
    """
    record, session_ids = JobRecord(), []
    for _ in range(sessions):
        session_ids.append(store.open_session(30.0, "dead"))
        ticket = Ticket(
            id=f"{session_ids[-1]}.1",
            session=session_ids[-1],
            owner=Owner("dead", "host", 1),
            api="x",
            asked=0.0,
            job=job,
            **fields,
        )
        record = record.request(ticket, wall=0.0)[1]
    reply = store.commit(vm, ABSENT, encode(record), session_ids[0], ())
    assert isinstance(reply, Committed)
    for session in session_ids:
        store.close_session(session)
    store.close()
