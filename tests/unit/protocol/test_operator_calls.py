"""Abort, discard, evict, sweep and the wait for an idle VM, while other clients act."""

from __future__ import annotations

from functools import partial

import pytest
from msgspec.structs import replace

from distjob.errors import (
    BackendUnavailable,
    ClientClosed,
    JobTimeout,
    NotOwner,
    OutcomeUnknown,
    RecordError,
    WrongJob,
)
from distjob.limits.status import vm_status
from distjob.protocol import admin
from distjob.protocol.async_job import update_job
from distjob.protocol.effects import (
    Commit,
    Read,
    Remaining,
    Wait,
)
from distjob.protocol.idle import wait_idle
from distjob.protocol.status import status, statuses
from distjob.protocol.sweep import sweep
from distjob.rules.jobs import Job
from distjob.store import Settled, Unreadable
from support.state import KEY
from support.stepping import (
    ADOPT,
    BACKUP,
    DURABLE,
    MODIFY,
    TTL,
    step_of,
)


def test_abort_does_not_reach_the_successor_of_its_job(store, a, b):
    job = a.begin(BACKUP)
    call = b.start(admin.abort, "vm", "stop").after(Read)
    a.end(job)
    a.begin(BACKUP)
    call.raises(WrongJob)
    b.start(admin.abort, "vm", "stop", job.ticket.id).raises(WrongJob)
    assert not store.record().async_.abort


def test_abort_finds_a_job_that_begins_during_the_search_for_its_request(store, a, b):
    call = b.start(admin.abort, "vm", "stop").after(Read)
    a.begin(BACKUP)
    call.finish()
    assert store.record().async_.abort


@pytest.mark.parametrize("detached", [True, False])
def test_discard_refuses_a_job_with_another_ticket(store, a, b, detached):
    job = a.begin(BACKUP)
    if detached:
        a.detach(job)
    b.start(admin.discard, "vm", "other").raises(WrongJob)
    assert store.holders()


@pytest.mark.parametrize("wanted", [BACKUP, DURABLE], ids=["async", "durable"])
def test_discard_removes_a_job_only_after_its_owner_has_expired(store, a, b, wanted):
    a.begin(wanted)
    b.start(admin.discard, "vm").raises(NotOwner)
    a.expire()
    b.run(admin.discard, "vm")
    assert store.record().idle


def test_unanswered_discard_does_not_claim_a_job_that_was_already_gone(a, b):
    b.detach(b.begin(BACKUP))
    a.run(admin.discard, "vm")
    b.start(admin.discard, "vm").lose_reply().raises(WrongJob)


def test_only_one_of_two_discards_returns_an_expired_job(a, b, c):
    a.begin(BACKUP)
    a.expire()
    slower = b.start(admin.discard, "vm").after(Remaining)
    c.run(admin.discard, "vm")
    slower.raises(WrongJob)


def test_unanswered_discard_fails_if_an_adoption_came_first(a, b):
    a.detach(a.begin(BACKUP))
    call = b.start(admin.discard, "vm").before(Commit).lose_reply()
    a.begin(ADOPT)
    call.raises(NotOwner)


@pytest.mark.parametrize("successor", [True, False])
def test_unanswered_discard_that_was_applied_succeeds(a, b, successor):
    a.detach(job := a.begin(BACKUP))
    call = b.start(admin.discard, "vm").after(Commit).lose_reply()
    if successor:
        a.begin(BACKUP)
    assert call.finish().ticket == job.ticket.id


@pytest.mark.parametrize("answered", [True, False])
def test_commit_that_only_grants_a_waiter_is_no_discard(store, a, b, answered):
    a.begin(BACKUP)
    store.paused_until = store.now + 1
    a.request(replace(MODIFY, job=Job.QUERY)).until_waiting()
    store.now += 1
    call = b.start(admin.discard, "vm").after(Commit)
    if answered:
        call.raises(NotOwner)
    else:
        a.evict()
        call.lose_reply().raises(WrongJob)


def test_eviction_of_a_waiter_spares_it_once_it_is_granted(store, a, b):
    assert b.run(admin.evict_waiters, KEY, [a.begin().ticket.id], "stop") == []
    assert store.holders() == ["a"]


@pytest.mark.parametrize("applied", [True, False])
def test_unanswered_eviction_of_a_waiter_counts_only_with_a_notice(store, a, b, c, applied):
    blocker = c.begin()
    a.request().until_waiting()
    call = b.start(admin.evict_waiters, KEY, [store.record().queue[0].id], "stop")
    if applied:
        assert len(call.after(Commit).lose_reply().finish()) == 1
    else:
        call.before(Commit).lose_reply()
        c.end(blocker)
        call.raises(OutcomeUnknown)


@pytest.mark.parametrize("fault", ["outage", "expiry and outage", "expiry and close"])
def test_outcome_stays_unknown_if_the_repeated_commit_fails(a, b, fault):
    job = a.begin(BACKUP)
    call = b.start(admin.evict, "vm", [job.ticket.id]).before(Commit).lose_reply()
    a.run(update_job, job, timeout=1, phase="copy")
    call.before(Commit)
    if "expiry" in fault:
        b.expire()
        call.step()
    if "close" in fault:
        b.state.close()
    b.disconnect()
    call.raises(OutcomeUnknown)


def test_sweep_removes_only_the_jobs_of_ended_sessions(store, a, b, c):
    a.begin()
    b.begin(vm="expired")
    b.begin(DURABLE, "orphan")
    b.expire()
    assert [found.vm for found in c.run(sweep)] == ["expired"]
    assert store.holders() == ["a"]
    assert c.run(status, "orphan").holders[0].needs_owner


def test_vm_is_idle_only_after_its_holder_has_expired(a, b):
    a.begin()
    b.start(wait_idle, "vm", 1).raises(JobTimeout)
    a.expire()
    b.run(wait_idle, "vm", 0)


@pytest.mark.parametrize("fault", ["none", "expired", "settled"])
def test_vm_is_not_idle_during_a_pause(store, a, fault):
    store.paused_until = store.now + TTL
    call = a.start(wait_idle, "vm", 0).step()
    if fault == "expired":
        a.expire()
    elif fault == "settled":
        call.answer(Settled())
    assert call.raises(JobTimeout).paused


def test_vm_is_not_idle_during_an_outage(a):
    a.disconnect()
    a.start(wait_idle, "vm", 1).after(Wait).raises(BackendUnavailable)


def test_unanswered_cleanup_is_an_outage_for_a_wait_until_idle(a, b):
    a.begin()
    a.expire()
    call = b.start(wait_idle, "vm", 0).before(Commit).lose_reply()
    b.disconnect()
    call.raises(BackendUnavailable)


@pytest.mark.parametrize(
    "query",
    [
        partial(wait_idle, vm="vm", wait=0),
        partial(status, name="vm"),
        partial(vm_status, vm="vm"),
        statuses,
        partial(admin.evict, name="vm", tickets=["any"]),
    ],
)
def test_closed_client_sends_no_query(a, query):
    a.state.close()
    with pytest.raises(ClientClosed):
        a.start(query)


def test_call_that_finds_its_session_ended_loses_its_jobs_and_uses_the_next(store, a, b):
    own = b.begin(vm="other")
    a.begin()
    b.expire()
    b.evict()
    assert store.record().idle
    assert not b.holds(own)


def test_status_tells_an_owned_job_from_a_detached_one(a, b):
    job = a.begin(DURABLE)
    assert [(each.alive, each.left) for each in b.run(status, "vm").holders] == [(True, None)]
    a.begin(step_of(job))
    a.detach(job)
    found = b.run(status, "vm").long
    assert (found.alive, found.left) == (False, "detached")


def test_damaged_record_is_not_reported_as_idle(store, a):
    store.damage()
    a.start(status, "vm").raises(RecordError)
    [found] = a.start(statuses).answer([(KEY.stored, Unreadable("wrong type"))]).finish()
    assert found.unreadable


def test_outdated_status_schedules_no_cleanup(a):
    job = a.begin(BACKUP)
    call = a.start(status, "vm").after(Read)
    a.end(job)
    call.finish()
    assert not a.state.cleanup.pending


def test_sweep_stops_when_its_client_closes(a):
    a.begin()
    call = a.start(sweep)
    a.state.close()
    call.raises(ClientClosed)
