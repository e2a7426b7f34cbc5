"""After a fail-over, no lease relies on a write that the store has lost."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from distjob.errors import (
    BackendUnavailable,
    ClientClosed,
    JobTimeout,
    OutcomeUnknown,
)
from distjob.protocol import lease
from distjob.protocol.commit import CommitBuilder
from distjob.protocol.effects import (
    Commit,
    Read,
    Spawn,
)
from distjob.protocol.fanout import WORKERS
from distjob.protocol.idle import wait_idle
from distjob.protocol.update import no_edit, read_record
from distjob.rules.jobs import Job
from support.state import KEY
from support.stepping import (
    ADOPT,
    BACKUP,
    DURABLE,
    MODIFY,
    TTL,
    Call,
    Peer,
    step_of,
)


@pytest.mark.parametrize("wanted", [MODIFY, DURABLE], ids=["sync", "durable"])
def test_begin_waits_again_if_a_failover_has_lost_its_grant(store, a, b, wanted):
    call = a.request(wanted).after(Commit)
    store.fail_over()
    a.renew()
    b.begin()
    call.raises(JobTimeout)
    assert store.holders() == ["b"]


def test_begin_reads_again_after_a_second_failover(store, a, b):
    call = a.request().after(Commit)
    store.replicate()
    store.fail_over()
    a.renew()
    call.after(Read)
    store._replica.clear()
    store.fail_over()
    a.renew()
    b.begin()
    call.raises(JobTimeout)


def test_grant_that_cannot_be_verified_is_removed(store, a):
    call = a.request().after(Commit)
    store.replicate()
    store.fail_over()
    a.renew()
    a.disconnect()
    call.raises(OutcomeUnknown)
    a.catch_up()
    assert store.record().idle


def test_confirmation_notices_a_lost_grant_before_the_next_renewal(store, a, b):
    call = a.request(DURABLE).after(Commit)
    store.fail_over()
    b.begin()
    call.raises(JobTimeout)


@pytest.mark.parametrize("cached", [True, False])
def test_renewal_reports_only_the_jobs_that_a_failover_has_lost(store, a, cached):
    vms = [f"vm-{number}" for number in range(2 * WORKERS)]
    kept = [a.begin(BACKUP, vm) for vm in vms]
    store.replicate()
    lost = [a.begin(replace(MODIFY, job=Job.QUERY), vm) for vm in (*vms, "idle")]
    store.fail_over()
    if not cached:
        a.state.cache.clear()
    a.renew()
    assert list(filter(a.holds, kept + lost)) == kept


def test_deadline_is_extended_only_after_all_jobs_were_read(store, a):
    job = a.begin()
    deadline = job.deadline
    store.replicate()
    store.fail_over()
    store.now += 1
    a.disconnect(Read)
    for _ in range(2):
        a.renew()
        assert job.deadline == deadline
    a.catch_up()
    assert job.deadline == deadline + 1
    store.now += 1
    a.disconnect(Read)
    a.renew()
    assert job.deadline == deadline + 2


def test_damaged_record_does_not_prevent_the_renewal_after_a_failover(store, a):
    job = a.begin()
    deadline = job.deadline
    store.fail_over()
    store.damage()
    store.now += 1
    a.renew()
    assert job.deadline > deadline


def test_job_that_begins_during_the_verification_is_not_lost(store, a):
    a.begin(BACKUP)
    store.replicate()
    store.fail_over()
    reader = Call(a, a.renewal().before(Spawn).effect.op).after(Read)
    query = a.begin(replace(MODIFY, job=Job.QUERY))
    reader.finish()
    assert a.holds(query)


def test_waiter_joins_again_if_a_failover_has_lost_its_ticket(store, a, b):
    b.begin()
    store.replicate()
    call = a.request().until_waiting()
    store.fail_over()
    a.renew()
    call.wake().until_waiting()
    assert store.waiters() == ["a"]


def test_step_whose_end_was_lost_is_ended_again(store, a):
    step = a.begin(step_of(a.begin(BACKUP)))
    store.replicate()
    a.end(step)
    store.fail_over()
    a.catch_up()
    assert store.holders() == ["a"]


@pytest.mark.parametrize(("release", "left"), [(Peer.end, []), (Peer.detach, ["detached"])])
def test_release_that_was_lost_is_repeated(store, a, release, left):
    job = a.begin(DURABLE)
    store.replicate()
    release(a, job)
    store.fail_over()
    a.run(lease.refresh, job)
    a.housekeep()
    assert store.holders() == left


def test_end_that_was_lost_is_repeated_by_the_next_session(store, a):
    job = a.begin(DURABLE)
    store.replicate()
    a.end(job)
    store.fail_over()
    a.run(lease.refresh, job)
    a.expire()
    a.catch_up()
    assert store.record().idle


def test_cancelled_adoption_is_detached_again_after_a_failover(store, a, b):
    b.detach(b.begin(BACKUP))
    call = a.request(ADOPT).after(Commit)
    store.replicate()
    call.cancel()
    store.fail_over()
    a.start(wait_idle, "vm", 0).raises(JobTimeout)
    a.housekeep()
    assert store.holders() == ["detached"]


def test_nothing_is_granted_during_a_pause(store, a, b):
    b.detach(b.begin(BACKUP, "other"))
    store.paused_until = store.now + TTL
    assert a.request().raises(JobTimeout).paused
    a.request(ADOPT, "other").raises(BackendUnavailable, "paused")
    assert store.record().idle


def test_unanswered_confirmation_is_sent_to_the_replicas_again(a):
    call = a.request(DURABLE).after(Commit).after(Commit).lose_reply()
    assert call.before(Commit).effect.value.replicated


def test_unanswered_confirmation_of_a_lost_job_has_an_unknown_outcome(store, a):
    call = a.request(DURABLE).after(Commit).after(Commit).lose_reply()
    store.fail_over()
    call.raises(OutcomeUnknown)


def test_verification_that_is_cut_off_by_closing_extends_no_deadline(store, a):
    job = a.begin()
    deadline = job.deadline
    store.fail_over()
    store.now += 1
    loop = a.renewal().before(Spawn)
    Call(a, loop.effect.op).answer(ClientClosed("closed")).finish()
    loop.answer(None).until_waiting()
    assert job.deadline == deadline


def test_background_end_that_was_lost_does_not_detach_the_job(store, a):
    job = a.begin(DURABLE)
    store.replicate()
    lease.end_later(a.state, job)
    a.housekeep()
    store.fail_over()
    a.run(lease.refresh, job)
    a.housekeep()
    assert store.record().idle


@pytest.mark.parametrize("duty", ["none", "ended session", "unanswered commit"])
def test_contended_commit_is_given_up_only_if_it_would_merely_grant_a_waiter(store, a, b, duty):
    store.paused_until = store.now + 1
    b.request().until_waiting()
    snapshot = a.run(read_record, KEY)
    builder = CommitBuilder(a.state, KEY, a.state.session.id, snapshot.record, conflicts=3)
    ended = snapshot.record.sessions() if duty == "ended session" else frozenset()
    maybe_applied = [None] if duty == "unanswered commit" else []
    request, _ = builder.build(snapshot, no_edit, ended, maybe_applied)
    assert (request is None) == (duty == "none")


def test_refused_commit_grants_nothing_and_the_next_one_avoids_its_cause(store, a, b, c):
    job = a.begin()
    b.request().raises(JobTimeout)  # `Stale`: b has guessed that the VM is idle
    b.request().until_waiting()
    b.expire()
    a.end(job)  # `Gone`: the first commit would grant the job to b
    assert store.holders() == []
    store.paused_until = store.now + TTL
    c.request().raises(JobTimeout)  # `Paused`
    assert store.holders() == []


def test_renewal_after_a_failover_finds_lost_grants_ends_and_tickets(store, a, b):
    b.begin(vm="busy")
    ended = a.begin()
    step = a.begin(step_of(parent := a.begin(BACKUP, "backup")), "backup")
    store.replicate()
    a.end(ended)
    a.end(step)
    lost = a.begin(vm="lost")
    granted = a.request(vm="granted").after(Commit)
    a.request(vm="busy").until_waiting()
    [waiter] = a.state.waiting._all()
    store.fail_over()
    a.renew()
    assert waiter.needs_read
    assert not a.holds(lost)
    a.housekeep()  # reads the records
    a.housekeep()  # repeats the ends
    assert store.holders() == []
    assert store.holders(parent.key) == ["a"]
    b.begin(vm="granted")
    granted.raises(JobTimeout)


def test_lost_end_is_repeated_although_the_first_read_fails(store, a):
    job = a.begin()
    store.replicate()
    a.end(job)
    store.fail_over()
    a.renew()
    a.disconnect()
    a.housekeep()
    assert store.holders() == ["a"]
    a.reconnect()
    a.housekeep()  # reads the record
    a.housekeep()  # repeats the end
    assert store.holders() == []
