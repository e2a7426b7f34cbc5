"""What hooks are told of jobs: each event when it says, and once."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from distjob import BackendUnavailable, JobTimeout, LeaseLost, NotOwner, QueueFull, WrongJob
from distjob.hooks import Begun, Ended, Evicted, GaveUp, Lost, Refused, TimedOut, Waiting
from distjob.store import Gone, Reply
from support.leases import keep
from support.listeners import PATIENCE, House

# -- in good order ------------------------------------------------------------------------------


def test_a_job_begins_and_ends(house: House) -> None:
    client, told = house.client("a")
    with client.begin("vm", "modify", agent="query") as lease:
        [begun] = told.events
        job = "modify + agent query"
        assert begun == Begun(
            vm="vm",
            job=job,
            ticket=begun.ticket,
            token=lease.token,
            waited=begun.waited,
            queued=False,
        )
        assert 0 <= begun.waited < PATIENCE
    ended = told.events[1]
    assert ended == Ended(vm="vm", job=job, ticket=begun.ticket, token=lease.token, held=ended.held)
    assert told.kinds == [Begun, Ended]


def test_one_waits_and_is_let_in(house: House, pool: ThreadPoolExecutor) -> None:
    a, told_a = house.client("a")
    b, told = house.client("b")
    lease = a.begin("vm", "modify")
    call = pool.submit(b.begin, "vm", "query")
    waiting = told.until(Waiting)
    assert waiting == Waiting(
        vm="vm", job="query", ticket=waiting.ticket, depth=1, blockers=waiting.blockers
    )
    [blocker] = waiting.blockers
    assert (blocker.slot, blocker.job, blocker.owner.controller) == ("sync", "modify", "a")
    assert (blocker.api, blocker.token) == ("modify", lease.token)
    lease.end()
    call.result(PATIENCE).end()
    assert told.kinds == [Waiting, Begun, Ended]
    assert told.of(Begun)[0].queued
    assert told_a.kinds == [Begun, Ended]


def test_one_waits_in_vain(house: House) -> None:
    a, _ = house.client("a")
    b, told = house.client("b")
    with a.begin("vm", "modify"), pytest.raises(JobTimeout):
        b.begin("vm", "query", wait=0.05)
    assert told.kinds == [Waiting, TimedOut]
    [event] = told.of(TimedOut)
    assert [one.owner.controller for one in event.blockers] == ["a"]
    assert event.waited >= 0.05


def test_one_is_refused(house: House) -> None:
    a, _ = house.client("a")
    b, told = house.client("b", max_queued=1)
    with a.begin("vm", "modify"):
        with pytest.raises(QueueFull):
            b.begin("vm", "query")
        [refused] = told.events
        assert refused == Refused(vm="vm", job="query", ticket=refused.ticket, depth=1)  # type: ignore[attr-defined]
        busy, nothing = house.client("c")
        assert busy.try_begin("vm", "query") is None
        assert nothing.events == []


def test_long_jobs(house: House) -> None:
    a, told_a = house.client("a")
    b, told_b = house.client("b")
    long = a.begin_async("vm", "backup")
    with long.nested():
        pass
    b.abort("vm")
    long.detach()
    b.adopt("vm", "backup").end()
    assert [(type(event), event.job) for event in told_a.events] == [
        (Begun, "async backup"),
        (Begun, "nested step of backup"),
        (Ended, "nested step of backup"),
        (Ended, "async backup"),
    ]
    assert [(type(event), event.job) for event in told_b.events] == [
        (Begun, "async backup"),
        (Ended, "async backup"),
    ]


def test_a_closed_client_has_lost_what_it_held(house: House, pool: ThreadPoolExecutor) -> None:
    a, told_a = house.client("a")
    b, told = house.client("b")
    keep(a.begin("one", "modify"))
    keep(b.begin("two", "modify"))
    call = pool.submit(b.begin, "one", "modify")
    told.until(Waiting)
    b.close()
    assert call.exception(PATIENCE) is not None
    assert sorted(map(repr, told.kinds)) == sorted(map(repr, [Begun, Waiting, Lost, GaveUp]))
    [lost] = told.of(Lost)
    assert (lost.vm, lost.how, lost.grave) == ("two", "closed", False)
    assert told_a.kinds == [Begun]


# -- losses -------------------------------------------------------------------------------------


def test_a_session_ends(house: House) -> None:
    a, told = house.client("a", ttl=0.6)
    lease = a.begin("vm", "modify")
    house.kill(a)
    lost = told.until(Lost)
    assert (lost.vm, lost.token, lost.how, lost.grave) == ("vm", lease.token, "session", True)
    assert "the store ended it" in lost.why
    with pytest.raises(LeaseLost):
        lease.end()
    assert told.kinds == [Begun, Lost]


def test_a_session_is_lost_while_its_job_is_being_ended(house: House) -> None:
    a, told, store = house.odd("a")

    def made(commit: Callable[[], Reply]) -> Reply:
        reply = commit()
        session = a._state.session
        assert session
        a._state.lose_session(session, "the keeper was quicker")
        return reply

    lease = a.begin("vm", "modify")
    store.at_commit = made
    lease.end()
    assert told.kinds == [Begun, Ended]

    def not_made(_commit: Callable[[], Reply]) -> Reply:
        session = a._state.session
        assert session
        a._state.lose_session(session, "the keeper was quicker")
        return Gone(frozenset((session.id,)))

    lease = a.begin("vm", "modify")
    store.at_commit = not_made
    with pytest.raises(LeaseLost):
        lease.end()
    assert told.kinds == [Begun, Ended, *([Evicted] if told.of(Evicted) else []), Begun, Lost]
    assert told.of(Lost)[0].why == "the keeper was quicker"


def test_one_whose_session_ended_asks_again(house: House, pool: ThreadPoolExecutor) -> None:
    a, _ = house.client("a")
    b, told = house.client("b", ttl=0.6)
    lease = a.begin("vm", "modify")
    call = pool.submit(b.begin, "vm", "modify")
    told.until(Waiting)
    house.kill(b)
    told.until(GaveUp)
    lease.end()
    call.result(PATIENCE).end()
    assert [kind for kind in told.kinds if kind is not Evicted] in (
        [Waiting, GaveUp, Waiting, Begun, Ended],
        [Waiting, GaveUp, Begun, Ended],
    )


def test_one_breaks_anothers_job(house: House) -> None:
    a, told_a = house.client("a")
    b, told_b = house.client("b")
    lease = a.begin("vm", "modify", agent="modify")
    [broken] = b.evict("vm", [b.status("vm").holders[0].ticket])
    assert broken.token == lease.token
    lost = told_a.until(Lost)
    assert (lost.how, lost.token) == ("force", lease.token)
    with pytest.raises(LeaseLost):
        lease.end()
    assert told_a.kinds == [Begun, Lost]
    [evicted] = told_b.events
    assert (evicted.how, evicted.token, evicted.owner.controller) == ("force", lease.token, "a")


def test_what_had_ended_by_itself_was_not_broken(house: House) -> None:
    a, told_a = house.client("a")
    b, told_b, store = house.odd("b")
    lease = a.begin("vm", "modify")
    [holder] = b.status("vm").holders

    def too_late(commit: Callable[[], Reply]) -> Reply:
        lease.end()
        return commit()

    store.at_commit = too_late
    assert b.evict("vm", [holder.ticket]) == []
    assert told_b.events == []
    assert told_a.kinds == [Begun, Ended]


@pytest.mark.parametrize("lost", [False, True])
def test_what_was_adopted_in_between_was_not_discarded(house: House, *, lost: bool) -> None:
    a, told_a = house.client("a")
    b, told_b, store = house.odd("b")
    a.begin_async("vm", "backup").detach()

    def too_late(commit: Callable[[], Reply]) -> Reply:
        keep(a.adopt("vm", "backup"))
        if lost:
            raise BackendUnavailable("it never came there", unanswered=True)
        return commit()

    store.at_commit = too_late
    with pytest.raises(NotOwner):
        b.discard("vm")
    assert told_b.events == []
    assert told_a.kinds == [Begun, Ended, Begun]


def test_the_dead_are_taken_out(house: House, pool: ThreadPoolExecutor) -> None:
    dead, _ = house.client("dead")
    waits, told_waits = house.client("waits")
    b, told = house.client("b")
    keep(dead.begin("vm", "modify", agent="modify"))
    call = pool.submit(waits.begin, "vm", "modify")
    told_waits.until(Waiting)
    for one in (dead, waits):
        house.kill(one)
    b.begin("vm", "modify").end()
    evicted = sorted(
        (event.owner.controller, event.job, event.how, event.token > 0)
        for event in told.of(Evicted)
    )
    assert evicted == [
        ("dead", "modify + agent modify", "ended", True),
        ("waits", "modify", "ended", False),
    ]
    keep(call)


def test_an_orphan_is_found_and_discarded(house: House) -> None:
    dead, _ = house.client("dead")
    b, told = house.client("b")
    keep(dead.begin_async("vm", "backup", on_owner_loss="orphan"))
    keep(dead.begin_async("other", "backup"))
    house.kill(dead)
    b.discard("vm")
    assert [event.how for event in told.of(Evicted)] == ["orphaned", "force"]
    told.events.clear()
    assert b.discard("other").job == "async backup"
    assert [event.how for event in told.of(Evicted)] == ["ended"]
    with pytest.raises(WrongJob):
        b.discard("other")


# -- a wait that is given up ----------------------------------------------------------------------


def interrupt() -> None:
    raise KeyboardInterrupt


def test_ctrl_c_while_it_waits(house: House) -> None:
    a, _ = house.client("a")
    b, told, store = house.odd("b")
    with a.begin("vm", "modify"):
        store.at_receive = interrupt
        with pytest.raises(KeyboardInterrupt):
            b.begin("vm", "query", wait=PATIENCE)
        assert told.kinds == [Waiting, GaveUp]
        assert a.status("vm").waiters == ()
