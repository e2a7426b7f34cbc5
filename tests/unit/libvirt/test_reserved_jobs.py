"""The steps of a reservation make their libvirt calls through the wrapper."""

from __future__ import annotations

import pytest

import distjob
from distjob.testing import crash
from distjob.testing.memory import MemoryStore
from support.libvirt_guest import crash_in_call, job_state

OPERATION = {"operation": "resize-17"}


@pytest.mark.parametrize("kind", ["maintenance", "dump"])
def test_vm_stays_reserved_after_blocks_that_return_or_raise(env, me, dom, guest, kind):
    env.jobs.reserve(env.vm, kind, **OPERATION)
    with me.block(me.jobs.begin_step(env.vm, **OPERATION, step=1)) as job, me.block(dom.job(job)):
        me.do(dom.coreDump("file"))
    with (
        pytest.raises(ValueError, match="failed"),
        me.block(me.jobs.begin_step(env.vm, **OPERATION, step=2)) as job,
        me.block(dom.job(job)),
    ):
        raise ValueError("failed")
    me.do(me.domains.reconcile(env.conn))
    assert (guest.calls, env.jobs.status(env.vm).long.reservation.step) == (["coreDump"], 2)
    env.jobs.end_reservation(env.vm, **OPERATION, last_step=2)
    assert job_state(env) == "ended"


@pytest.mark.parametrize("kind", ["maintenance", "dump"])
def test_reconciliation_keeps_the_job_of_a_step_that_died_in_a_long_call(env, me, guest, kind):
    env.jobs.reserve(env.vm, kind, **OPERATION)
    jobs = distjob.Client(MemoryStore(env.server))
    dom, guest.in_call = type(env.domains)(jobs).domain(guest.raw), lambda: crash(jobs)
    with (
        pytest.raises(distjob.DistjobError),
        jobs.begin_step(env.vm, **OPERATION, step=1) as job,
        dom.job(job),
    ):
        dom.coreDump("file")
    assert not any(orphan.ended for orphan in me.do(me.domains.reconcile(env.conn)))
    assert env.jobs.status(env.vm).long.reservation.step == 1


def test_reconciliation_keeps_a_reservation_whose_labels_describe_a_finished_call(env, me, guest):
    """The caller has copied the labels of an earlier job, including those of the wrapper."""
    crash_in_call(env, guest, "dump", "coreDump")
    labels = env.jobs.discard(env.vm).labels
    env.jobs.reserve(env.vm, "dump", **OPERATION, labels=labels)
    me.do(me.domains.reconcile(env.conn))
    assert job_state(env) == "detached"
