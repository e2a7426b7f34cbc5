"""What a client remembers of records, when replies overtake each other."""

import pytest

from distjob import clock
from distjob.protocol.begin import JobSpec, new_ticket
from distjob.protocol.state import IDLE, HeldJob, Snapshot
from distjob.protocol.state.cache import MAX_STALE_MARKS
from distjob.protocol.wait import dispatch
from distjob.rules.jobs import Job
from distjob.rules.record import JobRecord
from distjob.rules.ticket import Holder
from distjob.store import Ended, Missed
from support.state import client_state


def test_who_may_have_missed_something_asks_whether_those_it_watches_live():
    """That one of them has ended may be what was missed; nobody says it a second time."""
    state = client_state()
    waiter = state.waiting.register("vm", "ticket")
    dispatch(state, Missed())
    assert waiter.needs_probe
    assert waiter.needs_read
    assert waiter.signal.is_set()


def test_a_reply_that_was_overtaken_does_not_bring_an_old_view_back():
    state = client_state()
    session = state.start_session("s1", clock.monotonic())
    ticket = new_ticket(state, session, JobSpec("x", job=Job.MODIFY))
    record = JobRecord().request(ticket, wall=0.0)[1]
    state.waiting.register("vm", "another of this client")
    state.observe("vm", Snapshot(5, record.at(5)))
    assert state.cache.snapshots["vm"].version == 5
    state.observe("vm", IDLE, 7)
    state.observe("vm", Snapshot(6, record.at(5)))  # the reply to the commit before
    assert not state.cache.snapshots
    state.observe("vm", Snapshot(8, record.at(8)))
    assert state.cache.snapshots["vm"].version == 8
    state.observe("vm", IDLE, 9)
    state.finish_begin("vm", "another of this client")
    for number in range(2 * MAX_STALE_MARKS):
        state.observe(f"vm{number}", IDLE, 9)
    assert len(state.cache.stale_up_to) == MAX_STALE_MARKS


def test_a_session_that_is_said_to_have_ended_is_renewed_at_once():
    """The word is a hint: one's own, which comes while a renewal is under way, is looked after."""
    state = client_state()
    session = state.start_session("s1", clock.monotonic())
    state.sessions.keepalive_wakeup.clear()
    dispatch(state, Ended("another"))
    assert session.next_renewal > clock.monotonic()
    sent = clock.monotonic()
    dispatch(state, Ended("s1"))
    assert state.sessions.keepalive_wakeup.is_set()
    assert session.next_renewal <= clock.monotonic()
    session.mark_renewed(sent)  # it was sent before, and may have been answered before
    assert session.next_renewal <= clock.monotonic()
    session.mark_renewed(clock.monotonic())
    assert session.next_renewal > clock.monotonic()


def test_whoever_may_have_missed_it_is_renewed_but_not_each_time():
    state = client_state()
    session = state.start_session("s1", clock.monotonic())
    dispatch(state, Missed())
    assert session.next_renewal > clock.monotonic(), "it was renewed just now"
    session.mark_renewed(clock.monotonic() - state.ttl / 5)
    dispatch(state, Missed())
    assert session.next_renewal <= clock.monotonic()


@pytest.mark.parametrize(("frozen", "how"), [(0, "force"), (60, "session")])
def test_a_job_that_is_gone_after_the_deadline_is_not_reported_as_evicted(frozen, how):
    state = client_state()
    session = state.start_session("s1", clock.monotonic() - frozen)
    holder = Holder(new_ticket(state, session, JobSpec("x", job=Job.MODIFY)), 0.0)
    held = HeldJob("vm", holder, None, session, clock.monotonic())
    state.holdings.add(held)
    state.observe("vm", IDLE, 7)
    assert held.loss_cause == how
    assert not held.is_valid(clock.monotonic())
