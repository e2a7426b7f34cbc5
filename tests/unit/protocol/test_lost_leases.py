"""How a holder learns that its job is lost, and what it can no longer do."""

from __future__ import annotations

from functools import partial

import pytest
from msgspec.structs import replace

from distjob.errors import (
    LeaseLost,
    NotOwner,
)
from distjob.hooks import AbortRequested, Lost
from distjob.protocol import lease
from distjob.protocol.async_job import detach_job, on_abort, set_progress, update_job, wait_abort
from distjob.protocol.begin import Busy
from distjob.protocol.effects import (
    Commit,
    KeepAlive,
    OpenSession,
    Read,
)
from distjob.protocol.housekeeping import callback_loop, housekeeping_loop
from distjob.protocol.state import MARGIN
from distjob.protocol.update import read_record
from distjob.protocol.wait import dispatch
from distjob.rules.jobs import Job
from distjob.rules.ticket import Progress
from distjob.store import Ended, Missed
from support.state import KEY, vm_key
from support.stepping import (
    BACKUP,
    DURABLE,
    MODIFY,
    TTL,
    Peer,
)

CALLS = {
    "end": lease.end,
    "detach": detach_job,
    "ask": lease.check_in_store,
    "phase": partial(update_job, timeout=1, phase="copy"),
    "progress": partial(set_progress, progress=Progress(1, 2), timeout=1),
}
LOCAL_CALLS = {
    "wait_abort": partial(wait_abort, timeout=0),
    "on_abort": partial(on_abort, callback=print),
}


@pytest.mark.parametrize("name", CALLS)
@pytest.mark.parametrize("cause", ["force", "session"])
@pytest.mark.parametrize("successor", [True, False])
def test_call_finds_the_loss_of_its_job_in_the_store(store, a, b, name, cause, successor):
    job = a.begin(BACKUP)
    if cause == "session":
        a.expire()
    b.evict()
    if successor:
        b.begin(BACKUP)
    before = store.record()
    a.start(CALLS[name], job).raises(LeaseLost)
    assert not a.holds(job)
    assert [event.how for event in a.events(Lost)] == [cause]
    assert store.record() == before


@pytest.mark.parametrize("name", ["end", "phase"])
def test_missing_job_is_no_eviction_if_its_session_has_ended(a, b, name):
    job = a.begin(BACKUP)
    b.evict()
    call = a.start(CALLS[name], job).before(KeepAlive)
    a.expire()
    call.raises(LeaseLost, "session has ended")


@pytest.mark.parametrize("name", CALLS | LOCAL_CALLS)
@pytest.mark.parametrize("error", [LeaseLost, NotOwner])
def test_call_on_an_invalid_lease_changes_nothing(store, a, name, error):
    job = a.begin(BACKUP)
    a.run(set_progress, job, Progress(0, 2), timeout=1)
    if error is LeaseLost:
        a.miss_deadline()
    else:
        a.start(lease.end, job)
    before = store.record()
    with pytest.raises(error):
        a.run((CALLS | LOCAL_CALLS)[name], job)
    assert store.record() == before
    assert not a.holds(job)


@pytest.mark.parametrize("name", ["end", "detach"])
def test_commit_that_only_grants_a_waiter_does_not_confirm_the_release(store, a, b, name):
    job = a.begin(BACKUP)
    b.request().until_waiting()
    store.paused_until = store.now + 1
    b.evict()
    store.now += 1
    a.start(CALLS[name], job).raises(LeaseLost)
    assert store.holders() == ["b"]


@pytest.mark.parametrize("answered", [True, False])
def test_progress_ignores_an_outage_but_not_a_loss_during_it(store, a, answered):
    def report():
        a.reconnect()
        call = a.start(CALLS["progress"], job)
        a.disconnect()
        return call if answered else call.before(Commit).lose_reply()

    job = a.begin(replace(BACKUP, hold=10))
    report().finish()
    a.catch_up()
    store.now = job.deadline - 0.5
    report().raises(LeaseLost)


@pytest.mark.parametrize("look", ["ask", "phase", "housekeeping", "renewal"])
def test_job_that_is_being_ended_is_not_reported_as_lost(store, a, b, look):
    job = a.begin(BACKUP)
    call = a.start(CALLS[look], job) if look in CALLS else None
    ending = a.start(lease.end, job).after(Commit)
    b.begin()
    if call:
        call.raises(NotOwner)
    elif look == "renewal":
        store.fail_over()
        a.renew()
    else:
        dispatch(a.state, Missed())
        a.housekeep()
    ending.finish()
    assert not a.events(Lost)


@pytest.mark.parametrize("message", ["complete", "without value", "missed"])
@pytest.mark.parametrize("waiter", [True, False])
def test_eviction_runs_the_callback(store, a, b, message, waiter):
    job, told = a.begin(), []
    assert a.run(lease.on_lost, job, lambda: told.append("lost"))
    if waiter:
        b.request().until_waiting()
    b.evict()
    event = store.take(job.session.id)[-1]
    dispatch(
        a.state,
        {"complete": event, "without value": replace(event, value=None), "missed": Missed()}[
            message
        ],
    )
    a.disconnect()
    a.housekeep()
    a.catch_up()
    a.run_callbacks()
    assert told == ["lost"]
    assert not a.run(lease.on_lost, job, print)


def test_damaged_records_do_not_delay_the_report_of_an_eviction(store, a, b):
    lease.end_later(a.state, a.begin(vm="ended"))
    a.begin(vm="held")
    job = a.begin()
    store.damage(vm_key("ended"))
    store.damage(vm_key("held"))
    b.evict()
    dispatch(a.state, Missed())
    a.housekeep()
    assert not a.holds(job)
    assert not a.state.holdings.needs_read


def test_eviction_is_noticed_while_another_job_of_the_vm_is_being_ended(a, b):
    backup, query = a.begin(BACKUP), a.begin(replace(MODIFY, job=Job.QUERY))
    a.start(lease.end, backup).before(Commit)
    b.evict()
    b.begin()
    a.run(read_record, KEY)
    assert not a.holds(query)


def test_read_from_before_a_grant_does_not_lose_the_job(a):
    a.begin(BACKUP)
    dispatch(a.state, Missed())
    reader = a.start(housekeeping_loop).after(Read)
    query = a.begin(replace(MODIFY, job=Job.QUERY))
    reader.until_waiting()
    assert a.holds(query)


def test_job_that_is_missing_after_the_deadline_was_not_evicted(a, b):
    job = a.begin()
    b.evict()
    a.miss_deadline()
    a.receive()
    a.housekeep()
    assert job.loss_cause == "session"


def test_abort_is_reported_once(a, b):
    job = a.begin(BACKUP)
    b.abort()
    a.receive()
    a.run(CALLS["phase"], job)
    assert len(a.events(AbortRequested)) == 1
    assert not a.run(on_abort, job, print)


@pytest.mark.parametrize("effect", [KeepAlive, OpenSession])
def test_deadline_counts_from_the_request_and_has_a_margin(store, a, effect):
    if effect is OpenSession:
        a.expire()
    sent_at = store.now = store.now + 1
    loop = a.renewal().after(effect)
    store.now += 1
    loop.until_waiting()
    assert a.begin().deadline == sent_at + (1 - MARGIN) * TTL


def test_renewal_that_is_answered_after_the_deadline_does_not_revive_a_lease(store, a):
    job = a.begin()
    store.now += TTL / 2
    loop = a.renewal().after(KeepAlive)
    store.now = job.deadline
    loop.until_waiting()
    assert not a.holds(job)


@pytest.mark.parametrize("loop", [Peer.renew, Peer.run_callbacks])
def test_deadline_is_reported_during_an_outage(a, loop):
    job = a.begin()
    a.disconnect()
    a.miss_deadline()
    loop(a)
    assert job.loss_cause == "session"


def test_late_reply_for_a_lost_session_leaves_the_next_one_alone(store, a):
    old = a.begin()
    a.expire()
    call = a.start(lease.check_in_store, old)
    a.renew()
    assert old.deadline <= store.now
    new = a.begin()
    call.raises(LeaseLost)
    assert a.holds(new)
    assert len(a.events(Lost)) == 1


@pytest.mark.parametrize("missed", [True, False])
def test_hint_at_the_end_of_the_session_is_not_refuted_by_an_earlier_renewal(store, a, missed):
    job = a.begin()
    store.now += TTL / 4
    loop = a.renewal().after(KeepAlive)
    store.now += 1
    a.expire()
    dispatch(a.state, Missed() if missed else Ended(job.session.id))
    loop.until_waiting()
    assert not a.holds(job)


@pytest.mark.parametrize(("wanted", "left"), [(BACKUP, []), (DURABLE, ["detached"])])
def test_job_is_released_one_margin_after_its_hold_limit(store, a, wanted, left):
    job = a.begin(replace(wanted, hold=1))
    store.now += 1
    a.catch_up()
    assert (job.loss_cause, store.holders()) == ("hold", ["a"])
    store.now += MARGIN * TTL
    a.housekeep()
    assert store.holders() == left
    assert len(a.events(Lost)) == 1


def test_lost_session_is_closed_one_margin_after_its_deadline(store, a, b):
    a.begin()
    a.miss_deadline()
    a.catch_up()
    b.request(wait=None).raises(Busy)
    store.now += MARGIN * TTL
    a.housekeep()
    assert b.request(wait=None).finish()


@pytest.mark.parametrize("error", [LeaseLost, NotOwner])
def test_pending_progress_of_an_invalid_lease_is_dropped(store, a, error):
    job = a.begin(replace(BACKUP, hold=1))
    for done in (1, 2):
        a.run(set_progress, job, Progress(done, 2), timeout=1)
    if error is NotOwner:
        a.start(lease.end, job)
    store.now += 1
    a.housekeep()
    assert store.record().async_.progress.done == 1


def test_progress_ignores_a_damaged_record(store, a):
    job = a.begin(BACKUP)
    store.damage()
    a.run(CALLS["progress"], job)
    assert a.holds(job)


@pytest.mark.parametrize("applied", [True, False])
def test_end_reports_the_loss_of_its_session_only_if_it_has_failed(store, a, applied):
    call = a.start(lease.end, a.begin(replace(MODIFY, hold=1)))
    if applied:
        call.after(Commit)
    store.now += 1
    a.run_callbacks()
    a.expire()
    a.renew()
    if applied:
        call.finish()
    else:
        call.raises(LeaseLost)
    assert [event.how for event in a.events(Lost)] == ([] if applied else ["session"])


def test_hold_limit_wakes_the_callback_loop_and_stays_the_cause_of_the_loss(store, a):
    loop = a.start(callback_loop).until_waiting()
    job, told = a.begin(replace(MODIFY, hold=1)), []
    a.run(lease.on_lost, job, lambda: told.append(store.now))
    loop.until_waiting().step().until_waiting()
    assert told == [job.deadline]
    store.now += MARGIN * TTL
    a.housekeep()
    a.start(lease.check_in_store, job).raises(LeaseLost, "time limit")


def test_first_reason_for_the_end_of_a_session_stays(a):
    job = a.begin()
    a.miss_deadline()
    a.expire()
    a.renew()
    a.start(lease.check_in_store, job).raises(LeaseLost, "not be renewed in time")


def test_lost_session_is_invalid_for_a_thread_that_has_read_the_clock_earlier(store, a):
    job = a.begin()
    a.expire()
    a.renew()
    assert not job.is_valid(store.now - 1)


def test_abort_in_the_record_of_a_late_grant_is_reported(a, b):
    call = a.request(BACKUP).after(Commit)
    b.abort()
    a.receive()
    job = call.finish()
    a.housekeep()
    assert job.abort
    assert a.holds(job)
