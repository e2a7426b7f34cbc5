"""Eviction notices: how a waiter learns of its eviction, and when the notice is removed.

To evict is to remove another client's ticket (its job or queued request) from the record. An
evicted waiter gets a notice in ``record.evicted``. ``record.evict`` is different: it removes the
tickets of sessions that have ended. The session of ticket "a" is called "of a".
"""

from __future__ import annotations

import pickle
import threading

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from distjob import Client, JobEvicted, JobTimeout
from distjob._util import clock
from distjob.protocol.begin import begin
from distjob.protocol.effects import Commit
from distjob.protocol.requests import JobRequest
from distjob.protocol.state import ClientState
from distjob.rules.codec import decode, encode
from distjob.rules.eviction import acknowledge_eviction, clear, evict_tickets, eviction_of
from distjob.rules.jobs import Job
from distjob.rules.record import JobRecord
from distjob.rules.tail import log_entry_for
from distjob.rules.ticket import Eviction, Owner, Ticket
from distjob.rules.wakeups import woken
from distjob.store import Committed, Gone, Stale
from distjob.testing.memory import MemoryServer, MemoryStore
from support.state import KEY, client_state
from support.wait import until

OPERATOR = Owner("eve", "desk", 1)
TIMEOUT = 20.0


def ticket(name: str, session: str = "", job: Job = Job.MODIFY) -> Ticket:
    owner = Owner("ctl", "host", 7)
    return Ticket(
        id=name, session=session or f"of {name}", owner=owner, api="api", asked=0, job=job
    )


def record_with(*names: str) -> JobRecord:
    """Return a record in which the first ticket holds the job and the others wait."""
    record = JobRecord()
    for name in names:
        record = record.request(ticket(name), wall=1.0)[1]
    return record.at(5)


def test_evicted_waiter_gets_a_notice_and_evicted_holder_does_not() -> None:
    record = evict_tickets(record_with("a", "b", "c"), ["a", "b"], OPERATOR, "stop it", wall=2.0)
    assert record.sync is not None
    assert (record.sync.ticket.id, record.queue) == ("c", ())
    assert record.evicted == (Eviction("b", "of b", OPERATOR, "stop it"),)
    assert eviction_of(record, "x", "b") == record.evicted[0]
    assert eviction_of(record, "a") is None
    assert evict_tickets(record, ["a", "b"], OPERATOR, "again", wall=2.0) is record


def test_waiter_granted_and_evicted_in_one_commit_gets_a_notice() -> None:
    """Its client never saw the grant, so without a notice it would request the job again."""
    granted = record_with("a", "b").evict(["of a"], wall=2.0)
    assert granted.sync is not None
    record = evict_tickets(granted, ["b"], OPERATOR, "stop it", wall=2.0)
    assert (record.sync, record.evicted) == (None, (Eviction("b", "of b", OPERATOR, "stop it"),))


def test_notice_stays_until_it_is_acknowledged() -> None:
    record = evict_tickets(record_with("a", "b", "c"), ["b", "c"], OPERATOR, "", wall=2.0)
    ended = record.end("a", wall=3.0)
    assert not ended.idle
    assert decode("vm", 9, encode(ended)).evicted == record.evicted
    assert acknowledge_eviction(ended, "a") is ended
    assert clear(ended, "b", wall=3.0).evicted == record.evicted[1:]
    assert clear(clear(ended, "b", wall=3.0), "c", wall=3.0).idle


def test_notice_is_removed_when_its_session_ends() -> None:
    record = evict_tickets(record_with("a", "b", "c"), ["b", "c"], OPERATOR, "", wall=2.0)
    assert record.sessions() == {"of a", "of b", "of c"}
    assert record.has_session("of c")
    assert record.evict({"of b"}, wall=3.0).evicted == record.evicted[1:]
    assert record.evict({"of a", "of b", "of c"}, wall=3.0).idle


def test_every_commit_wakes_sessions_with_a_notice() -> None:
    """The store's reply then reveals whether such a session has ended."""
    old = record_with("a", "b")
    record = evict_tickets(old, ["b"], OPERATOR, "", wall=2.0)
    assert woken(old, record, "eve") == {"of b"}
    assert woken(record, record.end("a", wall=3.0), "of a") == {"of b"}
    assert woken(record, acknowledge_eviction(record, "b"), "of b") == frozenset()
    # An acknowledgement needs a commit; it cannot be appended.
    assert log_entry_for(record, acknowledge_eviction(record, "b"), "of b") is None


ACTIONS = st.sampled_from(["begin", "end", "evict", "die", "acknowledge"])
EVENTS = st.lists(st.tuples(ACTIONS, st.integers(0, 5)), max_size=40)


@given(EVENTS)
@settings(max_examples=300, deadline=None)
@pytest.mark.second_tier
def test_record_always_has_exactly_the_unacknowledged_notices_of_live_sessions(
    events: list[tuple[str, int]],
) -> None:
    record, count, unacknowledged = JobRecord(), 0, set[str]()
    for version, (action, index) in enumerate(events, 1):
        tickets = (*(holder.ticket for holder in record.owners()), *record.queue)
        ticket_id = tickets[index % len(tickets)].id if tickets else ""
        match action:
            case "begin":
                count += 1
                record = record.request(ticket(str(count)), wall=1.0)[1]
            case "end":
                record = record.drop(ticket_id, wall=1.0)
            case "evict":
                unacknowledged |= {ticket_id} if record.waits(ticket_id) else set()
                record = evict_tickets(record, [ticket_id], OPERATOR, "", wall=1.0)
            case "die":
                unacknowledged -= {str(index)}
                record = record.evict({f"of {index}"}, wall=1.0)
            case _:
                unacknowledged -= {str(index)}
                record = acknowledge_eviction(record, str(index))
        record = record.at(version)
        assert {notice.ticket for notice in record.evicted} == unacknowledged
    assert record.evict(record.sessions(), wall=1.0).idle


def state_with_session() -> ClientState:
    state = client_state(owner=OPERATOR)
    state.start_session("mine", clock.monotonic())
    return state


def test_next_commit_removes_the_notices_of_ended_sessions() -> None:
    with_notice = evict_tickets(record_with("a", "b"), ["b"], OPERATOR, "", wall=2.0).end(
        "a", wall=3.0
    )
    op = begin(state_with_session(), "vm", JobRequest("api", job=Job.MODIFY), 1.0)
    assert isinstance(next(op), Commit)
    sent = op.send(Stale(7, encode(with_notice)))
    assert isinstance(sent, Commit)
    assert sent.wake == {"of b"}
    # The store refuses the commit, because a session that it would wake has ended.
    again = op.send(Gone(frozenset(["of b"])))
    assert decode("vm", 8, again.value).evicted == ()
    with pytest.raises(StopIteration):
        op.send(Committed(8))


def test_evicted_waiter_does_not_requeue_after_losing_its_session() -> None:
    state = state_with_session()
    op = begin(state, "vm", JobRequest("api", job=Job.MODIFY), 5.0)
    held = record_with("a")
    assert isinstance(next(op), Commit)
    commit = op.send(Stale(5, encode(held)))
    queued = decode("vm", 6, commit.value)
    [waiter] = queued.queue
    op.send(Committed(6))
    state.lose_session(state.session, "cut off")  # type: ignore[arg-type]
    state.start_session("next", clock.monotonic())
    # The reply to the waiter's liveness check: the holder's session has 9 seconds left.
    effect = op.send({"of a": 9.0})
    while not isinstance(effect, Commit):
        effect = op.send(None)
    evicted = evict_tickets(queued, [waiter.id], OPERATOR, "enough", wall=2.0)
    with pytest.raises(JobEvicted, match=r"evicted by eve \(desk, pid 1\): enough"):
        op.send(Stale(7, encode(evicted)))
    assert (KEY, waiter.id) in state.cleanup.pending


def test_job_evicted_error_names_the_operator_and_survives_pickling() -> None:
    server = MemoryServer()
    with (
        Client(MemoryStore(server)) as a,
        Client(MemoryStore(server), controller="eve") as b,
    ):
        lease = a.begin("vm", "modify")
        raised: list[Exception] = []

        def wait_for_job() -> None:
            try:
                a.begin("vm", "query", api="look", wait=TIMEOUT)
            except JobEvicted as error:
                raised.append(error)

        thread = threading.Thread(target=wait_for_job)
        thread.start()
        until(lambda: b.status("vm").waiters)
        b.evict("vm", [b.status("vm").waiters[0].ticket], reason="\u2602")
        thread.join(TIMEOUT)
        lease.end()
        until(lambda: server.read("vm").value is None)
    [error] = (pickle.loads(pickle.dumps(error)) for error in raised)
    assert (error.vm, error.job, error.by.controller) == ("vm", "query", "eve")
    assert error.reason == "\u2602"
    assert "VM 'vm': the request for query waited" in str(error)
    assert not isinstance(error, JobTimeout)
