"""How a client's state handles events and replies that are missed, late or out of order.

``observe(key, IDLE, n)`` reports that the commit with version n deleted the record. `Missed` means
that events may have been lost. A probe asks the store whether a session is alive.
"""

import pytest

from distjob._util import clock
from distjob.protocol.requests import JobRequest
from distjob.protocol.state import HeldJob, Snapshot
from distjob.protocol.state.cache import MAX_STALE_MARKS
from distjob.protocol.wait import dispatch
from distjob.rules.jobs import Job
from distjob.rules.record import JobRecord
from distjob.rules.ticket import Holder
from distjob.store import Ended, Missed
from support.state import IDLE, KEY, client_state, new_ticket, vm_key


def test_missed_event_makes_waiters_probe_and_read():
    """The missed event may have been the end of a session, which is reported only once."""
    state = client_state()
    waiter = state.waiting.register(KEY, "ticket")
    dispatch(state, Missed())
    assert waiter.needs_probe
    assert waiter.needs_read
    assert waiter.signal.is_set()


def test_late_reply_does_not_restore_an_old_snapshot():
    state = client_state()
    session = state.start_session("s1", clock.monotonic())
    ticket = new_ticket(state, session, JobRequest("x", job=Job.MODIFY))
    record = JobRecord().request(ticket, wall=0.0)[1]
    state.waiting.register(KEY, "another of this client")
    state.observe(KEY, Snapshot(5, record.at(5)))
    assert state.cache.snapshots[KEY].version == 5
    state.observe(KEY, IDLE, 7)
    state.observe(KEY, Snapshot(6, record.at(5)))  # the late reply to the previous commit
    assert not state.cache.snapshots
    state.observe(KEY, Snapshot(8, record.at(8)))
    assert state.cache.snapshots[KEY].version == 8
    state.observe(KEY, IDLE, 9)
    state.finish_begin(KEY, "another of this client")
    # The cache remembers the version of each deletion, but only for a bounded number of VMs.
    for number in range(2 * MAX_STALE_MARKS):
        state.observe(vm_key(f"vm{number}"), IDLE, 9)
    assert len(state.cache.stale_up_to) == MAX_STALE_MARKS


def test_ended_event_for_the_own_session_triggers_an_immediate_renewal():
    """The event is only a hint. A renewal that was already in flight does not disprove it."""
    state = client_state()
    session = state.start_session("s1", clock.monotonic())
    state.sessions.keepalive_wakeup.clear()
    dispatch(state, Ended("another"))
    assert session.next_renewal > clock.monotonic()
    sent = clock.monotonic()
    dispatch(state, Ended("s1"))
    assert state.sessions.keepalive_wakeup.is_set()
    assert session.next_renewal <= clock.monotonic()
    session.mark_renewed(sent)  # this renewal was sent, and perhaps answered, before the event
    assert session.next_renewal <= clock.monotonic()
    session.mark_renewed(clock.monotonic())
    assert session.next_renewal > clock.monotonic()


def test_missed_event_triggers_a_renewal_unless_the_last_one_is_recent():
    state = client_state()
    session = state.start_session("s1", clock.monotonic())
    dispatch(state, Missed())
    assert session.next_renewal > clock.monotonic(), "it was renewed just now"
    session.mark_renewed(clock.monotonic() - state.ttl / 5)
    dispatch(state, Missed())
    assert session.next_renewal <= clock.monotonic()


@pytest.mark.parametrize(("frozen_seconds", "cause"), [(0, "force"), (60, "session")])
def test_a_job_that_is_gone_after_the_deadline_is_not_reported_as_evicted(frozen_seconds, cause):
    """The cause "force" means an eviction; "session" means that the session expired."""
    state = client_state()
    session = state.start_session("s1", clock.monotonic() - frozen_seconds)
    holder = Holder(new_ticket(state, session, JobRequest("x", job=Job.MODIFY)), 0.0)
    held = HeldJob(KEY, holder, None, session, clock.monotonic())
    state.holdings.add(held)
    state.observe(KEY, IDLE, 7)
    assert held.loss_cause == cause
    assert not held.is_valid(clock.monotonic())


def test_callback_waits_for_a_removal_that_is_scheduled_again():
    cleanup, calls = client_state().cleanup, []
    cleanup.schedule(KEY, "ticket", detaches=False, may_orphan=True)
    cleanup.after_removal(KEY, "ticket", lambda: calls.append("removed"))
    cleanup.schedule(KEY, "ticket", detaches=False, may_orphan=True)
    assert calls == []
    cleanup.mark_removed(KEY, ["ticket"])
    assert calls == ["removed"]


def test_callback_is_called_at_once_if_the_ticket_is_already_removed():
    cleanup, calls = client_state().cleanup, []
    cleanup.schedule(KEY, "ticket", detaches=False, may_orphan=True)
    cleanup.mark_removed(KEY, ["ticket"])
    cleanup.after_removal(KEY, "ticket", lambda: calls.append("removed"))
    assert calls == ["removed"]
