"""A waiter gets its job although messages are late, incomplete or lost."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from distjob.errors import (
    BackendUnavailable,
    JobTimeout,
)
from distjob.protocol.coalesce import coalesce
from distjob.protocol.effects import (
    Read,
    Remaining,
)
from distjob.protocol.wait import dispatch
from distjob.store import Ended, Missed
from support.state import KEY
from support.stepping import (
    TTL,
    WAIT,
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


@pytest.mark.parametrize("missed", [True, False])
def test_probe_that_is_overtaken_by_the_end_of_the_session_is_not_cached(store, a, b, missed):
    b.begin()
    b.begin(vm="other")
    call = a.request().after(Remaining)
    deadline = store.now + WAIT
    b.expire()
    dispatch(a.state, Missed() if missed else Ended(b.state.session.id))
    call.step().close()
    assert a.begin(vm="other").granted_at < deadline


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
