"""Who listens, listens always: one who can't reach a VM makes nobody else of his client deaf."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from distjob import Client, Job, clock
from distjob.errors import BackendUnavailable, JobTimeout, RecordError
from distjob.protocol.begin import JobSpec, begin, new_ticket
from distjob.protocol.coalesce import CoalesceTimeout, coalesce
from distjob.protocol.effects import Commit, Op, Read, Receive, Remaining, Wait, Within, perform
from distjob.protocol.state import ClientState, Snapshot
from distjob.protocol.update import GRACE
from distjob.protocol.wait import wait_in_queue
from distjob.rules.codec import decode, encode
from distjob.rules.record import JobRecord
from distjob.rules.ticket import Owner, Ticket
from distjob.store import Committed, Ended, Stale, Versioned
from distjob.testing.memory import MemoryServer, MemoryStore
from support.state import client_state
from support.wait import until

PATIENCE = 20.0


def test_an_abort_is_heard_while_another_waits_for_a_vm_that_can_not_be_reached() -> None:
    server = MemoryServer()
    store: Any = MemoryStore(server)
    honest, tried, heard = store.read, threading.Event(), threading.Event()

    def read(vm: str) -> Versioned:
        if vm == "far":
            tried.set()
            raise BackendUnavailable("no answer")
        found: Versioned = honest(vm)
        return found

    with (
        Client(MemoryStore(server), ttl=2.0) as other,
        Client(store, ttl=2.0) as jobs,
        ThreadPoolExecutor(1) as pool,
    ):
        far = other.begin("far", Job.MODIFY)
        long = jobs.begin_async("vm", "backup")
        long.on_abort(lambda _: heard.set())
        waiting = pool.submit(jobs.begin, "far", Job.MODIFY, wait=2 * PATIENCE)
        until(lambda: other.status("far").waiters)
        store.read = read
        with jobs._router.first.runner.lock:
            jobs._state.waiting.request_read("far")
        assert tried.wait(PATIENCE)
        other.abort("vm")
        assert heard.wait(PATIENCE)
        store.read = honest
        far.end()
        waiting.result(PATIENCE).end()


# -- one who waits, and a store that answers by hand ----------------------------------------------


@pytest.fixture
def state() -> ClientState:
    return client_state()


def ticket_of(session: str) -> Ticket:
    owner = Owner("x", "host", 1)
    return Ticket(
        id=f"{session}.1", session=session, owner=owner, api="x", asked=0.0, job=Job.MODIFY
    )


def test_a_doubt_stays_until_it_is_answered(state: ClientState) -> None:
    """That the holder has ended is said once: what was not answered then is asked again."""
    session = state.start_session("mine", clock.monotonic())
    holder = ticket_of("theirs")
    mine = new_ticket(state, session, JobSpec("x", job=Job.MODIFY))
    record = JobRecord().request(holder, wall=0.0)[1].request(mine, wall=0.0)[1].at(1)
    view = Snapshot(1, record)
    state.observe("vm", view)
    state.waiting.register("vm", mine.id)
    line = wait_in_queue(state, session, "vm", mine.id, view, deadline=clock.monotonic() + 60.0)
    assert next(line) == Remaining(frozenset({"theirs"}))
    assert isinstance(line.send({"theirs": 9.0}), Receive)
    assert line.send([Ended("theirs")]) == Remaining(frozenset({"theirs"}))
    assert isinstance(line.throw(BackendUnavailable("no answer")), Wait)
    assert line.send(None) == Remaining(frozenset({"theirs"}))


class ByHand:
    """A clock that is moved by hand."""

    def __init__(self) -> None:
        self.now = 100.0

    def monotonic(self) -> float:
        return self.now

    def wall(self) -> float:
        return self.now


def test_after_half_a_ttl_of_silence_one_asks_for_all() -> None:
    """The holder has died, and the one who watches it lives, but is stuck."""
    hand = ByHand()
    state = client_state(clock=hand)
    session = state.start_session("mine", hand.now)
    dead, stuck = ticket_of("dead"), ticket_of("stuck")
    mine = new_ticket(state, session, JobSpec("x", job=Job.MODIFY))
    record = JobRecord()
    for ticket in (dead, stuck, mine):
        record = record.request(ticket, wall=0.0)[1]
    view = Snapshot(1, record.at(1))
    state.observe("vm", view)
    line = wait_in_queue(state, session, "vm", mine.id, view, deadline=hand.now + 60.0)
    assert next(line) == Remaining(frozenset({"stuck"}))
    assert line.send({"stuck": 9.0}) == Receive("mine", 5.0)
    hand.now += 5.0
    session.mark_renewed(hand.now)
    assert line.send([]) == Read("vm")
    assert line.send(Versioned(1, encode(view.record))) == Remaining(frozenset({"dead"}))
    assert line.send({"dead": 0.0}) == Remaining(frozenset({"dead", "stuck", "mine"}))
    commit = line.send({"dead": 0.0, "stuck": 9.0, "mine": 9.0})
    assert isinstance(commit, Commit)
    assert commit.value is not None
    holder = decode("vm", 2, commit.value).sync
    assert holder is not None
    assert holder.ticket == stuck


# -- what one does for all ------------------------------------------------------------------------


def reads(found: list[int]) -> Op[int]:
    version = (yield from perform(Read("vm"))).version
    found.append(version)
    return version


def test_those_who_come_meanwhile_share_the_next_one(state: ClientState) -> None:
    found: list[int] = []

    def begin() -> Op[int]:
        return coalesce(state, "key", lambda: reads(found), clock.monotonic() + 60.0)

    first, second, third = begin(), begin(), begin()
    assert next(first) == Read("vm")
    for waits in (second, third):
        assert isinstance(next(waits), Wait)
    with pytest.raises(StopIteration) as done:
        first.send(Versioned(1, None))
    assert done.value.value == 1
    assert second.send(None) == Read("vm"), "what the first has read may be older than the question"
    assert isinstance(third.send(None), Wait)
    with pytest.raises(StopIteration):
        second.send(Versioned(2, None))
    with pytest.raises(StopIteration) as done:
        third.send(None)
    assert done.value.value == 2
    assert found == [1, 2]
    assert not state.coalesced.by_key


def test_a_failure_is_that_of_all_but_one_that_is_cancelled_is_followed(state: ClientState) -> None:
    begins = [coalesce(state, "key", lambda: reads([]), clock.monotonic() + 60.0) for _ in range(5)]
    for one in begins:
        next(one)
    begins[0].close()
    assert begins[1].send(None) == Read("vm")
    for one in begins[2:]:
        assert isinstance(one.send(None), Wait)
    with pytest.raises(RecordError):
        begins[1].throw(RecordError("broken"))
    for one in begins[2:]:
        with pytest.raises(RecordError, match="broken"):
            one.send(None)


def test_a_timeout_is_told_though_the_store_is_silent() -> None:
    """Another of this client takes out all who leave, and has no answer: the hands do the rest."""
    hand = ByHand()
    state = client_state(clock=hand)
    state.start_session("mine", hand.now)
    held = encode(JobRecord().request(ticket_of("theirs"), wall=0.0)[1])
    other = coalesce(state, ("withdraw", "vm", "mine"), lambda: reads([]), hand.now)
    assert next(other) == Read("vm")
    one = begin(state, "vm", JobSpec("x", job=Job.MODIFY), 5.0)
    assert isinstance(next(one), Within)
    assert isinstance(one.send(None), Commit)
    assert isinstance(one.send(Stale(1, held)), Commit)
    assert one.send(Committed(2)) == Remaining(frozenset({"theirs"}))
    assert isinstance(one.send({"theirs": 9.0}), Receive)
    hand.now += 5.0
    assert isinstance(one.send([]), Within)
    assert isinstance(one.send(None), Wait)
    hand.now += GRACE
    with pytest.raises(JobTimeout) as told:
        one.send(None)
    assert [holder.ticket.session for holder in told.value.blockers] == ["theirs"]
    assert [vm for vm, _ in state.cleanup.pending] == ["vm"]


def test_nobody_waits_for_others_for_longer_than_he_wants(state: ClientState) -> None:
    first = coalesce(state, "key", lambda: reads([]), clock.monotonic() + 60.0)
    second = coalesce(state, "key", lambda: reads([]), clock.monotonic() - 1.0)
    next(first)
    with pytest.raises(CoalesceTimeout):
        next(second)
    state.coalesced.by_key["key"].leader = lambda: None  # broken off, without a chance to say so
    third = coalesce(state, "key", lambda: reads([]), clock.monotonic() - 1.0)
    assert next(third) == Read("vm")
