"""A waiter gets its job although messages are late, incomplete or lost."""

from __future__ import annotations

from functools import partial

import pytest
from msgspec.structs import replace

from distjob.errors import (
    BackendUnavailable,
    JobTimeout,
    NotOwner,
)
from distjob.protocol.coalesce import coalesce
from distjob.protocol.effects import (
    Commit,
    Read,
    Receive,
    Remaining,
)
from distjob.protocol.status import status
from distjob.protocol.wait import dispatch
from distjob.rules.jobs import Job
from distjob.store import Ended, Missed
from support.state import KEY
from support.stepping import (
    BACKUP,
    MODIFY,
    TTL,
    WAIT,
    step_of,
)


@pytest.mark.parametrize("message", ["without value", "missed"])
@pytest.mark.parametrize("outage", [True, False])
def test_waiter_reads_its_grant_if_no_message_has_the_record(store, a, b, message, outage):
    blocker = b.begin()
    call = a.request().until_waiting()
    deadline = store.now + WAIT
    b.end(blocker)
    [event] = store.take(a.state.session.id)
    call.answer([Missed() if message == "missed" else replace(event, value=None)])
    if outage:
        call.before(Read).lose_reply()
    assert call.finish().granted_at < deadline


def test_waiter_reads_its_grant_after_a_failed_receive(store, a, b):
    blocker = b.begin()
    call = a.request().until_waiting()
    deadline = store.now + WAIT
    b.end(blocker)
    store.take(a.state.session.id)
    assert call.lose_reply().finish().granted_at < deadline


@pytest.mark.parametrize("missed", [True, False])
@pytest.mark.parametrize("outage", [True, False])
def test_waiter_removes_a_holder_whose_session_has_ended(store, a, b, missed, outage):
    b.begin()
    call = a.request().until_waiting()
    deadline = store.now + WAIT
    b.expire()
    call.answer([Missed() if missed else Ended(b.state.session.id)])
    if outage:
        call.before(Remaining).lose_reply()
    assert call.finish().granted_at < deadline


def test_probe_that_is_overtaken_by_the_end_of_the_session_is_not_cached(store, a, b):
    b.begin()
    b.begin(vm="other")
    other = a.request(vm="other").after(Commit)
    call = a.request().after(Remaining)
    deadline = store.now + WAIT
    b.expire()
    dispatch(a.state, Ended(b.state.session.id))
    call.step().close()
    assert other.finish().granted_at < deadline


def test_waiter_removes_an_expired_holder_without_any_message(store, a, b):
    b.begin()
    call = a.request(wait=TTL).until_waiting()
    poll_at = store.now + TTL / 2
    b.expire()
    assert call.finish().granted_at == poll_at


def test_late_message_does_not_grant_a_job_that_is_known_to_be_evicted(store, a, b):
    blocker = b.begin()
    call = a.request().until_waiting()
    b.end(blocker)
    late = store.take(a.state.session.id)
    b.request().until_waiting()
    b.evict()
    a.receive()
    call.answer(late).raises(JobTimeout)


def test_shared_request_is_used_only_by_callers_that_came_before_it(a):
    def read():
        return (yield Read(KEY))

    first, second, third = (a.start(coalesce, "key", read, a.store.now + WAIT) for _ in range(3))
    first.finish()
    second.before(Read)
    third.step()
    with pytest.raises(BackendUnavailable):
        second.lose_reply()
    third.raises(BackendUnavailable)


@pytest.mark.parametrize("new_session", [True, False])
def test_liveness_is_forgotten_if_a_message_may_be_missed(a, b, new_session):
    holder = {b.begin().session.id}
    a.request().until_waiting()
    assert a.state.liveness.alive_for(holder) > 0
    if new_session:
        a.expire()
        a.renew()
    else:
        dispatch(a.state, Missed())
    assert a.state.liveness.alive_for(holder) <= 0


def test_end_of_its_own_session_wakes_a_waiter(a, b):
    b.begin()
    a.request().until_waiting()
    signal = a.request().until_waiting().effect.signal
    a.expire()
    a.renew()
    assert signal.is_set()


def test_wakeup_that_overtakes_the_reply_to_the_request_is_not_missed(store, a, b):
    blocker = b.begin()
    call = a.request().after(Commit)
    deadline = store.now + WAIT
    b.end(blocker)
    dispatch(a.state, replace(store.take(a.state.session.id)[0], value=None))
    assert call.finish().granted_at < deadline


def test_read_of_a_cancelled_waiter_passes_to_the_next(store, a, b):
    b.begin()
    first, second = a.request().until_waiting(), a.request().until_waiting()
    first.answer([Missed()]).before(Read).close()
    assert isinstance(second.step().before(Read | Receive).effect, Read)


def test_waiter_outlasts_the_hanging_probe_of_another(a, b):
    b.begin()
    b.begin(vm="other")
    a.request(vm="other").before(Remaining)
    a.request().raises(JobTimeout)


def test_shared_request_is_repeated_if_its_sender_is_cancelled(a):
    first, second, third = (
        a.start(coalesce, "key", partial(status, a.state, "vm"), a.store.now + WAIT)
        for _ in range(3)
    )
    first.finish()
    second.before(Read)
    third.step()
    second.cancel()
    assert third.finish().idle


def test_waiting_step_fails_as_soon_as_its_job_has_ended(a, b):
    job = a.begin(BACKUP)
    b.begin(replace(MODIFY, job=Job.QUERY))
    call = a.request(step_of(job)).until_waiting()
    a.end(job)
    with pytest.raises(NotOwner):
        call.wake().until_waiting()
