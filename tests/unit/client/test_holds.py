"""A maintenance job is a manual hold only if its owner has detached it on purpose."""

from __future__ import annotations

import gc

import pytest

import distjob
from distjob.testing.memory import MemoryStore
from support.wait import until
from support.workers import InterruptedStore


@pytest.fixture
def jobs(server):
    with distjob.Client(MemoryStore(server)) as client:
        yield client


def stop(lease):
    with pytest.raises(SystemExit), lease:
        raise SystemExit


def test_maintenance_job_that_a_stop_detaches_is_an_orphan(jobs):
    stop(jobs.begin_async("host", "maintenance", on_owner_loss="orphan"))
    assert [(vm.vm, vm.long.on_hold) for vm in jobs.orphans()] == [("host", False)]
    stop(jobs.adopt("host", "maintenance"))
    assert jobs.orphans()
    jobs.adopt("host", "maintenance").detach()
    assert jobs.status("host").long.on_hold
    stop(jobs.adopt("host", "maintenance"))
    assert jobs.orphans()


def test_maintenance_job_whose_lease_is_dropped_is_an_orphan(jobs):
    lease = jobs.begin_async("host", "maintenance", on_owner_loss="orphan")
    lease.set_phase("drain")
    with pytest.warns(ResourceWarning):  # noqa: PT031
        del lease
        gc.collect()
    until(jobs.orphans)


@pytest.mark.parametrize("is_hold", [True, False])
def test_interrupted_adoption_leaves_a_hold_or_an_orphan_as_it_was(server, jobs, is_hold):
    lease = jobs.begin_async("host", "maintenance", on_owner_loss="orphan")
    lease.detach() if is_hold else stop(lease)
    with distjob.Client(InterruptedStore(server, 1)) as other, pytest.raises(KeyboardInterrupt):
        other.adopt("host", "maintenance")
    job = jobs.status("host").long
    assert job.ticket != lease.ticket
    assert (job.on_hold, job.needs_owner) == (is_hold, not is_hold)
