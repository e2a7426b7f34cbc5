"""An end, a detach or a begin that is cut short is completed by cleanup or by closing."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from distjob.errors import (
    BackendUnavailable,
    ClientClosed,
    LeaseLost,
    OutcomeUnknown,
)
from distjob.hooks import Lost
from distjob.protocol import admin, lease
from distjob.protocol.async_job import detach_job, update_job
from distjob.protocol.effects import (
    Commit,
    Read,
    Settle,
)
from distjob.protocol.housekeeping import housekeeping_loop
from distjob.protocol.status import status
from distjob.rules.interruption import interruption_of
from support.state import KEY, vm_key
from support.stepping import (
    ADOPT,
    BACKUP,
    DURABLE,
    MODIFY,
    TTL,
    Peer,
)

releases = pytest.mark.parametrize(
    ("release", "left"), [(lease.end, []), (detach_job, ["detached"])]
)


@releases
@pytest.mark.parametrize("fault", ["refused", "unanswered", "cancelled"])
@pytest.mark.usefixtures("short_retries")
def test_failed_release_is_completed_in_the_background(store, a, release, left, fault):
    call = a.start(release, a.begin(DURABLE))
    a.disconnect()
    if fault == "cancelled":
        call.cancel()
    elif fault == "refused":
        call.raises(OutcomeUnknown, "has not been detached yet" if left else "has not ended yet")
    else:
        call.lose_reply().raises(OutcomeUnknown, "not known whether")
    a.catch_up()
    assert store.holders() == left


@pytest.mark.parametrize("fault", ["outage", "cancelled", "dropped"])
def test_next_session_ends_a_job_that_would_become_an_orphan(store, a, fault):
    job = a.begin(DURABLE)
    a.disconnect()
    if fault == "outage":
        a.start(lease.end, job).raises(OutcomeUnknown)
    elif fault == "cancelled":
        a.start(lease.end, job).cancel()
    else:
        assert a.state.drop(job)
        a.run_callbacks()
    a.expire()
    a.catch_up()
    assert store.record().idle


@pytest.mark.parametrize(("release", "left"), [(lease.end, []), (detach_job, ["orphaned"])])
def test_release_in_an_ended_session_is_completed_by_the_next(store, a, release, left):
    job = a.begin(DURABLE)
    a.expire()
    a.start(release, job).raises(LeaseLost)
    a.catch_up()
    assert store.holders() == left


@pytest.mark.parametrize(("wanted", "release"), [(DURABLE, lease.end), (BACKUP, detach_job)])
def test_unanswered_release_fails_if_expiry_may_have_come_first(a, b, wanted, release):
    a.state.pauses = False
    call = a.start(release, a.begin(wanted)).lose_reply()
    a.expire()
    b.request(wait=None).after(Commit)
    call.raises(LeaseLost)


def test_unanswered_end_succeeds_although_the_session_ends_afterwards(a):
    call = a.start(lease.end, a.begin()).after(Commit).lose_reply()
    a.expire()
    call.finish()
    assert not a.events(Lost)


def test_dropped_lease_that_was_lost_does_not_end_its_job(store, a):
    job = a.begin(replace(DURABLE, hold=1))
    store.now += 1
    assert not a.state.drop(job)


def test_background_end_does_not_override_a_detach_in_progress(a):
    job = a.begin(BACKUP)
    a.start(detach_job, job)
    lease.end_later(a.state, job)
    assert not a.state.cleanup.pending


@pytest.mark.parametrize("loop", [Peer.housekeep, lambda peer: peer.request().cancel()])
def test_cleanup_that_finds_its_session_ended_loses_the_other_jobs(a, loop):
    other = a.begin(vm="other")
    lease.end_later(a.state, a.begin())
    a.expire()
    loop(a)
    assert not a.holds(other)


def test_housekeeping_settles_the_commit_of_a_cancelled_call(a):
    a.start(update_job, a.begin(BACKUP), timeout=1, phase="copy").cancel()
    assert isinstance(a.start(housekeeping_loop).effect, Settle)


def test_settle_does_not_cover_a_commit_that_is_sent_after_it(a):
    first = a.request().lose_reply().after(Settle)
    a.request(vm="other").close()
    first.finish()
    assert list(a.state.session.in_doubt) == [vm_key("other")]


@releases
@pytest.mark.parametrize("cancelled", [True, False])
def test_close_completes_a_release(store, a, release, left, cancelled):
    call = a.start(release, a.begin(DURABLE))
    if cancelled:
        call.cancel()
    a.closing().finish()
    assert store.holders() == left


def test_close_ends_a_job_that_its_caller_has_not_got(store, a):
    a.request(DURABLE).after(Commit).after(Commit)
    a.closing().finish()
    assert store.record().idle


def test_close_detaches_a_job_that_is_being_adopted(store, a, b):
    b.detach(b.begin(BACKUP))
    a.request(ADOPT).after(Commit)
    a.closing().finish()
    assert store.holders() == ["detached"]


def test_close_invalidates_a_lease_before_it_grants_the_next_waiter(store, a, b):
    job = a.begin()
    b.request().until_waiting()
    call = a.closing()
    assert not a.holds(job)
    call.finish()
    assert store.holders() == ["b"]
    with pytest.raises(ClientClosed):
        a.end(job)


@pytest.mark.parametrize("cause", ["force", "hold", "session"])
def test_close_does_not_hide_an_earlier_loss(store, a, b, cause):
    job = a.begin(replace(MODIFY, hold=1))
    if cause == "force":
        b.evict()
        a.catch_up()
    elif cause == "hold":
        store.now += 1
    else:
        a.miss_deadline()
    a.closing().finish()
    with pytest.raises(LeaseLost):
        a.end(job)


@pytest.mark.parametrize("fault", ["damaged", "full", "expired", "lost"])
def test_close_ends_the_session_although_it_cannot_change_a_record(store, a, fault):
    session = a.begin().session.id
    if fault == "damaged":
        store.damage()
    elif fault == "full":
        a.disconnect(Commit, full=True)
    elif fault == "expired":
        a.expire()
    else:
        a.miss_deadline()
        a.run_callbacks()
    a.closing().finish()
    assert not store.keep_alive(session)


def test_close_reports_an_outage(a):
    a.begin()
    a.disconnect(Commit)
    a.closing().raises(BackendUnavailable)


@pytest.mark.parametrize("is_applied", [False, True], ids=["lost", "not replicated"])
def test_close_repeats_an_unconfirmed_detach_for_half_a_ttl(store, a, is_applied):
    a.start(detach_job, a.begin(DURABLE)).cancel()
    call, started_at = a.closing(), store.now
    reach = call.after if is_applied else call.before

    def confirm_no_commit():
        while store.now < started_at + TTL:
            reach(Commit).lose_reply()

    with pytest.raises(OutcomeUnknown):
        confirm_no_commit()
    assert store.now - started_at == pytest.approx(TTL / 2, abs=0.5)  # the longest backoff


def test_read_does_not_turn_a_pending_detach_into_an_end(store, a):
    a.start(detach_job, a.begin(BACKUP)).cancel()
    a.state.session.detached_tickets.clear()  # as after a thousand other detaches
    a.run(status, "vm")
    a.housekeep()
    assert store.holders() == ["detached"]


def test_next_session_inherits_only_the_removal_of_orphans(a):
    a.start(detach_job, a.begin(DURABLE, "detached")).cancel()
    a.start(lease.end, a.begin(vm="sync")).cancel()
    a.start(lease.end, job := a.begin(DURABLE)).cancel()
    a.expire()
    a.renew()
    assert list(a.state.cleanup.pending) == [(KEY, job.ticket.id)]
    assert not a.state.cache.snapshots


def test_read_is_repeated_if_another_commit_becomes_in_doubt_meanwhile(store, a):
    job = a.begin(BACKUP)
    first = a.start(update_job, job, timeout=1, phase="").after(Read)
    a.start(update_job, job, timeout=1, phase="copy").after(Commit).cancel()
    first.finish()
    assert store.record().async_.phase == job.phase == ""


def test_close_settles_a_commit_in_doubt_for_a_record_that_is_not_cached(a, b):
    a.start(admin.evict, "vm", [b.begin().ticket.id]).before(Commit).cancel()
    assert isinstance(a.closing().effect, Settle)


def interruption_in(store):
    job = store.record().async_
    return interruption_of(job, job.owner_gone)


@pytest.mark.parametrize("then", ["housekeeping", "close"])
def test_cause_survives_a_detach_that_is_cut_short(store, a, then):
    job = a.begin(DURABLE)
    job.cause = "OSError: the pool is full"
    a.start(detach_job, job).before(Commit).cancel()
    a.housekeep() if then == "housekeeping" else a.closing().finish()
    assert interruption_in(store).reason == job.cause


def test_cancelled_adoption_keeps_the_cause(store, a, b):
    job = a.begin(DURABLE)
    job.cause = "OSError: the pool is full"
    a.detach(job)
    b.request(ADOPT).after(Commit).cancel()
    b.housekeep()
    assert store.holders() == ["detached"]
    assert str(interruption_in(store)) == job.cause


def test_time_limit_is_the_cause_of_its_detach(store, a):
    job = a.begin(DURABLE)
    a.state.holdings.set_hold_limit(job, a.state.clock.monotonic() - TTL)
    lease.expire_hold_limits(a.state)
    a.housekeep()
    assert interruption_in(store).reason == "the job reached its hold limit"
