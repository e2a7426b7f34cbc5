"""What a client remembers of records, when replies overtake each other."""

import pytest

from distjob import clock
from distjob.protocol.hearing import hear
from distjob.protocol.parts import IDLE, HeldJob, View, Wish
from distjob.protocol.state import REMEMBERED
from distjob.rules.jobs import Job
from distjob.rules.record import JobRecord
from distjob.rules.ticket import Holder
from distjob.store import Ended, Missed
from support.state import client_state


def state():
    return client_state()


def test_who_may_have_missed_something_asks_whether_those_it_watches_live():
    """That one of them has ended may be what was missed; nobody says it a second time."""
    me = state()
    waiter = me.enroll("vm", "ticket")
    hear(me, Missed())
    assert waiter.doubts
    assert waiter.missed
    assert waiter.signal.is_set()


def test_a_reply_that_was_overtaken_does_not_bring_an_old_view_back():
    me = state()
    session = me.opened("s1", clock.monotonic())
    ticket = me.ticket(session, Wish("x", job=Job.MODIFY))
    record = JobRecord().request(ticket, wall=0.0)[1]
    me.enroll("vm", "another of this client")
    me.saw("vm", View(5, record.at(5)))
    assert me.views["vm"].version == 5
    me.saw("vm", IDLE, 7)
    me.saw("vm", View(6, record.at(5)))  # the reply to the commit before
    assert not me.views
    me.saw("vm", View(8, record.at(8)))
    assert me.views["vm"].version == 8
    me.saw("vm", IDLE, 9)
    me.dismiss("vm", "another of this client")
    for number in range(2 * REMEMBERED):
        me.saw(f"vm{number}", IDLE, 9)
    assert len(me.out_at) == REMEMBERED


def test_a_session_that_is_said_to_have_ended_is_renewed_at_once():
    """The word is a hint: one's own, which comes while a renewal is under way, is looked after."""
    me = state()
    session = me.opened("s1", clock.monotonic())
    me.pulse.clear()
    hear(me, Ended("another"))
    assert session.next_beat > clock.monotonic()
    sent = clock.monotonic()
    hear(me, Ended("s1"))
    assert me.pulse.is_set()
    assert session.next_beat <= clock.monotonic()
    session.renewed(sent)  # it was sent before, and may have been answered before
    assert session.next_beat <= clock.monotonic()
    session.renewed(clock.monotonic())
    assert session.next_beat > clock.monotonic()


def test_whoever_may_have_missed_it_is_renewed_but_not_each_time():
    me = state()
    session = me.opened("s1", clock.monotonic())
    hear(me, Missed())
    assert session.next_beat > clock.monotonic(), "it was renewed just now"
    session.renewed(clock.monotonic() - me.ttl / 5)
    hear(me, Missed())
    assert session.next_beat <= clock.monotonic()


@pytest.mark.parametrize(("frozen", "how"), [(0, "force"), (60, "session")])
def test_a_job_that_is_gone_after_the_deadline_is_not_reported_as_evicted(frozen, how):
    me = state()
    session = me.opened("s1", clock.monotonic() - frozen)
    holder = Holder(me.ticket(session, Wish("x", job=Job.MODIFY)), 0.0)
    held = HeldJob("vm", holder, None, session, clock.monotonic())
    me.holdings.keep(held)
    me.saw("vm", IDLE, 7)
    assert held.how == how
    assert not held.holds(clock.monotonic())
