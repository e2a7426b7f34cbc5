"""A call that links jobs and permits returns only if it still holds all of them."""

from __future__ import annotations

import msgspec
import pytest
from msgspec.structs import replace

from distjob.errors import (
    BackendUnavailable,
    BadRequest,
    JobEvicted,
    JobTimeout,
    LeaseLost,
    NotOwner,
)
from distjob.limits.protocol import adopt
from distjob.limits.rules import bind
from distjob.protocol.effects import (
    Commit,
    Wait,
)
from distjob.protocol.sweep import sweep
from support.state import KEY, vm_key
from support.stepping import (
    ADOPT,
    ANNOUNCED,
    BACKUP,
    DURABLE,
    MODIFY,
    POOL,
    TTL,
    WAIT,
    Peer,
)


def binding_call(peer, wanted=DURABLE, **options):
    """Return a call that has its job and its permit, and is about to bind the permit."""
    return peer.request_limited(wanted, **options).after(Commit, KEY).before(Commit, POOL)


@pytest.mark.parametrize("limits", [{"pool": 1}, None])
def test_job_does_not_outlive_a_caller_that_dies_before_it_holds_everything(store, a, b, limits):
    a.request_all({"vm": DURABLE, "vm2": MODIFY}, limits).before(Commit, vm_key("vm2"))
    a.expire()
    b.run(sweep)
    assert store.scan() == []


@pytest.mark.parametrize("wanted", [MODIFY, DURABLE], ids=["sync", "durable"])
@pytest.mark.parametrize("wait", [0, WAIT])
def test_evicted_permit_is_taken_again_if_there_is_time(store, a, b, wanted, wait):
    call = a.request_limited(wanted, wait=wait).before(Commit, KEY)
    b.evict(POOL)
    if wanted is MODIFY:  # an async job finds out when it binds the permit
        a.catch_up()
    if wait:
        assert a.holds(call.finish()[0][1])
    else:
        call.raises(LeaseLost, "its permit")
    assert store.holders() == store.holders(POOL) == (["a"] if wait else [])


def test_permit_is_taken_again_if_its_session_ends_before_the_binding(store, a, b):
    call = binding_call(a, shard=b)
    b.expire()
    call.finish()
    assert store.record(POOL).sessions() == {b.state.session.id}


@pytest.mark.parametrize("aborted", [True, False])
@pytest.mark.parametrize("noticed", [True, False])
def test_job_that_is_evicted_before_the_binding_fails_the_call(store, a, b, aborted, noticed):
    call = binding_call(a)
    if aborted:
        b.abort()
    b.evict()
    if noticed:
        a.catch_up()
        a.run_callbacks()
    call.raises(JobEvicted if aborted else LeaseLost)
    assert store.scan() == []


def test_job_does_not_become_durable_after_its_permit_is_lost(store, a, b):
    call = a.request_all({"vm": DURABLE, "vm2": DURABLE}, {"pool": 1}, wait=0, shard=b)
    call.after(Commit, vm_key("vm2")).after(Commit, POOL)
    a.miss_deadline()
    call.after(Commit)
    assert not getattr(store.record().async_, "outlives", False)
    call.raises(LeaseLost)


def test_binding_of_a_permit_must_reach_the_replicas(a):
    assert binding_call(a).effect.value.replicated


def test_outage_during_the_binding_fails_the_call(store, a):
    call = binding_call(a)
    a.disconnect(key=POOL)
    call.raises(BackendUnavailable)
    a.catch_up()
    assert store.scan() == []


@pytest.mark.parametrize("answered", [True, False])
def test_binding_is_retried_while_the_session_is_renewed(store, a, answered):
    call = binding_call(a, wait=2 * TTL)
    a.disconnect(key=POOL)
    (call if answered else call.lose_reply()).before(Wait)
    for _ in range(2):
        store.now += TTL / 2
        a.renew()
    call.step().before(Wait)
    a.reconnect()
    assert call.finish()


@pytest.mark.parametrize("fault", ["outage", "expiry"])
def test_cancelled_call_keeps_its_permit_until_its_job_is_gone(store, a, b, fault):
    call = binding_call(a, shard=b).after(Commit, KEY)
    if fault == "outage":
        a.disconnect()
    else:
        a.expire()
    call.cancel()
    assert store.holders(POOL) == ["detached"]
    a.catch_up()
    assert store.record().idle


@pytest.mark.parametrize("closes", [True, False])
def test_bound_job_that_its_caller_never_got_is_no_orphan(store, a, closes):
    call = binding_call(a).after(Commit, KEY)
    if closes:
        a.closing().finish()
    else:
        a.expire()
        a.renew()
        call.cancel()
        a.catch_up()
    assert store.record().idle


def test_job_with_permits_has_its_hold_limit(store, a):
    assert a.begin_limited(hold=1).deadline == store.now + 1


def test_added_permit_passes_to_the_next_owner_of_the_job(store, a, b):
    job = a.begin(DURABLE)
    a.add_limits(job).finish()
    a.expire()
    b.run(adopt, "vm", ADOPT)
    assert store.holders(POOL) == ["b"]


def test_lost_job_requests_no_permit(a):
    job = a.begin(BACKUP)
    a.miss_deadline()
    with pytest.raises(LeaseLost):
        a.add_limits(job)


@pytest.mark.parametrize(("stop", "error"), [(Peer.abort, JobEvicted), (Peer.evict, LeaseLost)])
@pytest.mark.parametrize("waits", [True, False])
def test_job_that_must_stop_gets_no_further_permit(store, a, b, stop, error, waits):
    call = a.add_limits(a.begin(BACKUP))
    if waits:
        b.acquire()
        call.until_waiting()
    stop(b)
    a.catch_up()
    call.raises(error)
    assert not store.record(POOL).has_session(a.state.session.id)


def test_addition_fails_if_only_its_announcement_was_evicted(a, b):
    blocker = b.acquire()
    call = a.add_limits(a.begin(BACKUP)).until_waiting()
    b.evict(ANNOUNCED, waiters=True)
    b.end(blocker)
    call.raises(JobEvicted)


def test_permit_that_is_evicted_during_its_addition_is_taken_again(store, a, b):
    job = a.begin(BACKUP)
    call = a.add_limits(job, ["pool", "pool2"]).after(Commit, KEY).after(Commit).after(Commit)
    b.evict(POOL)
    a.catch_up()
    call.finish()
    assert a.holds(job)
    assert store.holders(POOL) == ["a"]


def test_addition_takes_over_the_permit_of_its_earlier_session(store, a, b):
    call = a.add_limits(a.begin(BACKUP), shard=b).after(Commit, KEY).after(Commit, POOL)
    b.expire()
    b.renew()
    call.finish()
    assert store.record(POOL).sessions() == {b.state.session.id}


def test_job_that_ends_during_an_addition_leaves_no_permit(store, a):
    job = a.begin(BACKUP)
    call = a.add_limits(job).after(Commit, KEY).after(Commit, POOL)
    a.end(job)
    call.raises(NotOwner)
    assert store.scan() == []


def test_second_concurrent_addition_is_refused(a):
    a.add_limits(job := a.begin(BACKUP))
    with pytest.raises(BadRequest, match="another add_limits"):
        a.add_limits(job)


def test_job_that_shares_its_permits_cannot_add_or_adopt_any(store, a, b):
    [(_, job), _] = a.request_all({"vm": BACKUP, "vm2": BACKUP}, {"pool": 1}).finish()
    with pytest.raises(BadRequest, match="shares its permits"):
        a.add_limits(job, ["other"])
    a.detach(job)
    b.run(adopt, "vm", ADOPT)
    assert store.holders(POOL) == ["a"]


@pytest.mark.parametrize("answered", [True, False])
def test_adopted_permit_has_its_old_limit_and_a_new_token(store, a, b, c, answered):
    c.acquire(limit=3)
    a.detach(a.request_all({"vm": BACKUP}, {"pool": 2}).finish()[0][1])
    call = b.start(adopt, "vm", ADOPT).after(Commit, POOL)
    version = store.read(POOL.stored).version
    (call if answered else call.lose_reply()).finish()
    assert store.holders(POOL) == ["c", "b"]
    assert store.record(POOL).permits[1].token == version
    with pytest.raises(JobTimeout):
        c.acquire(limit=3)


def test_client_that_has_lost_an_adopted_job_leaves_the_permit_to_the_next_owner(store, a, b, c):
    a.detach(a.begin_limited(DURABLE))
    call = b.start(adopt, "vm", ADOPT).before(Commit, POOL)
    b.expire()
    c.run(adopt, "vm", ADOPT)
    call.raises(LeaseLost)
    assert store.holders(POOL) == ["c"]


def test_job_is_detached_again_if_its_permit_cannot_be_adopted_during_a_pause(store, a, b):
    a.detach(a.begin_limited())
    call = b.start(adopt, "vm", ADOPT).before(Commit, POOL)
    store.paused_until = store.now + TTL
    call.raises(BackendUnavailable, "paused")
    b.catch_up()
    assert store.holders() == store.holders(POOL) == ["detached"]


def test_permit_without_an_owner_cannot_be_bound(store, a):
    a.detach(a.begin_limited())
    record = store.record(POOL)
    assert bind(record, record.permits[0].ticket.id, (("vm", "other"),)) is record


def test_call_does_not_return_if_the_session_of_its_job_ends_before_the_binding(a):
    call = binding_call(a, wait=0).before(Commit, KEY)
    a.expire()
    call.raises(LeaseLost)


def test_permit_is_not_bound_to_a_job_that_was_found_evicted(store, a, b):
    call = a.add_limits(a.begin(BACKUP)).before(Commit, KEY)
    b.evict()
    call.after(Commit, POOL)
    assert store.record(POOL).idle
    call.raises(LeaseLost)


def test_addition_stops_if_the_job_is_lost_together_with_its_permit(a):
    call = a.add_limits(a.begin(BACKUP)).after(Commit, KEY).before(Commit, POOL)
    a.expire()
    call.step()
    a.disconnect()
    call.raises(LeaseLost, "VM 'vm'")


def test_abort_wakes_an_addition_that_waits(a, b):
    b.acquire()
    b.begin(vm="other")
    a.request(vm="other").until_waiting()
    signal = a.add_limits(a.begin(BACKUP)).until_waiting().effect.signal
    b.abort()
    a.receive()
    assert signal.is_set()


@pytest.mark.parametrize("answered", [True, False])
def test_permit_that_is_adopted_after_the_loss_of_its_job_is_released(store, a, b, answered):
    a.detach(a.begin_limited())
    call = b.start(adopt, "vm", ADOPT).after(Commit, POOL)
    a.disconnect(key=POOL)
    a.evict()
    b.catch_up()
    b.run_callbacks()
    (call if answered else call.lose_reply()).raises(LeaseLost)
    b.run_callbacks()
    assert store.scan() == []


def test_accepted_job_stays_accepted_when_it_gets_limits(store, a):
    a.detach(a.begin(replace(BACKUP, more=msgspec.Raw(b'{"accepted":{"ticket":"t"}}'))))
    a.add_limits(a.begin(ADOPT)).finish()
    assert msgspec.json.decode(store.record().async_.more).keys() >= {"accepted", "limits"}
