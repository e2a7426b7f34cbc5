"""What a client was told a moment ago it does not ask for."""

from __future__ import annotations

from typing import Any

import pytest

from distjob.protocol.effects import Commit, Receive, Remaining
from distjob.protocol.hearing import hear
from distjob.protocol.lately import MOMENT, MOST, Lately
from distjob.protocol.parts import IDLE, Session, View, Wish
from distjob.protocol.state import ClientState
from distjob.protocol.tries import LONG
from distjob.protocol.update import change
from distjob.protocol.wait import FRESH, wait_in_line
from distjob.rules.jobs import Job
from distjob.rules.record import JobRecord
from distjob.store import ABSENT, Ended, Event, Missed
from support.state import client_state

WISH = Wish("x", job=Job.MODIFY)


class Clock:
    now = 100.0

    def monotonic(self) -> float:
        return self.now

    def wall(self) -> float:
        return 0.0


@pytest.fixture
def clock() -> Clock:
    return Clock()


def client(clock: Clock, *, told: bool = True) -> tuple[ClientState, Session, View]:
    """A client, its session, and a VM that another holds."""
    me = client_state(clock=clock, told=told)
    other = me.opened("other", clock.now)
    held = JobRecord().request(me.ticket(other, WISH), wall=0.0)[1]
    return me, me.opened("mine", clock.now), View(7, held.at(7))


@pytest.mark.parametrize(("after", "expected"), [(MOMENT / 2, 7), (2 * MOMENT, ABSENT)])
def test_who_goes_on_at_once_begins_from_the_record_that_it_has_left(
    clock: Clock, after: float, expected: int
) -> None:
    me, session, busy = client(clock)
    me.saw("vm", busy)
    clock.now += after
    ticket = me.ticket(session, WISH)
    first: Any = next(
        change(me, session, "vm", lambda r: r.request(ticket, wall=0.0)[::-1], until=clock.now + 30)
    )
    assert isinstance(first, Commit)
    assert first.expected == expected


def test_a_vm_that_was_left_idle_is_begun_as_one_that_was_never_seen(clock: Clock) -> None:
    me, _, busy = client(clock)
    me.saw("vm", busy)
    me.saw("vm", IDLE, 8)
    assert me.lately.seen("vm") is IDLE


def asks(me: ClientState, session: Session, busy: View) -> bool:
    """Whether who gets in line asks for the session before it; the store says that it lives."""
    ticket = me.ticket(session, WISH)
    record = busy.record.request(ticket, wall=0.0)[1]
    version = max((busy.version, *(view.version for view in me.views.values()))) + 1
    view = View(version, record.at(version))
    me.saw("vm", view)
    waiting = wait_in_line(me, session, "vm", ticket.id, view, until=me.clock.monotonic() + 30)
    asked: Any = next(waiting)
    found = isinstance(asked, Remaining)
    if found:
        assert asked.sessions == {"other"}
        asked = waiting.send({"other": 5.0})
    assert isinstance(asked, Receive)
    waiting.close()
    me.dismiss("vm", ticket.id)
    return found


@pytest.mark.parametrize(("told", "again"), [(True, False), (False, True)])
def test_who_waits_behind_the_same_session_again_need_not_ask_for_it(
    clock: Clock, told: bool, again: bool
) -> None:
    """Only if the store tells of its end; else it may have ended before its time."""
    me, session, busy = client(clock, told=told)
    assert asks(me, session, busy)
    assert asks(me, session, busy) is again
    clock.now += 5.1
    session.renewed(clock.now)
    assert asks(me, session, busy)


@pytest.mark.parametrize("event", [Ended("other"), Missed()])
def test_it_asks_once_the_session_may_have_ended(clock: Clock, event: Event) -> None:
    me, session, busy = client(clock)
    assert asks(me, session, busy)
    hear(me, event)
    assert asks(me, session, busy)


@pytest.mark.parametrize(
    ("ahead", "ago", "at_once"), [(LONG, 0.1, False), (LONG - 1, 0.1, True), (LONG, 1.0, True)]
)
def test_far_back_in_a_line_one_who_has_just_come_is_asked_for_later(
    clock: Clock, ahead: int, ago: float, at_once: bool
) -> None:
    me, session, busy = client(clock)
    record, mine = busy.record, me.ticket(session, WISH)
    others = Session("before", me.ttl, clock.now)
    for ticket in (*(WISH.ticket(others, me.owner, -ago) for _ in range(ahead)), mine):
        record = record.request(ticket, wall=0.0)[1]
    me.saw("vm", view := View(8, record))
    waiting = wait_in_line(me, session, "vm", mine.id, view, until=clock.now + 30)
    asked = next(waiting)
    if not at_once:
        assert asked == Receive("mine", FRESH)
        clock.now += FRESH
        asked = waiting.send([])
    assert asked == Remaining(frozenset({"before"}))


def test_an_end_that_is_told_before_the_answer_is_not_forgotten(clock: Clock) -> None:
    lately = Lately(clock, told=True)
    lately.asks({"other"})
    lately.ended("other")
    lately.lives({"other"}, 5.0)  # as was answered before
    assert lately.surely({"other"}) <= 0


def test_it_does_not_grow_for_ever(clock: Clock) -> None:
    lately = Lately(clock, told=True)
    _, _, busy = client(clock)
    for number in range(2 * MOST + 1):
        lately.left(f"vm{number}", busy)
        lately.asks({f"session{number}"})
    assert len(lately._records) <= MOST
    assert len(lately._alive) <= MOST
