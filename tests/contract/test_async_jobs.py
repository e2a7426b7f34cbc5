"""The whole life of an async job, on every store: what its owner and others see of it."""

from __future__ import annotations

import threading
from functools import partial

import pytest

from distjob import (
    AsyncJob,
    BadRequest,
    Job,
    JobEvicted,
    JobTimeout,
    LeaseLost,
    NotOwner,
    Slot,
    WrongJob,
)
from distjob.rules.ticket import Left, Progress
from distjob.testing.replay import PATIENCE
from support.leases import keep
from support.wait import until

OUT = AsyncJob.MIGRATION_OUT


def test_phase_and_progress_are_seen_by_all(clients):
    a, b = clients("a"), clients("b")
    job = a.begin_async("vm", OUT)
    assert (job.phase, job.progress, job.abort_requested) == ("", None, None)
    job.set_phase("perform")
    job.set_progress(1, 8, "GiB")
    seen = b.status("vm").long
    assert (seen.phase, seen.progress, seen.left) == ("perform", Progress(1.0, 8.0, "GiB"), None)
    for done in range(2, 8):  # more often than is written: the last is, in the background
        job.set_progress(done, 8, "GiB")
    assert job.progress.done == 7
    until(lambda: b.status("vm").long.progress.done == 7)
    job.set_progress(8, 8, "GiB")
    job.set_phase("finish")  # takes with it what was not written yet
    assert b.status("vm").long.progress.done == 8
    with pytest.raises(JobTimeout, match="phase finish"):
        b.begin("vm", Job.MODIFY, wait=0.0)
    job.end()
    for call in (lambda: job.set_phase("x"), lambda: job.set_progress(1)):
        with pytest.raises(NotOwner, match="ended already"):
            call()


def test_an_abort_reaches_the_owner_at_once(clients, pool):
    a, b = clients("a"), clients("b", ttl=60)
    with pytest.raises(WrongJob, match="there is no async job to"):
        b.abort("vm")
    job = a.begin_async("vm", OUT, api="migrate")
    heard, told = pool.submit(job.wait_abort), threading.Event()
    job.on_abort(lambda request: told.set())
    asked = b.abort("vm", reason="maintenance")
    assert (asked.job, asked.controller, asked.token) == ("async migration out", "a", job.token)
    request = heard.result(3.0)  # a third of the TTL: nobody had to renew for it
    assert (request.by.controller, request.reason) == ("b", "maintenance")
    assert told.wait(PATIENCE)
    assert job.abort_requested == request == b.status("vm").long.abort
    b.abort("vm", reason="another one")  # the first stands
    assert b.status("vm").long.abort == request
    late = threading.Event()
    job.on_abort(lambda request: late.set())
    assert late.is_set()
    job.end()
    assert a.list() == []


def test_an_abort_is_asked_for_in_the_midst_of_a_step(clients, pool):
    a, b = clients("a"), clients("b", ttl=60)
    job = a.begin_async("vm", OUT, api="migrate")
    heard = pool.submit(job.wait_abort)
    with job.nested():
        waiting = pool.submit(b.begin, "vm", Job.ABORT)  # which is still a job as any other
        until(lambda: b.status("vm").waiters)
        asked = b.abort("vm", reason="maintenance")
        assert (asked.ticket, asked.abort) == (b.status("vm").long.ticket, None)
        assert heard.result(PATIENCE).reason == "maintenance"
        assert a.abort("vm").abort == job.abort_requested
        assert not waiting.done()
    waiting.result(PATIENCE).end()
    job.end()
    assert a.list() == []


def test_an_async_job_may_not_want_to_be_asked(clients):
    a, b = clients("a"), clients("b")
    job = a.begin_async("vm", OUT, mask=["query"], api="migrate")
    with pytest.raises(
        JobTimeout, match=r"mask \(query, destroy\) does not allow an abort"
    ) as told:
        b.abort("vm")
    assert told.value.libvirt_text == "cannot acquire state change lock (held by monitor=migrate)"
    assert [holder.token for holder in told.value.blockers] == [job.token]
    job.allow(Job.ABORT)
    assert b.abort("vm").token == job.token
    job.end()


def test_who_looked_a_minute_ago_does_not_hit_the_next_job(clients):
    a, b = clients("a"), clients("b")
    a.begin_async("vm", OUT).detach()
    seen = b.status("vm").long.ticket
    for call in (b.abort, b.discard):
        assert call("vm", ticket=seen).ticket == seen
    a.begin_async("vm", OUT).detach()
    adopt = partial(b.adopt, kind=OUT)
    for call in (b.abort, b.discard, adopt):
        with pytest.raises(WrongJob, match=f"{seen} .it has ended or has a new owner.; found"):
            call("vm", ticket=seen)
    now = b.status("vm").long
    assert now.abort is None
    with b.adopt("vm", OUT, ticket=now.ticket) as heir, pytest.raises(WrongJob):
        b.abort("vm", ticket=now.ticket)
    assert heir.abort_requested is None
    for call in (b.abort, b.discard, adopt):
        with pytest.raises(WrongJob, match=f"there is no async job to.*{now.ticket} .it has ended"):
            call("vm", ticket=now.ticket)


def test_nobody_asks_for_an_abort(clients, pool):
    a = clients("a")
    job = a.begin_async("vm", OUT)
    assert job.wait_abort(0.05) is None
    waiting = pool.submit(job.wait_abort)
    job.end()
    with pytest.raises(NotOwner):
        waiting.result(PATIENCE)


def test_detach_and_adopt(clients, pool):
    a, b = clients("a"), clients("b")
    job = a.begin_async("vm", OUT)
    job.allow(Job.QUERY, Job.SUSPEND)
    job.set_phase("prepare")
    with pytest.raises(NotOwner, match="its owner is alive"):
        b.adopt("vm", OUT)
    with pytest.raises(NotOwner, match="its owner is alive"):
        b.discard("vm")
    job.detach()
    assert job.ended
    assert not job.lost
    [left] = b.orphans()
    assert (left.long.left, left.long.alive, left.long.phase) == (Left.DETACHED, False, "prepare")
    with pytest.raises(JobTimeout, match="detached: adopt or discard it"):
        b.begin("vm", Job.MODIFY, wait=0.0)
    b.begin("vm", Job.SUSPEND).end()  # its mask is in force
    for call in (job.end, job.nested, job.allow, job.detach):
        with pytest.raises(NotOwner):
            call()
    with pytest.raises(WrongJob, match="no async backup to adopt"):
        b.adopt("vm", AsyncJob.BACKUP)
    calls = [pool.submit(client.adopt, "vm", OUT) for client in (a, b, a, b)]
    assert sum(call.exception(PATIENCE) is None for call in calls) == 1
    assert all(isinstance(call.exception(), NotOwner | None) for call in calls)
    [heir] = [call.result() for call in calls if not call.exception()]
    assert heir.token > job.token
    assert heir.phase == "prepare"
    with heir.nested() as step:
        assert step.token > heir.token
    assert not a.orphans()
    heir.end()
    assert a.list() == []


def test_the_owner_closes(clients):
    a, b = clients("a"), clients("b")
    keep(a.begin_async("freed", OUT)).set_phase("perform")
    job = a.begin_async("kept", AsyncJob.BACKUP, on_owner_loss="orphan")
    job.set_phase("copy")
    step = job.nested()
    a.close()
    assert step.lost
    assert b.status("freed").idle
    [orphan] = b.orphans()
    assert (orphan.vm, orphan.long.phase, orphan.long.left) == ("kept", "copy", Left.ORPHANED)
    assert [holder.slot for holder in orphan.holders] == [Slot.ASYNC]
    b.abort("kept", reason="not any more")
    assert b.try_begin("kept", Job.MODIFY) is None
    with b.adopt("kept", "backup") as heir:
        assert heir.abort_requested.reason == "not any more"
        assert heir.phase == "copy"
        assert heir.token > job.token
        heir.detach()
    assert b.discard("kept").phase == "copy"
    assert b.list() == []
    with pytest.raises(WrongJob, match="no async job to discard"):
        b.discard("kept")


def left_by_the_dead(a, open_store):
    """An async job that outlives its owner, "kept", and one that does not, "freed"."""
    dead, ttl = open_store(), max(0.3, a.guarantees.shortest_ttl)
    from distjob.rules.async_job import confirm
    from distjob.rules.codec import encode
    from distjob.rules.jobs import Job as Type
    from distjob.rules.jobs import OnOwnerLoss
    from distjob.rules.record import JobRecord
    from distjob.rules.ticket import Owner, Ticket

    session = dead.open_session(ttl, "dead")
    for vm, policy in (("kept", OnOwnerLoss.ORPHAN), ("freed", OnOwnerLoss.RELEASE)):
        ticket = Ticket(
            id=f"{session}.{vm}",
            session=session,
            owner=Owner("dead", "elsewhere", 1),
            api="x",
            asked=0.0,
            job=Type.ASYNC,
            kind=OUT,
            on_owner_loss=policy,
        )
        _, record = JobRecord().request(ticket, wall=0.0)
        dead.commit(vm, 0, encode(confirm(record, ticket.id)), session, ())
    if a.guarantees.ends == "told":
        dead.close_session(session)
    until(lambda: not a.status("kept").long.alive)
    return dead


def test_the_owner_dies(clients, open_store):
    a = clients("a")
    dead = left_by_the_dead(a, open_store)
    with pytest.raises(WrongJob):
        a.adopt("freed", OUT)
    assert [vm.vm for vm in a.orphans()] == ["kept"]
    with pytest.raises(JobTimeout, match="orphaned: adopt or discard it"):
        a.begin("kept", Job.MODIFY, wait=0.05)
    heir = a.adopt("kept", OUT)
    heir.end()
    assert a.list() == []
    dead.close()


def test_sweeping_removes_what_the_dead_have_left(clients, open_store):
    a, b = clients("a"), clients("b")
    dead = left_by_the_dead(a, open_store)
    with a.begin("living", Job.MODIFY) as lease:
        [swept] = b.sweep()
        assert (swept.vm, [job.controller for job in swept.holders]) == ("freed", ["dead"])
        assert [vm.vm for vm in a.list()] == ["kept", "living"]
        assert b.sweep() == []
        lease.check()
    a.discard("kept")
    assert a.list() == []
    dead.close()


def test_an_operator_breaks_a_job(clients, pool):
    a, b = clients("a"), clients("b", ttl=60)
    lost = threading.Event()
    held = a.begin("vm", Job.MODIFY)
    held.on_lost(lost.set)
    next_one = pool.submit(b.begin, "vm", Job.QUERY)
    until(lambda: b.status("vm").waiters)
    [broken] = b.evict("vm", [holder.ticket for holder in b.status("vm").holders])
    assert (broken.job, broken.token, broken.controller) == ("modify", held.token, "a")
    lease = next_one.result(PATIENCE)
    assert lease.token > held.token
    assert lost.wait(PATIENCE)
    for call in (held.check, held.end):
        with pytest.raises(LeaseLost, match="removed by force"):
            call()
    lease.check()
    lease.end()
    assert b.evict("vm", [broken.ticket]) == []
    assert b.list() == []


def test_an_evicted_holder_is_notified_before_its_next_renewal(clients):
    holder, operator = clients("holder", ttl=600), clients("operator")
    lease, lost = holder.begin("vm", Job.MODIFY), threading.Event()
    lease.on_lost(lost.set)
    operator.evict("vm", [operator.status("vm").holders[0].ticket])
    assert lost.wait(PATIENCE)
    with pytest.raises(LeaseLost, match="by force"):
        lease.check()


def test_who_waits_and_is_evicted_is_refused_and_told_why(clients, pool, open_store):
    a, b, c = clients("a"), clients("b", ttl=60), clients("eve")
    held = a.begin("vm", Job.MODIFY)
    calls = [pool.submit(client.begin, "vm", Job.QUERY) for client in (a, b, b)]
    until(lambda: len(c.status("vm").waiters) == 3)
    others = [job.ticket for job in c.status("vm").waiters[1:]]
    assert len(c.evict("vm", others, reason="the host is going")) == 2
    held.end()
    refused = [call for call in calls if isinstance(call.exception(PATIENCE), JobEvicted)]
    assert len(refused) == 2
    for call in refused:
        error = call.exception()
        assert (error.by.controller, error.reason) == ("eve", "the host is going")
        assert "and was evicted by eve" in str(error)
    [lease] = [call.result() for call in calls if call not in refused]
    lease.end()
    assert c.list() == []
    store = open_store()
    until(lambda: list(store.scan()) == [])  # what they were told is not there any more, either
    store.close()


def test_a_mask_given_at_begin_is_in_force_from_the_grant(clients, pool):
    a, b = clients("a"), clients("b")
    lease = a.begin("vm", Job.MODIFY)
    waiting = pool.submit(b.begin_async, "vm", OUT, mask=["suspend"], on_owner_loss="orphan")
    until(lambda: a.status("vm").waiters)
    suspends = pool.submit(a.begin, "vm", Job.SUSPEND)
    queries = pool.submit(a.begin, "vm", Job.QUERY)
    until(lambda: len(a.status("vm").waiters) == 3)
    lease.end()
    suspends.result(PATIENCE).end()
    assert a.status("vm").mask == (Job.DESTROY, Job.SUSPEND)
    waiting.result(PATIENCE).end()
    queries.result(PATIENCE).end()
    with pytest.raises(BadRequest, match="mask must be a list of jobs"):
        a.begin_async("vm", OUT, mask="suspend")
    assert a.list() == []


def test_with_an_async_job_go_its_steps(clients, pool):
    a, b = clients("a"), clients("b")
    job = a.begin_async("vm", OUT, on_owner_loss="orphan")
    step = job.nested()
    waiting = pool.submit(job.nested)
    until(lambda: b.status("vm").waiters)
    assert len(b.evict("vm", [b.status("vm").long.ticket])) == 3
    assert b.status("vm").idle
    with pytest.raises(JobEvicted, match="nested step of migration out waited"):
        waiting.result(PATIENCE)
    until(lambda: job.lost and step.lost)
    for call in (job.end, step.end, job.nested, lambda: job.set_phase("x"), job.wait_abort):
        with pytest.raises(LeaseLost):
            call()
    assert b.list() == []


def test_what_can_not_be(clients):
    a = clients("a")
    job = a.begin_async("vm", OUT)
    wrong = (
        lambda: a.begin_async("other", OUT, on_owner_loss="keep"),
        lambda: job.set_phase("two\nlines"),
        lambda: job.set_progress(-1),
        lambda: job.set_progress(float("nan")),
        lambda: job.set_progress(1, "many"),
        lambda: job.allow("async"),
        lambda: a.adopt("vm", "query"),
        lambda: a.abort("vm", reason="\0"),
        lambda: a.abort("vm", ticket=""),
        lambda: a.discard("vm", ticket=7),
        lambda: a.evict("vm", []),
        lambda: a.evict("vm", "ticket"),
        lambda: job.wait_abort(-1),
    )
    for call in wrong:
        with pytest.raises(BadRequest):
            call()
    assert len(a.list()) == 1
    job.end()
