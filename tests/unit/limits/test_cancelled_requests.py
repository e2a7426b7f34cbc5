"""An abort or an eviction stops exactly the request with limits that it is meant for."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from distjob.errors import (
    BackendUnavailable,
    JobEvicted,
    JobTimeout,
    OutcomeUnknown,
    WrongJob,
)
from distjob.limits.status import vm_status
from distjob.protocol import admin
from distjob.protocol.effects import (
    Commit,
    Read,
    Remaining,
    Settle,
    Wait,
)
from distjob.protocol.sweep import sweep
from distjob.rules.jobs import AsyncJob
from support.state import KEY
from support.stepping import (
    ANNOUNCED,
    BACKUP,
    MODIFY,
    POOL,
)


@pytest.fixture
def blocker(c):
    return c.acquire()


@pytest.fixture
def waiting(a, blocker):
    """Provide a call of ``a`` that waits for its permit."""
    return a.request_limited().until_waiting()


def test_request_fails_if_only_its_announcement_was_evicted(store, b, c, blocker, waiting):
    b.evict(ANNOUNCED, waiters=True)
    c.end(blocker)
    waiting.raises(JobEvicted)
    assert store.scan() == []


def test_evicted_request_does_not_join_its_next_queue(store, b, c, blocker, waiting):
    b.evict(ANNOUNCED, waiters=True)
    c.begin()
    c.end(blocker)
    waiting.before(Commit, POOL)
    assert store.waiters() == store.waiters(ANNOUNCED) == []
    waiting.raises(JobEvicted)


def test_request_fails_if_its_announcement_was_removed_with_its_session(a, b, waiting):
    a.expire()
    a.renew()
    b.run(sweep)
    waiting.wake().raises(BackendUnavailable, "may have been aborted")


def test_unanswered_announcement_is_not_written_again_in_the_next_session(a, b, blocker):
    call = a.request_limited().after(Commit, ANNOUNCED).lose_reply()
    b.evict(ANNOUNCED, waiters=True)
    a.expire()
    b.run(sweep)
    call.raises(BackendUnavailable, "may have been aborted")


def test_refused_announcement_is_written_in_the_next_session(a, blocker):
    call = a.request_limited().before(Commit, ANNOUNCED)
    a.expire()
    call.raises(JobTimeout)


def test_unanswered_move_of_an_announcement_does_not_hide_its_removal(a, b, waiting):
    a.expire()
    a.renew()
    waiting.wake().before(Commit, ANNOUNCED).lose_reply()
    a.disconnect(Settle)
    waiting.before(Wait)
    a.store.now += 2
    waiting.after(Settle).step()
    b.run(sweep)
    a.reconnect()
    waiting.raises(BackendUnavailable, "may have been aborted")


def test_announcement_moves_to_the_next_session_of_its_shard(store, a, b, blocker):
    call = a.request_limited(shard=b).until_waiting()
    a.expire()
    a.renew()
    call.wake().until_waiting()
    assert store.record(ANNOUNCED).sessions() == {a.state.session.id}


@pytest.mark.parametrize("answered", [True, False])
def test_announcement_that_expires_just_before_its_removal_fails_the_call(
    a, b, c, blocker, answered
):
    call = a.request_limited(MODIFY).until_waiting()
    c.end(blocker)
    call.before(Commit, ANNOUNCED)
    b.evict(ANNOUNCED, waiters=True)
    a.expire()
    b.run(sweep)
    (call if answered else call.lose_reply()).raises(BackendUnavailable, "may have been aborted")


def test_abort_with_another_ticket_leaves_the_request_alone(b, waiting):
    with pytest.raises(WrongJob):
        b.abort("other")


def test_abort_skips_requests_for_sync_jobs_and_of_ended_sessions(a, b, c, waiting):
    b.request_limited(MODIFY).until_waiting()
    a.expire()
    with pytest.raises(WrongJob):
        c.abort()
    assert c.store.waiters(ANNOUNCED) == ["a", "b"]


@pytest.mark.parametrize("answered", [True, False])
def test_abort_follows_a_request_that_gets_its_job(store, b, c, blocker, waiting, answered):
    ticket = store.record(ANNOUNCED).queue[0].id
    call = b.start(admin.abort, "vm", "stop", ticket).before(Commit)
    c.end(blocker)
    waiting.finish()
    (call if answered else call.lose_reply()).finish()
    assert store.record().async_.abort


@pytest.mark.parametrize("differs", ["owner", "time", "kind"])
@pytest.mark.parametrize("answered", [True, False])
def test_abort_of_a_request_spares_the_job_of_another_call(store, a, b, waiting, differs, answered):
    [ticket] = store.record(ANNOUNCED).queue
    call = b.start(admin.abort, "vm", "stop", ticket.id).before(Commit)
    waiting.cancel()
    asked = ticket.asked + (differs == "time")
    kind = AsyncJob.DUMP if differs == "kind" else ticket.kind
    (b if differs == "owner" else a).begin(replace(BACKUP, asked=asked, kind=kind))
    (call if answered else call.lose_reply()).raises(WrongJob if answered else OutcomeUnknown)
    assert not store.record().async_.abort


def test_abort_of_a_request_spares_the_successor_of_its_job(store, a, b, c, blocker, waiting):
    ticket = store.record(ANNOUNCED).queue[0].id
    call = b.start(admin.abort, "vm", "stop", ticket).before(Commit)
    c.end(blocker)
    [(_, job)] = waiting.finish()
    call.after(Read, KEY)
    a.end(job)
    c.begin(BACKUP)
    call.raises(WrongJob)


def test_abort_of_a_job_that_ends_spares_a_waiting_request(b, c, waiting):
    job = c.begin(BACKUP)
    call = b.start(admin.abort, "vm", "stop").before(Commit)
    c.end(job)
    call.raises(WrongJob)


@pytest.fixture
def granted(store, a, c):
    """Provide a call of ``a`` that has got its job late, and finds its permit taken."""
    job = c.begin()
    call = a.request_limited().until_waiting().after(Commit, POOL).until_waiting()
    c.acquire()
    c.end(job)
    call.before(Remaining)
    assert store.holders() == ["a"]
    return call


def test_abort_follows_a_job_that_is_given_back(b, granted):
    call = b.start(admin.abort, "vm", "stop").before(Commit)
    granted.until_waiting()
    call.finish()
    granted.raises(JobEvicted)


def test_aborted_job_does_not_wait_for_its_permit_again(b, granted):
    b.abort()
    granted.raises(JobEvicted)


@pytest.mark.parametrize("noticed", [True, False])
def test_evicted_job_does_not_wait_for_its_permit_again(a, b, granted, noticed):
    b.evict()
    if noticed:
        a.catch_up()
    granted.raises(JobEvicted)


def test_eviction_on_a_vm_ignores_the_tickets_of_resources(store, b, waiting):
    assert b.run(admin.evict, "vm", [store.record(POOL).queue[0].id]) == []
    assert store.waiters(ANNOUNCED) == ["a"]


def test_eviction_of_a_holder_grants_the_announced_waiter(a, b):
    b.begin()
    call = a.request_limited().until_waiting()
    b.evict()
    assert call.finish()


def test_request_is_announced_before_it_joins_the_queue_of_its_vm(store, a, b):
    b.begin()
    a.request_limited().before(Commit, KEY)
    assert store.waiters(ANNOUNCED) == ["a"]


def test_job_can_be_evicted_although_the_announcements_are_damaged(store, a, b):
    a.begin()
    store.damage(ANNOUNCED)
    assert len(b.evict()) == 1


def test_interrupted_request_is_removed_in_the_background(store, a, b):
    job = b.begin()
    a.request_limited().before(Commit, KEY).close()
    assert store.holders(POOL) == store.waiters(ANNOUNCED) == ["a"]
    a.catch_up()
    b.end(job)
    assert store.scan() == []


def test_status_omits_the_request_of_an_ended_session(a, b, waiting):
    a.expire()
    assert b.run(vm_status, "vm").idle


@pytest.mark.parametrize("damaged", [True, False])
def test_status_shows_a_request_whose_resource_cannot_be_read(store, b, waiting, damaged):
    if damaged:
        store.damage(POOL)
    else:
        b.disconnect(Read, POOL)
    assert [waiter.position for waiter in b.run(vm_status, "vm").waiters] == [None]


def test_announcement_is_written_again_if_its_shard_has_lost_the_session(store, a, b, blocker):
    a.expire()
    a.request_limited(shard=b).until_waiting()
    assert store.waiters(ANNOUNCED) == ["a"]
