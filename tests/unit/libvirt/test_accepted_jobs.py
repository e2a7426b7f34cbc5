"""Jobs that a program has accepted: their labels, their blocks, and what reconciliation leaves."""

from __future__ import annotations

import asyncio
import math
import threading

import pytest

import distjob
from distjob.rules.optional_formats.work_labels import (
    callers_phase,
    has_call,
    own_labels,
    with_own_labels,
)
from distjob.testing import crash
from distjob.testing.memory import MemoryStore

MINE = {"name": "n", "source": "s", "target": "t", "call": "c", "owner": "o"}
MINE |= {f"more-{number}": "" for number in range(11)}


def accept(env, kind, **labels):
    env.jobs.begin_async(env.vm, kind, on_owner_loss="orphan", labels=labels).detach()


def is_kept(env):
    env.domains.reconcile(env.conn)
    return env.jobs.status(env.vm).long is not None


@pytest.mark.parametrize("how", ["dom.job", "dom.adopt", "lease"])
def test_callers_labels_are_unchanged_during_and_after_a_call(env, me, how):
    seen, dom = [], me.domains.domain(env.raw)
    env.raw.migrateToURI = lambda duri="": seen.append(env.jobs.status(env.vm).long.labels)
    if how == "dom.job":
        block = dom.job("migration out", labels=MINE)
    else:
        accept(env, "migration out", **MINE)
        lease = how == "lease" and me.do(me.jobs.adopt(env.vm, "migration out"))
        block = dom.job(lease) if lease else dom.adopt("migration out")
    with me.block(block) as held:
        me.do(dom.migrateToURI("test://host-b/default"))
        seen.append(held.lease.labels)
    assert [labels.items() >= MINE.items() for labels in seen] == [True, True]
    assert [has_call(labels) for labels in seen] == [True, False]
    assert own_labels(seen[0])["target"] == "host-b"
    assert held.lease.ended == (how != "lease")
    if how == "lease":
        me.do(lease.end())


@pytest.mark.parametrize("phase", ["save", "virDomainMigrateToURI"])
def test_callers_phase_survives_calls_new_labels_and_an_adoption(env, me, phase):
    dom = me.domains.domain(env.raw)
    env.raw.migrateToURI = env.raw.migrateToURI3 = lambda duri="": 0

    def phases(lease):
        jobs = lease, env.jobs.status(env.vm).long
        return {(job.phase, callers_phase(job.labels, job.phase)) for job in jobs}

    with me.block(dom.job("migration out", labels=MINE)) as held:
        me.do(dom.migrateToURI("test://host-b/default"))
        assert phases(held.lease) == {("virDomainMigrateToURI", "")}
        me.do(held.lease.set_phase(phase))
        me.do(held.lease.set_labels(MINE))
        me.do(dom.migrateToURI3("test://host-b/default"))
        assert phases(held.lease) == {(phase, phase)}
        me.do(held.lease.detach())
    with me.block(dom.adopt("migration out")) as held:
        assert phases(held.lease) == {(phase, phase)}
        me.do(held.lease.set_phase(""))
        me.do(dom.migrateToURI("test://host-c/default"))
        assert phases(held.lease) == {("virDomainMigrateToURI", "")}


def test_name_of_each_long_call_is_known_as_the_wrappers_phase(env):
    from distjob.libvirt._calls.calls import table

    rows = [row for row in table().values() if any(needs.kind for _, needs in row.alternatives)]
    assert {callers_phase(with_own_labels({}, {}), row.label) for row in rows} == {""}


def test_call_keeps_a_stored_phase_that_the_lease_has_not_seen(env):
    with env.dom.job("snapshot") as held:
        held.lease.set_phase("copy")
        held.lease._held.phase = ""  # as after a lost reply, or before another thread gets it
        env.dom.snapshotCreateXML("<domainsnapshot/>").delete()
        assert env.jobs.status(env.vm).long.phase == "copy"


def test_label_that_the_caller_replaces_later_becomes_the_callers():
    labels = with_own_labels({}, {"source": "a", "target": "b"}) | {"source": "mine"}
    labels = with_own_labels(labels, {"source": "c"})
    assert (labels["source"], "target" in labels) == ("mine", False)
    assert own_labels(labels) == {"source": "c"}


def test_orphan_with_the_labels_of_0_4_0_is_ended(env, me):
    with env.dom.job("save") as held:
        old = {key: held.lease.labels[key] for key in ("name", "source", "_source")}
    accept(env, "save", **old, call="virDomainManagedSave")
    assert [orphan.ended for orphan in me.do(me.domains.reconcile(env.conn))] == [True]


@pytest.mark.parametrize("moment", ["before the call", "in the call", "after the call"])
@pytest.mark.parametrize("begun_by", ["begin_async", "a block", "the crashed block"])
def test_reconciliation_keeps_a_job_whose_worker_has_crashed(env, begun_by, moment):
    jobs = distjob.Client(MemoryStore(env.server))
    dom = type(env.domains)(jobs).domain(env.raw)
    block = dom.adopt("dump")
    if begun_by == "begin_async":
        accept(env, "dump")
    elif begun_by == "a block":
        with env.dom.job("dump") as held:
            held.lease.detach()
    else:
        block = dom.job("dump")
    env.raw.coreDump = lambda: moment == "in the call" and crash(jobs)
    with pytest.raises(distjob.DistjobError), block:  # noqa: PT012
        if moment != "before the call":
            dom.coreDump()
        crash(jobs)
    assert env.jobs.status(env.vm).long.left == "orphaned"
    assert is_kept(env)


def test_lease_is_detached_by_its_own_block_if_libvirt_may_still_work(env, me, libvirt):
    def break_connection():
        env.conn.isAlive = lambda: False
        env.raw.jobInfo = env.raw.coreDump = fail
        fail()

    def fail():
        raise libvirt.libvirtError("the connection is closed")

    dom, env.raw.coreDump = me.domains.domain(env.raw), break_connection
    with (
        pytest.raises(libvirt.libvirtError),
        me.block(me.jobs.begin_async(env.vm, "dump")) as job,
        me.block(dom.job(job)),
    ):
        me.do(dom.coreDump())
    assert env.jobs.status(env.vm).long.left == "detached"


def test_next_owner_of_a_finished_save_does_not_repeat_it(env, me):
    jobs = distjob.Client(MemoryStore(env.server))
    dom, save = type(env.domains)(jobs).domain(env.raw), env.raw.managedSave
    env.raw.managedSave = lambda: save() or jobs.close()
    with pytest.raises(distjob.DistjobError):
        dom.managedSave()
    env.raw.managedSave, dom = pytest.fail, me.domains.domain(env.raw)
    with me.block(dom.adopt("save")):
        assert me.do(dom.managedSave()) == 0
    assert env.jobs.status(env.vm).idle


def test_interrupted_call_is_aborted_before_the_blocks_next_change(env):
    events, started, aborted = [], threading.Event(), threading.Event()
    env.raw.coreDump = lambda: started.set() or events.append(aborted.wait(60))
    env.raw.abortJob, env.raw.suspend = aborted.set, lambda: events.append("suspend")

    async def main():
        async with env.async_domain() as dom, dom.job("dump"):
            task = asyncio.create_task(dom.coreDump())
            await asyncio.to_thread(started.wait, 60)
            task.cancel()
            await asyncio.wait([task])
            assert not aborted.is_set()
            await dom.suspend()

    asyncio.run(main())
    assert (events, env.jobs.status(env.vm).idle) == ([True, "suspend"], True)


def test_block_and_adoption_take_the_options_of_the_client(env, me):
    dom = me.domains.domain(env.raw)
    with pytest.raises(KeyError), me.block(dom.job("dump", on_error="detach")):
        raise KeyError
    with pytest.raises(distjob.WrongJob), me.block(dom.adopt("dump", ticket="other")):
        pass
    ticket = env.jobs.status(env.vm).long.ticket
    with pytest.raises(KeyError), me.block(dom.adopt("dump", ticket=ticket, on_error="detach")):
        raise KeyError
    with me.block(dom.adopt("dump", hold=500)) as held:
        assert held.lease._held.hold_until < math.inf
    for job in ("dump", "modify"):
        with me.block(dom.job(job, hold=500, labels={"a": "b"})) as held:
            assert (held.lease._held.hold_until < math.inf, held.lease.labels["a"]) == (True, "b")


@pytest.mark.parametrize("job", ["modify", "dump"])
def test_event_cancels_the_wait_of_a_block(env, job):
    (cancel := threading.Event()).set()
    with (
        distjob.Client(MemoryStore(env.server)) as other,
        other.begin(env.vm, "modify"),
        pytest.raises(distjob.JobCancelled),
        env.dom.job(job, cancel=cancel),
    ):
        pass


def test_option_that_would_have_no_effect_is_refused(env):
    with pytest.raises(distjob.BadRequest, match="remove on_error="):
        env.dom.job("modify", on_error="detach")
    with env.jobs.begin_async("other", "dump") as job:
        with pytest.raises(distjob.BadRequest, match="a lease on the domain's UUID"):
            env.dom.job(job)
        with pytest.raises(distjob.BadRequest, match="remove labels="):
            env.dom.job(job, labels={"a": "b"})
    with (
        env.dom.job("modify"),
        pytest.raises(distjob.BadRequest, match="pass hold= to that block"),
        env.dom.job("query", hold=5),
    ):
        pass
