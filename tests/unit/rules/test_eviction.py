"""What those who wait are told when they are taken out by force, and how long that stands."""

from __future__ import annotations

import pickle
import threading
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from distjob import Client, JobEvicted, JobTimeout, clock
from distjob.protocol.begin import JobSpec, begin
from distjob.protocol.effects import Commit, Effect, Op, Within
from distjob.protocol.state import ClientState
from distjob.rules.async_job import clear
from distjob.rules.codec import decode, encode
from distjob.rules.eviction import acknowledge_eviction, evict_tickets, eviction_of
from distjob.rules.jobs import Job
from distjob.rules.record import JobRecord
from distjob.rules.tail import log_entry_for
from distjob.rules.ticket import Eviction, Owner, Ticket
from distjob.rules.wakeups import woken
from distjob.store import Committed, Gone, Stale
from distjob.testing.memory import MemoryServer, MemoryStore
from support.state import client_state
from support.wait import until

OPERATOR = Owner("eve", "desk", 1)
PATIENCE = 20.0


def ticket(name: str, session: str = "", job: Job = Job.MODIFY) -> Ticket:
    owner = Owner("ctl", "host", 7)
    return Ticket(
        id=name, session=session or f"of {name}", owner=owner, api="api", asked=0, job=job
    )


def line(*names: str) -> JobRecord:
    record = JobRecord()
    for name in names:
        record = record.request(ticket(name), wall=1.0)[1]
    return record.at(5)


def test_who_waits_is_told_by_whom_and_why_and_who_holds_is_not() -> None:
    record = evict_tickets(line("a", "b", "c"), ["a", "b"], OPERATOR, "stop it", wall=2.0)
    assert record.sync is not None
    assert (record.sync.ticket.id, record.queue) == ("c", ())
    assert record.evicted == (Eviction("b", "of b", OPERATOR, "stop it"),)
    assert eviction_of(record, "x", "b") == record.evicted[0]
    assert eviction_of(record, "a") is None
    assert evict_tickets(record, ["a", "b"], OPERATOR, "again", wall=2.0) is record


def test_who_is_let_in_and_evicted_by_one_commit_has_waited() -> None:
    """Else it would ask again: nobody has told it that it held a job."""
    let_in = line("a", "b").evict(["of a"], wall=2.0)
    assert let_in.sync is not None
    record = evict_tickets(let_in, ["b"], OPERATOR, "stop it", wall=2.0)
    assert (record.sync, record.evicted) == (None, (Eviction("b", "of b", OPERATOR, "stop it"),))


def test_it_stands_until_its_client_knows() -> None:
    record = evict_tickets(line("a", "b", "c"), ["b", "c"], OPERATOR, "", wall=2.0)
    ended = record.end("a", wall=3.0)
    assert not ended.idle
    assert decode("vm", 9, encode(ended)).evicted == record.evicted
    assert acknowledge_eviction(ended, "a") is ended
    assert clear(ended, "b", wall=3.0).evicted == record.evicted[1:]
    assert clear(clear(ended, "b", wall=3.0), "c", wall=3.0).idle


def test_or_until_its_session_ends() -> None:
    record = evict_tickets(line("a", "b", "c"), ["b", "c"], OPERATOR, "", wall=2.0)
    assert record.sessions() == {"of a", "of b", "of c"}
    assert record.has_session("of c")
    assert record.evict({"of b"}, wall=3.0).evicted == record.evicted[1:]
    assert record.evict({"of a", "of b", "of c"}, wall=3.0).idle


def test_it_is_told_again_by_every_commit_so_that_the_dead_are_found_out() -> None:
    old = line("a", "b")
    record = evict_tickets(old, ["b"], OPERATOR, "", wall=2.0)
    assert woken(old, record, "eve") == {"of b"}
    assert woken(record, record.end("a", wall=3.0), "of a") == {"of b"}
    assert woken(record, acknowledge_eviction(record, "b"), "of b") == frozenset()
    assert (
        log_entry_for(record, acknowledge_eviction(record, "b"), "of b") is None
    )  # it is a commit, and no line


WHAT = st.sampled_from(["begin", "end", "evict", "die", "hear"])
EVENTS = st.lists(st.tuples(WHAT, st.integers(0, 5)), max_size=40)


@given(EVENTS)
@settings(max_examples=300, deadline=None)
def test_whatever_happens_nobody_who_lives_misses_it_and_nothing_stays(
    events: list[tuple[str, int]],
) -> None:
    record, count, untold = JobRecord(), 0, set[str]()
    for version, (what, pick) in enumerate(events, 1):
        known = (*(holder.ticket for holder in record.owners()), *record.queue)
        one = known[pick % len(known)].id if known else ""
        match what:
            case "begin":
                count += 1
                record = record.request(ticket(str(count)), wall=1.0)[1]
            case "end":
                record = record.drop(one, wall=1.0)
            case "evict":
                untold |= {one} if record.waits(one) else set()
                record = evict_tickets(record, [one], OPERATOR, "", wall=1.0)
            case "die":
                untold -= {str(pick)}
                record = record.evict({f"of {pick}"}, wall=1.0)
            case _:
                untold -= {str(pick)}
                record = acknowledge_eviction(record, str(pick))
        record = record.at(version)
        assert {told.ticket for told in record.evicted} == untold
    assert record.evict(record.sessions(), wall=1.0).idle


def controller() -> ClientState:
    state = client_state(owner=OPERATOR)
    state.start_session("mine", clock.monotonic())
    return state


def asked(op: Op[Any]) -> Effect[Any]:
    """What it wants of the store first."""
    effect = next(op)
    while isinstance(effect, Within):
        effect = op.send(None)
    return effect


def test_the_dead_who_were_to_be_told_go_with_the_next_commit() -> None:
    told = evict_tickets(line("a", "b"), ["b"], OPERATOR, "", wall=2.0).end("a", wall=3.0)
    op = begin(controller(), "vm", JobSpec("api", job=Job.MODIFY), 1.0)
    assert isinstance(asked(op), Commit)
    sent = op.send(Stale(7, encode(told)))
    assert isinstance(sent, Commit)
    assert sent.wake == {"of b"}
    again = op.send(Gone(frozenset(["of b"])))
    assert decode("vm", 8, again.value).evicted == ()
    with pytest.raises(StopIteration):
        op.send(Committed(8))


def test_one_whose_session_ended_before_it_heard_does_not_come_back() -> None:
    state = controller()
    op = begin(state, "vm", JobSpec("api", job=Job.MODIFY), 5.0)
    held = line("a")
    assert isinstance(asked(op), Commit)
    waits = op.send(Stale(5, encode(held)))
    mine = decode("vm", 6, waits.value)
    [waiter] = mine.queue
    op.send(Committed(6))
    state.lose_session(state.session, "cut off")  # type: ignore[arg-type]
    state.start_session("next", clock.monotonic())
    effect = op.send({"of a": 9.0})
    while not isinstance(effect, Commit):
        effect = op.send(None)
    evicted = evict_tickets(mine, [waiter.id], OPERATOR, "enough", wall=2.0)
    with pytest.raises(JobEvicted, match=r"evicted by eve \(desk, pid 1\): enough"):
        op.send(Stale(7, encode(evicted)))
    assert (("vm", waiter.id)) in state.cleanup.pending


def test_the_error_says_by_whom_and_survives_pickling() -> None:
    server = MemoryServer()
    with Client(MemoryStore(server)) as a, Client(MemoryStore(server), controller="eve") as b:
        lease = a.begin("vm", "modify")
        raised: list[Exception] = []

        def waits() -> None:
            try:
                a.begin("vm", "query", api="look", wait=PATIENCE)
            except JobEvicted as error:
                raised.append(error)

        thread = threading.Thread(target=waits)
        thread.start()
        until(lambda: b.status("vm").waiters)
        b.evict("vm", [b.status("vm").waiters[0].ticket], reason="\u2602")
        thread.join(PATIENCE)
        lease.end()
        until(lambda: server.read("vm").value is None)
    [error] = (pickle.loads(pickle.dumps(error)) for error in raised)
    assert (error.vm, error.job, error.by.controller) == ("vm", "query", "eve")
    assert error.reason == "\u2602"
    assert "VM 'vm': the request for query waited" in str(error)
    assert not isinstance(error, JobTimeout)
