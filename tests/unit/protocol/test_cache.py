"""What a client was told a moment ago it does not ask for."""

from __future__ import annotations

from typing import Any

import pytest

from distjob.protocol.begin import JobSpec, new_ticket
from distjob.protocol.effects import Commit, Receive, Remaining
from distjob.protocol.state import IDLE, ClientState, Session, Snapshot
from distjob.protocol.state.cache import MAX_ENTRIES, MAX_RECORD_AGE, LivenessCache, RecordCache
from distjob.protocol.update import LONG_QUEUE, update_record
from distjob.protocol.wait import TRUST_PERIOD, dispatch, wait_in_queue
from distjob.rules.jobs import Job
from distjob.rules.record import JobRecord
from distjob.store import ABSENT, Ended, Event, Missed
from support.state import client_state

WISH = JobSpec("x", job=Job.MODIFY)


class Clock:
    now = 100.0

    def monotonic(self) -> float:
        return self.now

    def wall(self) -> float:
        return 0.0


@pytest.fixture
def clock() -> Clock:
    return Clock()


def client(clock: Clock, *, told: bool = True) -> tuple[ClientState, Session, Snapshot]:
    """A client, its session, and a VM that another holds."""
    state = client_state(clock=clock, reports_ends=told)
    other = state.start_session("other", clock.now)
    held = JobRecord().request(new_ticket(state, other, WISH), wall=0.0)[1]
    return state, state.start_session("mine", clock.now), Snapshot(7, held.at(7))


@pytest.mark.parametrize(
    ("after", "expected"), [(MAX_RECORD_AGE / 2, 7), (2 * MAX_RECORD_AGE, ABSENT)]
)
def test_who_goes_on_at_once_begins_from_the_record_that_it_has_left(
    clock: Clock, after: float, expected: int
) -> None:
    state, session, busy = client(clock)
    state.observe("vm", busy)
    clock.now += after
    ticket = new_ticket(state, session, WISH)
    first: Any = next(
        update_record(
            state,
            session,
            "vm",
            lambda r: r.request(ticket, wall=0.0)[::-1],
            deadline=clock.now + 30,
        )
    )
    assert isinstance(first, Commit)
    assert first.expected == expected


def test_a_vm_that_was_left_idle_is_begun_as_one_that_was_never_seen(clock: Clock) -> None:
    state, _, busy = client(clock)
    state.observe("vm", busy)
    state.observe("vm", IDLE, 8)
    assert state.cache.pop_recent("vm") is IDLE


def asks(state: ClientState, session: Session, busy: Snapshot) -> bool:
    """Whether who gets in line asks for the session before it; the store says that it lives."""
    ticket = new_ticket(state, session, WISH)
    record = busy.record.request(ticket, wall=0.0)[1]
    version = max((busy.version, *(view.version for view in state.cache.snapshots.values()))) + 1
    view = Snapshot(version, record.at(version))
    state.observe("vm", view)
    waiting = wait_in_queue(
        state, session, "vm", ticket.id, view, deadline=state.clock.monotonic() + 30
    )
    asked: Any = next(waiting)
    found = isinstance(asked, Remaining)
    if found:
        assert asked.sessions == {"other"}
        asked = waiting.send({"other": 5.0})
    assert isinstance(asked, Receive)
    waiting.close()
    state.finish_begin("vm", ticket.id)
    return found


@pytest.mark.parametrize(("told", "again"), [(True, False), (False, True)])
def test_who_waits_behind_the_same_session_again_need_not_ask_for_it(
    clock: Clock, told: bool, again: bool
) -> None:
    """Only if the store tells of its end; else it may have ended before its time."""
    state, session, busy = client(clock, told=told)
    assert asks(state, session, busy)
    assert asks(state, session, busy) is again
    clock.now += 5.1
    session.mark_renewed(clock.now)
    assert asks(state, session, busy)


@pytest.mark.parametrize("event", [Ended("other"), Missed()])
def test_it_asks_once_the_session_may_have_ended(clock: Clock, event: Event) -> None:
    state, session, busy = client(clock)
    assert asks(state, session, busy)
    dispatch(state, event)
    assert asks(state, session, busy)


@pytest.mark.parametrize(
    ("ahead", "ago", "at_once"),
    [(LONG_QUEUE, 0.1, False), (LONG_QUEUE - 1, 0.1, True), (LONG_QUEUE, 1.0, True)],
)
def test_far_back_in_a_line_one_who_has_just_come_is_asked_for_later(
    clock: Clock, ahead: int, ago: float, at_once: bool
) -> None:
    state, session, busy = client(clock)
    record, mine = busy.record, new_ticket(state, session, WISH)
    others = Session("before", state.ttl, clock.now)
    for ticket in (*(WISH.ticket(others, state.owner, -ago) for _ in range(ahead)), mine):
        record = record.request(ticket, wall=0.0)[1]
    state.observe("vm", view := Snapshot(8, record))
    waiting = wait_in_queue(state, session, "vm", mine.id, view, deadline=clock.now + 30)
    asked = next(waiting)
    if not at_once:
        assert asked == Receive("mine", TRUST_PERIOD)
        clock.now += TRUST_PERIOD
        asked = waiting.send([])
    assert asked == Remaining(frozenset({"before"}))


def test_an_end_that_is_told_before_the_answer_is_not_forgotten(clock: Clock) -> None:
    liveness = LivenessCache(clock, reports_ends=True)
    liveness.start_probe({"other"})
    liveness.discard("other")
    liveness.mark_alive({"other"}, 5.0)  # as was answered before
    assert liveness.alive_for({"other"}) <= 0


def test_it_does_not_grow_for_ever(clock: Clock) -> None:
    liveness = LivenessCache(clock, reports_ends=True)
    records = RecordCache(clock)
    _, _, busy = client(clock)
    for number in range(2 * MAX_ENTRIES + 1):
        records.put_recent(f"vm{number}", busy, ABSENT)
        liveness.start_probe({f"session{number}"})
    assert len(records._recent) <= MAX_ENTRIES
    assert len(liveness._alive_until) <= MAX_ENTRIES
