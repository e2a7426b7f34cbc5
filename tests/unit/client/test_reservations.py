"""Test reservations with ``cancel=``, Ctrl-C, sweeps, shards and workers; see tests/contract."""

from __future__ import annotations

import threading
from functools import partial

import pytest

from distjob import Client, JobCancelled, WrongJob, worker
from distjob.limits.permit_set import PermitSet
from distjob.protocol.state import HeldJob
from distjob.testing import crash
from distjob.testing.memory import MemoryStore
from support.shards import Shards, sharded_client
from support.store_requests import before_request, fail_once
from support.wait import until

OPERATION = {"operation": "resize-17"}


@pytest.fixture
def jobs(server):
    with Client(MemoryStore(server), history=True) as jobs:
        yield jobs


def test_cancelled_reserve_leaves_the_queue(jobs, pool):
    cancel = threading.Event()
    with jobs.begin("vm", "modify"):
        call = pool.submit(jobs.reserve, "vm", "save", **OPERATION, cancel=cancel)
        until(lambda: jobs.status("vm").waiters)
        cancel.set()
        with pytest.raises(JobCancelled):
            call.result()
    assert jobs.status("vm").idle


def test_reserve_that_is_cancelled_just_after_its_grant_frees_the_vm(jobs):
    cancel = threading.Event()
    with before_request(jobs, cancel.set, "commit"), pytest.raises(JobCancelled):
        jobs.reserve("vm", "save", **OPERATION, cancel=cancel)
    until(lambda: jobs.status("vm").idle)


def test_cancelled_step_stops_waiting_for_an_earlier_attempt(jobs):
    cancel = threading.Event()
    jobs.reserve("vm", "save", **OPERATION)
    with (
        jobs.begin_step("vm", **OPERATION, step=1),
        before_request(jobs, cancel.set, "read"),
        pytest.raises(JobCancelled, match="the wait for step 1 was cancelled"),
    ):
        jobs.begin_step("vm", **OPERATION, step=1, wait=3600, cancel=cancel)


def test_end_that_is_interrupted_while_it_releases_a_permit_finishes_in_the_background(
    jobs, monkeypatch
):
    jobs.reserve("vm", "save", **OPERATION, limits={"pool": 1})
    fail_once(monkeypatch, PermitSet, "release", KeyboardInterrupt())
    monkeypatch.setattr(HeldJob, "wake_watchers", lambda _: None)  # the signal has cut it short
    with pytest.raises(KeyboardInterrupt):
        jobs.end_reservation("vm", **OPERATION, last_step=0)
    until(lambda: jobs.resource("pool").idle)


def test_time_without_an_owner_starts_when_a_crash_is_stored(server, jobs, monkeypatch):
    jobs.reserve("vm", "save", **OPERATION)
    dying = Client(MemoryStore(server))
    lease = dying.begin_step("vm", **OPERATION, step=1)
    crash(dying)
    began_at = jobs.status("vm").long.reservation.left_at
    monkeypatch.setattr("distjob._util.clock.wall", lambda: began_at + 7200)
    jobs.sweep()
    assert lease.lost
    assert jobs.status("vm").long.reservation.left_at == pytest.approx(began_at + 7200, abs=0.01)


def test_repeated_reserve_stops_waiting_for_its_own_permit_on_another_shard(pool):
    shards = Shards(2)
    vm, resource = shards.vm(0), shards.vm(1)
    with sharded_client(shards.opens) as jobs:
        reserve = partial(jobs.reserve, vm, "save", **OPERATION, limits={resource: 1}, wait=3600)
        with jobs.acquire(resource):
            calls = [pool.submit(reserve) for _ in range(2)]
            until(lambda: len(jobs.resource(resource).waiters) == 2)
        assert {call.result(60) for call in calls} == {jobs.status(vm).long.reservation.ticket}
        with jobs.begin_step(vm, **OPERATION, step=1):
            assert [permit.left for permit in jobs.resource(resource).holders] == [None]
        jobs.end_reservation(vm, **OPERATION, last_step=1)
        until(lambda: not jobs.resources())


def test_workers_neither_take_a_reservation_nor_report_its_outcome(jobs):
    stop, handled = threading.Event(), []

    def handle(job):
        handled.append(job.vm)
        stop.set()

    ticket = jobs.reserve("vm", "save", **OPERATION)
    worker.accept(jobs, "younger", "save")
    worker.run(jobs, {"save": handle}, concurrency=1, stop=stop)
    assert (handled, jobs.status("vm").long.reservation.step) == (["younger"], None)
    with pytest.raises(WrongJob, match="no accepted job"):
        worker.outcome(jobs, "vm", ticket)
