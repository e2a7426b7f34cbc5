"""Job events: each is emitted exactly once, and when its documentation says.

``store.at_commit`` replaces the next commit, and gets a function that performs it. An event's
``how`` is its cause, and a ``grave`` event is logged as a warning. ``keep`` holds a reference to a
lease, whose job the garbage collector would otherwise end.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from distjob import BackendUnavailable, JobTimeout, LeaseLost, NotOwner, QueueFull, WrongJob
from distjob.hooks import Begun, Ended, Evicted, GaveUp, Lost, Refused, TimedOut, Waiting
from distjob.store import Gone, Reply
from support.leases import keep
from support.listeners import TIMEOUT, Clients

# -- normal operation -----------------------------------------------------------------------------


def test_uncontended_job_emits_begun_and_ended(clients: Clients) -> None:
    client, listener = clients.client("a")
    with client.begin("vm", "modify", agent="query") as lease:
        [begun] = listener.events
        job = "modify + agent query"
        assert begun == Begun(
            vm="vm",
            job=job,
            ticket=begun.ticket,
            api="modify",
            controller="a",
            token=lease.token,
            waited=begun.waited,
            queued=False,
        )
        assert 0 <= begun.waited < TIMEOUT
    ended = listener.events[1]
    assert ended == Ended(
        vm="vm",
        job=job,
        ticket=begun.ticket,
        api="modify",
        controller="a",
        token=lease.token,
        held=ended.held,
    )
    assert listener.kinds == [Begun, Ended]


def test_queued_request_emits_waiting_then_begun(
    clients: Clients, pool: ThreadPoolExecutor
) -> None:
    a, listener_a = clients.client("a")
    b, listener = clients.client("b")
    lease = a.begin("vm", "modify")
    call = pool.submit(b.begin, "vm", "query")
    waiting = listener.wait_for_event(Waiting)
    assert waiting == Waiting(
        vm="vm",
        job="query",
        ticket=waiting.ticket,
        api="query",
        controller="b",
        depth=1,
        blockers=waiting.blockers,
    )
    [blocker] = waiting.blockers
    assert (blocker.slot, blocker.job, blocker.owner.controller) == ("sync", "modify", "a")
    assert (blocker.api, blocker.token) == ("modify", lease.token)
    lease.end()
    call.result(TIMEOUT).end()
    assert listener.kinds == [Waiting, Begun, Ended]
    assert listener.of_type(Begun)[0].queued
    assert listener_a.kinds == [Begun, Ended]


def test_timeout_emits_timed_out_with_the_blockers(clients: Clients) -> None:
    a, _ = clients.client("a")
    b, listener = clients.client("b")
    with a.begin("vm", "modify"), pytest.raises(JobTimeout):
        b.begin("vm", "query", wait=0.05)
    assert listener.kinds == [Waiting, TimedOut]
    [event] = listener.of_type(TimedOut)
    assert [item.owner.controller for item in event.blockers] == ["a"]
    assert event.waited >= 0.05


def test_full_queue_emits_refused_and_failed_try_begin_emits_nothing(clients: Clients) -> None:
    a, _ = clients.client("a")
    b, listener = clients.client("b", max_queued=1)
    with a.begin("vm", "modify"):
        with pytest.raises(QueueFull):
            b.begin("vm", "query")
        [refused] = listener.events
        assert isinstance(refused, Refused)
        assert refused == Refused(
            vm="vm", job="query", ticket=refused.ticket, api="query", controller="b", depth=1
        )
        c, listener_c = clients.client("c")
        assert c.try_begin("vm", "query") is None
        assert listener_c.events == []


def test_nested_steps_detach_and_adopt_emit_begun_and_ended(clients: Clients) -> None:
    a, listener_a = clients.client("a")
    b, listener_b = clients.client("b")
    async_lease = a.begin_async("vm", "backup")
    with async_lease.nested():
        pass
    b.abort("vm")
    async_lease.detach()
    b.adopt("vm", "backup").end()
    assert [(type(event), event.job) for event in listener_a.events] == [
        (Begun, "async backup"),
        (Begun, "nested step of backup"),
        (Ended, "nested step of backup"),
        (Ended, "async backup"),
    ]
    assert [(type(event), event.job) for event in listener_b.events] == [
        (Begun, "async backup"),
        (Ended, "async backup"),
    ]


def test_close_emits_lost_for_held_jobs_and_gave_up_for_waiters(
    clients: Clients, pool: ThreadPoolExecutor
) -> None:
    a, listener_a = clients.client("a")
    b, listener = clients.client("b")
    keep(a.begin("one", "modify"))
    keep(b.begin("two", "modify"))
    call = pool.submit(b.begin, "one", "modify")
    listener.wait_for_event(Waiting)
    b.close()
    assert call.exception(TIMEOUT) is not None
    assert sorted(map(repr, listener.kinds)) == sorted(map(repr, [Begun, Waiting, Lost, GaveUp]))
    [lost] = listener.of_type(Lost)
    assert (lost.vm, lost.how, lost.grave) == ("two", "closed", False)
    assert listener_a.kinds == [Begun]


# -- losses -------------------------------------------------------------------------------------


def test_ended_session_emits_lost(clients: Clients) -> None:
    a, listener = clients.client("a")
    lease = a.begin("vm", "modify")
    clients.end_session(a)
    lost = listener.wait_for_event(Lost)
    assert (lost.vm, lost.token, lost.how, lost.grave) == ("vm", lease.token, "session", True)
    assert "the store ended the session" in lost.why
    with pytest.raises(LeaseLost):
        lease.end()
    assert listener.kinds == [Begun, Lost]


def test_session_loss_during_end_emits_lost_only_if_the_commit_failed(clients: Clients) -> None:
    a, listener, store = clients.client_and_store("a")

    def lose_session_after_commit(commit: Callable[[], Reply]) -> Reply:
        reply = commit()
        session = a._state.session
        assert session
        a._state.lose_session(session, "expired during the commit")
        return reply

    lease = a.begin("vm", "modify")
    store.at_commit = lose_session_after_commit
    lease.end()
    assert listener.kinds == [Begun, Ended]

    def lose_session_before_commit(_commit: Callable[[], Reply]) -> Reply:
        session = a._state.session
        assert session
        a._state.lose_session(session, "expired during the commit")
        return Gone(frozenset((session.id,)))

    lease = a.begin("vm", "modify")
    store.at_commit = lose_session_before_commit
    with pytest.raises(LeaseLost):
        lease.end()
    assert listener.kinds == [
        Begun,
        Ended,
        *([Evicted] if listener.of_type(Evicted) else []),
        Begun,
        Lost,
    ]
    assert listener.of_type(Lost)[0].why == "expired during the commit"


def test_waiter_whose_session_ends_emits_gave_up_and_retries(
    clients: Clients, pool: ThreadPoolExecutor
) -> None:
    a, _ = clients.client("a")
    b, listener = clients.client("b")
    lease = a.begin("vm", "modify")
    call = pool.submit(b.begin, "vm", "modify")
    listener.wait_for_event(Waiting)
    clients.end_session(b)
    listener.wait_for_event(GaveUp)
    lease.end()
    call.result(TIMEOUT).end()
    assert [kind for kind in listener.kinds if kind is not Evicted] in (
        [Waiting, GaveUp, Waiting, Begun, Ended],
        [Waiting, GaveUp, Begun, Ended],
    )


def test_evict_emits_lost_at_the_holder_and_evicted_at_the_caller(clients: Clients) -> None:
    a, listener_a = clients.client("a")
    b, listener_b = clients.client("b")
    lease = a.begin("vm", "modify", agent="modify")
    [removed] = b.evict("vm", [b.status("vm").holders[0].ticket])
    assert removed.token == lease.token
    lost = listener_a.wait_for_event(Lost)
    assert (lost.how, lost.token) == ("force", lease.token)
    with pytest.raises(LeaseLost):
        lease.end()
    assert listener_a.kinds == [Begun, Lost]
    [evicted] = listener_b.events
    assert (evicted.how, evicted.token, evicted.owner.controller) == ("force", lease.token, "a")


def test_evict_emits_nothing_if_the_job_ends_first(clients: Clients) -> None:
    a, listener_a = clients.client("a")
    b, listener_b, store = clients.client_and_store("b")
    lease = a.begin("vm", "modify")
    [holder] = b.status("vm").holders

    def commit_after_rival(commit: Callable[[], Reply]) -> Reply:
        lease.end()
        return commit()

    store.at_commit = commit_after_rival
    assert b.evict("vm", [holder.ticket]) == []
    assert listener_b.events == []
    assert listener_a.kinds == [Begun, Ended]


@pytest.mark.parametrize("lost", [False, True])
def test_discard_emits_nothing_if_the_job_is_adopted_first(clients: Clients, *, lost: bool) -> None:
    a, listener_a = clients.client("a")
    b, listener_b, store = clients.client_and_store("b")
    a.begin_async("vm", "backup").detach()

    def commit_after_rival(commit: Callable[[], Reply]) -> Reply:
        keep(a.adopt("vm", "backup"))
        if lost:
            raise BackendUnavailable("the commit was lost", unanswered=True)
        return commit()

    store.at_commit = commit_after_rival
    with pytest.raises(NotOwner):
        b.discard("vm")
    assert listener_b.events == []
    assert listener_a.kinds == [Begun, Ended, Begun]


def test_removing_tickets_of_ended_sessions_emits_evicted(
    clients: Clients, pool: ThreadPoolExecutor
) -> None:
    holder_client, _ = clients.client("dead")
    waiter, waiter_listener = clients.client("waits")
    b, listener = clients.client("b")
    keep(holder_client.begin("vm", "modify", agent="modify"))
    call = pool.submit(waiter.begin, "vm", "modify")
    waiter_listener.wait_for_event(Waiting)
    [connection] = waiter._router.opened()
    with connection.runner.lock:  # stop the waiter, which would remove the tickets itself
        clients.end_session(holder_client)
        with clients.server.changed:
            clients.server.close_session(connection.state.session.id)
        b.begin("vm", "modify").end()
    evicted = sorted(
        (event.owner.controller, event.job, event.how, event.token > 0)
        for event in listener.of_type(Evicted)
    )
    assert evicted == [
        ("dead", "modify + agent modify", "ended", True),
        ("waits", "modify", "ended", False),
    ]
    keep(call)


def test_discard_emits_evicted_with_the_cause(clients: Clients) -> None:
    holder_client, _ = clients.client("dead")
    b, listener = clients.client("b")
    keep(holder_client.begin_async("vm", "backup", on_owner_loss="orphan"))
    keep(holder_client.begin_async("other", "backup", on_owner_loss="release"))
    clients.end_session(holder_client)
    b.discard("vm")
    assert [event.how for event in listener.of_type(Evicted)] == ["orphaned", "force"]
    listener.events.clear()
    assert b.discard("other").job == "async backup"
    assert [event.how for event in listener.of_type(Evicted)] == ["ended"]
    with pytest.raises(WrongJob):
        b.discard("other")


# -- interrupted waits ----------------------------------------------------------------------------


def interrupt() -> None:
    raise KeyboardInterrupt


def test_ctrl_c_during_a_wait_emits_gave_up(clients: Clients) -> None:
    a, _ = clients.client("a")
    b, listener, store = clients.client_and_store("b")
    with a.begin("vm", "modify"):
        store.at_receive = interrupt
        with pytest.raises(KeyboardInterrupt):
            b.begin("vm", "query", wait=TIMEOUT)
        assert listener.kinds == [Waiting, GaveUp]
        assert a.status("vm").waiters == ()
