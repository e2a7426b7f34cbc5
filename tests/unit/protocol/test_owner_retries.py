"""The calls of an owner retry for as long as its session is renewed, up to a bound."""

from __future__ import annotations

from functools import partial

import pytest
from msgspec.structs import replace

from distjob.errors import BackendUnavailable, LeaseLost, OutcomeUnknown
from distjob.placement import protocol as placement
from distjob.protocol import lease
from distjob.protocol.async_job import detach_job, set_progress, update_job
from distjob.protocol.effects import Commit, KeepAlive, Read, ReadRange, Wait
from distjob.protocol.retry import read_for_owner
from distjob.protocol.state.session import RETRY_TTLS
from distjob.protocol.status import status
from distjob.rules.jobs import Job, mask_of
from distjob.rules.ticket import Progress
from distjob.store import Marked
from support.state import KEY
from support.stepping import BACKUP, DURABLE, TTL, step_of

narrow = partial(update_job, mask=mask_of(()))
CALLS = {
    "allow": narrow,
    "set_phase": partial(update_job, phase="copy"),
    "check": lease.check_in_store,
    "detach": detach_job,
    "end": lease.end,
}
calls = pytest.mark.parametrize("name", CALLS)


def keep_renewing(call, seconds):
    """Let ``call`` retry for ``seconds``, while the session is renewed."""
    peer = call.peer
    until = peer.store.now + seconds
    while peer.store.now < until:
        assert call.before(Wait).effect.seconds <= 0.5
        peer.store.now += TTL / 3
        peer.renew()
        call.wake()
    return call


@calls
def test_call_succeeds_after_several_ttls_if_the_session_is_renewed(a, name):
    job = a.begin(DURABLE)
    a.disconnect(key=KEY)
    call = keep_renewing(a.start(CALLS[name], job), (RETRY_TTLS - 1) * TTL)
    a.reconnect()
    call.finish()


@calls
def test_call_gives_up_after_the_bound(store, a, name):
    job, started_at = a.begin(DURABLE), store.now
    a.disconnect(key=KEY)
    with pytest.raises((BackendUnavailable, OutcomeUnknown), match="connection refused"):
        keep_renewing(a.start(CALLS[name], job), (RETRY_TTLS + 1) * TTL)
    assert store.now - started_at >= RETRY_TTLS * TTL
    assert a.state.session.is_valid(store.now)


@calls
def test_store_that_stays_away_is_reported_when_the_lease_is_lost(store, a, name):
    job, deadlines = a.begin(DURABLE), []
    a.state.set_deadline = deadlines.append
    a.disconnect()
    a.start(CALLS[name], job).raises(OutcomeUnknown if name in ("end", "detach") else LeaseLost)
    assert store.now == pytest.approx(job.session.deadline, abs=0.5)
    assert deadlines[-1] <= job.session.deadline + 2.5


@calls
def test_full_store_is_reported_at_once(store, a, name):
    job, started_at = a.begin(DURABLE), store.now
    a.disconnect(full=True)
    a.start(CALLS[name], job).raises((BackendUnavailable, OutcomeUnknown))
    assert store.now == started_at


def test_call_in_overtime_gives_up_after_half_a_ttl(store, a):
    job, started_at = a.begin(), store.now
    a.start(lambda _: lease.outlast_deadline(job))
    a.disconnect()
    a.start(lease.end, job).raises(OutcomeUnknown)
    assert store.now == pytest.approx(started_at + TTL / 2, abs=0.5)


def test_end_whose_reply_was_lost_retries_the_check_of_its_session(store, a):
    call = a.start(lease.end, a.begin(DURABLE)).after(Commit).lose_reply()
    for _ in range(3):
        call.before(KeepAlive).answer(BackendUnavailable("no leader"))
    call.finish()
    assert store.record().idle


def test_end_reports_a_session_that_the_store_has_lost_meanwhile(a):
    job = a.begin()
    a.disconnect(key=KEY)
    call = a.start(lease.end, job).before(Wait)
    a.expire()
    a.renew()
    call.wake().before(Wait)
    a.reconnect()
    call.raises(LeaseLost)


def fail_replication(call, times):
    """Apply each commit that needs the replicas, and let them confirm none."""
    for _ in range(times):
        call.after(Commit, KEY)
        while not (isinstance(call.effect.value, Marked) and call.effect.value.replicated):
            call.step().after(Commit, KEY)
        call.peer.store.now += TTL / 3
        call.peer.renew()
        call.lose_reply()
    return call


@pytest.mark.parametrize("name", ["allow", "detach", "begin with limits"])
def test_retry_that_finds_its_own_write_still_waits_for_the_replicas(a, name):
    if name in CALLS:
        call = a.start(CALLS[name], a.begin(DURABLE))
    else:
        call = a.request_limited(DURABLE, wait=10 * TTL)
    assert fail_replication(call, times=9).before(Commit, KEY).effect.value.replicated
    call.finish()


def test_wait_for_the_replicas_delays_no_other_call_on_the_vm(store, a):
    job = a.begin(BACKUP)
    step = a.begin(step_of(job))
    narrowing = fail_replication(a.start(narrow, job), times=1)
    ending = a.start(lease.end, step)
    assert not isinstance(ending.effect, Wait)
    ending.finish()
    narrowing.before(Read).finish()
    assert Job.QUERY not in store.record().async_.mask


@pytest.mark.parametrize("first", ["cancelled", "retrying"])
@pytest.mark.parametrize("jobs", [(), (Job.QUERY,)], ids=["same mask", "wider mask"])
def test_repeated_allow_waits_for_the_replicas(a, first, jobs):
    job = a.begin(BACKUP)
    call = fail_replication(a.start(narrow, job), times=1)
    if first == "cancelled":
        call.cancel()
    repeated = a.start(update_job, job, mask=mask_of(jobs))
    assert repeated.before(Commit).effect.value.replicated
    repeated.finish()
    widening = a.start(update_job, job, mask=mask_of((*jobs, Job.SUSPEND)))
    assert not widening.before(Commit).effect.value.replicated


def test_allow_waits_for_replicas_that_may_have_the_mask_of_a_cancelled_call(a):
    job = a.begin(BACKUP)
    a.run(narrow, job)
    a.start(update_job, job, mask=mask_of([Job.MODIFY])).after(Commit).cancel()
    fail_replication(a.start(narrow, job), times=1).cancel()
    assert a.start(narrow, job).before(Commit).effect.value.replicated


def test_retry_does_not_write_outdated_progress(store, a):
    job = a.begin(BACKUP)
    for done in 1, 2:  # the second value stays pending
        a.run(set_progress, job, Progress(done, 3), timeout=1)
    narrowing = fail_replication(a.start(narrow, job), times=1)
    a.run(set_progress, job, Progress(3, 3), timeout=1)
    narrowing.finish()
    assert store.record().async_.progress.done == 3


@pytest.mark.parametrize("recovers", [True, False])
@pytest.mark.parametrize("name", ["allow", "set_phase", "check"])
def test_retries_end_at_the_time_limit_of_the_job(store, a, name, recovers):
    job = a.begin(replace(BACKUP, hold=5))
    before = store.record()
    a.disconnect(key=KEY)
    call = a.start(CALLS[name], job).before(Wait)
    if recovers:
        store.now = job.hold_until
        a.reconnect()
    call.raises(LeaseLost, "time limit")
    assert store.now <= job.hold_until + 1
    assert store.record() == before


def test_search_for_an_unanswered_commit_ends_at_the_time_limit_of_the_job(store, a):
    job = a.begin(replace(BACKUP, hold=5))
    a.disconnect()
    a.start(narrow, job).lose_reply().raises(LeaseLost, "time limit")
    assert store.now <= job.hold_until + 1


@pytest.mark.parametrize("read", [status, placement.read])
def test_read_for_an_owner_outlasts_an_outage(a, read):
    a.disconnect(Read | ReadRange)
    call = keep_renewing(a.start(read_for_owner, "vm", read), TTL)
    a.reconnect()
    assert call.finish().vm == "vm"
