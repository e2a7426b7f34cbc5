"""A begin returns only a valid lease, and leaves no ticket behind if it fails."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from distjob.errors import (
    BackendUnavailable,
    ClientClosed,
    JobEvicted,
    JobTimeout,
    LeaseLost,
    OutcomeUnknown,
    QueueFull,
    RecordError,
    WrongJob,
)
from distjob.hooks import Begun, Waiting
from distjob.protocol.async_job import update_job
from distjob.protocol.begin import Busy
from distjob.protocol.effects import (
    Commit,
    OpenSession,
    Read,
    Remaining,
    Wait,
)
from distjob.protocol.idle import wait_idle
from distjob.protocol.status import status
from distjob.rules.jobs import Job
from support.stepping import (
    ADOPT,
    BACKUP,
    DURABLE,
    MODIFY,
    WAIT,
    Call,
    Cancelled,
    Peer,
    step_of,
)


def test_grant_that_arrives_after_the_deadline_of_its_session_is_not_returned(a):
    call = a.request().after(Commit)
    a.miss_deadline()
    call.raises(JobTimeout)  # the store still has the first session and its job
    assert not a.events(Begun)


@pytest.mark.parametrize("fault", [Peer.expire, Peer.miss_deadline])
def test_begin_replaces_a_session_that_has_ended(a, fault):
    first = a.state.session
    fault(a)
    assert a.holds(a.begin())
    assert not first.alive


def test_waiter_stops_using_a_session_that_has_passed_its_deadline(store, a, b):
    b.begin()
    call = a.request().until_waiting()
    a.miss_deadline()
    call.wake().after(Wait).until_waiting()
    assert store.record().queue[-1].session == a.state.session.id


@pytest.mark.parametrize("fault", [Peer.expire, Peer.miss_deadline])
def test_refused_step_reports_the_end_of_its_own_session(a, b, fault):
    job = a.begin(BACKUP)
    b.evict()
    call = a.request(step_of(job), wait=None).before(Remaining)
    fault(a)
    call.raises(LeaseLost, "session")


def test_step_fails_with_client_closed_if_closing_has_ended_its_session(a):
    call = a.request(step_of(a.begin(BACKUP)))
    a.closing().finish()
    call.raises(ClientClosed)


def test_only_a_live_holder_causes_a_refusal(a, b):
    b.begin()
    a.request(wait=None).raises(Busy)
    b.expire()
    assert a.holds(a.request(wait=None).finish())


def test_step_is_given_back_if_its_job_has_reached_the_hold_limit(store, a):
    call = a.request(step_of(a.begin(replace(BACKUP, hold=1)))).after(Commit)
    store.now += 1
    call.raises(LeaseLost, "hold limit")
    assert store.holders() == ["a"]


def test_step_has_the_hold_limit_of_its_job(store, a):
    step = a.begin(step_of(a.begin(replace(BACKUP, hold=1))))
    store.now += 1
    assert (a.holds(step), step.deadline) == (False, store.now)


def test_eviction_that_overtakes_the_reply_to_the_grant_is_noticed(a, b):
    call = a.request().after(Commit)
    b.evict()
    a.receive()
    a.housekeep()
    job = call.finish()
    a.housekeep()
    assert not a.holds(job)


def test_job_that_is_evicted_before_its_confirmation_is_not_requested_again(store, a, b):
    a.state.pauses = False
    call = a.request(DURABLE).after(Commit)
    b.evict()
    job = call.finish()
    a.housekeep()
    assert not a.holds(job)
    assert store.record().idle


@pytest.mark.parametrize("session_ends", [False, True])
def test_evicted_waiter_does_not_join_again(store, a, b, session_ends):
    b.begin()
    call = a.request().until_waiting()
    b.evict(waiters=True)
    if session_ends:
        a.expire()
        a.renew()
    call.wake().raises(JobEvicted)
    a.housekeep()
    assert not store.record().evicted


def test_waiter_keeps_a_grant_that_comes_just_before_its_withdrawal(a, b):
    blocker = b.begin()
    call = a.request().until_waiting().before(Commit)
    b.end(blocker)
    assert a.holds(call.finish())


def test_waiter_reports_an_eviction_just_before_its_withdrawal(a, b):
    b.begin()
    call = a.request().until_waiting().before(Commit)
    b.evict(waiters=True)
    call.raises(JobEvicted)


def test_expired_holder_causes_no_timeout(a, b):
    b.begin()
    call = a.request(wait=0).after(Commit)
    b.expire()
    assert a.holds(call.finish())


def test_timeout_withdraws_only_its_own_ticket(store, a, b):
    b.begin()
    a.request().until_waiting()
    queue = store.record().queue
    a.request(wait=0).raises(JobTimeout)
    assert store.record().queue == queue


def test_waiter_is_removed_later_if_another_withdrawal_hangs(store, a, b):
    b.begin()
    hanging = a.request().until_waiting().after(Commit)
    a.request(wait=0).raises(JobTimeout)
    hanging.raises(JobTimeout)
    a.housekeep()
    assert store.waiters() == []


def test_outage_before_any_change_is_not_an_unknown_outcome(a):
    a.disconnect()
    a.request().raises(BackendUnavailable)


@pytest.mark.parametrize("stage", ["unanswered", "queued", "confirming"])
def test_request_that_fails_in_an_outage_is_removed_afterwards(store, a, b, stage):
    if stage == "queued":
        b.begin()
    call = a.request(DURABLE).after(Commit)
    if stage == "unanswered":
        call.lose_reply()
    a.disconnect()
    call.raises(OutcomeUnknown)
    a.catch_up()
    assert not store.record().has_session(a.state.session.id)


def test_waiter_is_removed_once_its_damaged_record_is_restored(store, a, b):
    b.begin()
    call = a.request().until_waiting()
    store.replicate()
    store.damage()
    call.raises(RecordError)
    store.fail_over()
    a.housekeep()
    assert store.waiters() == []


@pytest.mark.parametrize("stop", [Call.cancel, Call.close])
def test_interrupted_begin_leaves_no_orphan(store, a, stop):
    call = a.request(DURABLE).after(Commit).after(Commit)
    a.expire()
    stop(call)
    a.catch_up()
    assert store.record().idle


def test_job_that_is_confirmed_too_late_leaves_no_orphan(store, a):
    call = a.request(DURABLE).after(Commit).after(Commit)
    a.expire()
    a.renew()
    call.raises(BackendUnavailable, "may have been aborted")
    a.catch_up()
    assert store.record().idle


@pytest.mark.parametrize("stop", [Call.cancel, Call.close])
def test_interrupted_adoption_detaches_the_job_again(store, a, b, stop):
    b.detach(b.begin(BACKUP))
    stop(a.request(ADOPT).after(Commit))
    a.catch_up()
    assert store.holders() == ["detached"]


def test_adoption_refuses_a_job_with_another_ticket(a, b):
    b.detach(b.begin(BACKUP))
    a.request(replace(ADOPT, last_ticket="other")).raises(WrongJob)


def test_cleanup_leaves_the_ticket_of_a_running_begin_alone(store, a):
    call = a.request(DURABLE).after(Commit)
    a.run(status, "vm")
    call.finish()
    a.housekeep()
    assert store.holders() == ["a"]


def test_closing_fails_waiting_and_new_requests(a, b):
    b.begin()
    call = a.request().until_waiting()
    a.state.close()
    call.raises(ClientClosed)
    with pytest.raises(ClientClosed):
        a.request()


def test_unanswered_request_is_reported_as_not_held(a):
    call = a.request().lose_reply()
    a.disconnect()
    call.raises(OutcomeUnknown, "Treat the job as not held")


def test_unanswered_request_has_an_unknown_outcome_if_the_store_is_closed(a):
    call = a.request().lose_reply()
    with pytest.raises(OutcomeUnknown):
        call.answer(ClientClosed("closed")).finish()


def test_request_that_was_not_applied_is_no_unknown_outcome(a):
    call = a.request().lose_reply()
    a.disconnect(Commit)
    call.raises(BackendUnavailable)


def test_waiter_is_removed_after_an_outage_although_its_record_is_not_cached(store, a, b):
    b.begin()
    call = a.request().until_waiting()
    store.replicate()
    store.fail_over()
    a.disconnect(Read | Commit)
    a.renew()
    call.raises(OutcomeUnknown)
    a.catch_up()
    assert store.waiters() == []


def test_eviction_notice_concerns_only_its_own_ticket(store, a, b, c):
    b.begin()
    call = a.request().until_waiting()
    b.evict(waiters=True)
    c.request().raises(JobTimeout)
    c.housekeep()
    call.raises(JobEvicted)


def test_eviction_notice_that_no_call_reads_is_removed(store, a, b):
    b.begin()
    call = a.request().until_waiting().before(Commit)
    store.replicate()
    call.raises(JobTimeout)
    store.fail_over()
    b.evict(waiters=True)
    a.catch_up()
    assert not store.record().evicted


@pytest.mark.parametrize("blocked", [True, False])
def test_request_behind_a_hanging_update_times_out_only_if_it_is_blocked(store, a, blocked):
    a.start(update_job, a.begin(BACKUP), timeout=1, phase="copy")
    call = a.request(replace(MODIFY, job=Job.MODIFY if blocked else Job.QUERY))
    if blocked:
        call.raises(JobTimeout)
        assert not a.events(Waiting)
    else:
        assert a.holds(call.finish())


def test_job_is_not_held_if_its_caller_is_cancelled_as_it_gets_the_lease(store, a):
    jobs = []

    def cancel(job):
        jobs.append(job)
        raise Cancelled

    call = a.request(MODIFY.with_on_granted(cancel)).after(Commit).before(Commit)
    assert not a.holds(jobs[0])
    call.raises(Cancelled)
    assert store.record().idle


def test_cancellation_is_not_hidden_by_a_hanging_withdrawal(a, b):
    b.begin()
    a.request().until_waiting().after(Commit)
    a.request().cancel()


def test_withdrawal_does_not_wait_for_that_of_an_earlier_session(store, a, b):
    b.begin()
    a.request().until_waiting().after(Commit)
    a.expire()
    a.renew()
    call = a.request(wait=0)
    call.raises(JobTimeout)
    assert store.waiters() == []


def test_waiter_that_does_not_fit_into_the_record_is_refused(a, b):
    b.begin()
    call = a.request().before(Commit)
    call.answer(RecordError("too large", too_large=True)).raises(QueueFull)


@pytest.mark.parametrize("kind", [Commit, OpenSession])
@pytest.mark.parametrize("start", [Peer.request, lambda peer: peer.start(wait_idle, "vm", WAIT)])
def test_full_store_is_not_retried_like_an_outage(store, a, kind, start):
    a.disconnect(kind, full=True)
    if kind is OpenSession:
        a.expire()
        a.renew()
    with pytest.raises(BackendUnavailable) as caught:
        start(a).before(Wait)
    assert caught.value.full


def test_begin_reports_a_passed_deadline_before_the_keepalive_loop_does(a):
    job = a.begin()
    a.miss_deadline()
    a.request()
    assert job.loss_cause == "session"


def test_request_that_gets_the_local_lock_in_time_joins_the_queue(store, a):
    first, second = a.request(), a.request()
    first.finish()
    second.until_waiting()
    assert store.waiters() == ["a"]


def test_job_that_does_not_fit_into_the_record_is_not_retried_forever(a):
    error = RecordError("too large", too_large=True)
    call = a.request()
    for _ in range(3):
        call.before(Commit).answer(error)
    with pytest.raises(RecordError):
        call.before(Commit).answer(error)
