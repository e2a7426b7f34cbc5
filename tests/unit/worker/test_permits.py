"""Jobs that wait for permits: other jobs pass them, and they use few threads and no attempts."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from queue import SimpleQueue

import pytest

import distjob
from distjob import JobFailed, worker
from distjob.worker import attempt, loop
from support.wait import until
from support.workers import TIMEOUT, do, ending, finish, nothing, running, until_aborted


async def migrate(job):
    await do(job.add_limits({f"{job.vm[0]}/out": 2}, wait=3600))
    await until_aborted(job)


def accept(jobs, *vms):
    return {vm: worker.accept(jobs, vm, "backup") for vm in vms}


def waiting(jobs):
    """Return how many jobs wait for permits with an owner, and how many without one."""
    alive = [vm.long.alive for vm in jobs.list() if vm.long and vm.long.accepted.waits_for]
    return alive.count(True), alive.count(False)


def pass_a_scan(jobs):
    assert ending(jobs, "later", worker.accept(jobs, "later", "save"))[0] == "done"


def test_five_hosts_with_a_limit_of_two_run_ten_jobs(jobs, start, monkeypatch):
    # On a busy machine, frequent scans or polls of 60 jobs would leave no time to start them.
    monkeypatch.setattr(loop, "MAX_SCAN_INTERVAL", 5.0)
    started = SimpleQueue()

    async def handler(job):
        await do(job.add_limits({f"{job.vm[0]}/out": 2}, wait=3600))
        started.put(job.vm)
        await until_aborted(job)

    accept(jobs, *(f"{host}{number}" for host in "abcde" for number in range(12)))
    start({"backup": handler})
    vms = sorted(started.get(timeout=TIMEOUT) for _ in range(10))
    assert [vm[0] for vm in vms] == list("aabbccddee")
    until(lambda: running(jobs) == vms)


@pytest.mark.parametrize("count", [30, pytest.param(1000, marks=pytest.mark.third_tier)])
@pytest.mark.timeout(400)
def test_waiting_jobs_use_few_threads_and_no_attempt_after_a_crash(jobs, start, count, monkeypatch):
    monkeypatch.setattr(loop, "MAX_SCAN_INTERVAL", 5.0)
    inside, peaks = set(), []

    async def handler(job):
        inside.add(job.vm)
        peaks.append(len(inside))
        try:
            await do(job.add_limits({job.vm[0]: 20}, wait=3600))
        finally:
            inside.remove(job.vm)

    with jobs.acquire("a"):
        tickets = accept(jobs, *(f"a{number}" for number in range(count)))
        victim = start({"backup": handler}, attempts=1)
        assert worker.outcome(jobs, "b", accept(jobs, "b")["b"], wait=300).state == "done"
        until(lambda: waiting(jobs) == (10, count - 10))
        assert (len(peaks), max(peaks) <= 20) == (count + 1, True)
        victim.kill()
    start({"backup": handler}, attempts=1)
    assert {worker.outcome(jobs, *each, wait=300).state for each in tickets.items()} == {"done"}


def test_job_without_an_owner_starts_again_only_when_its_permits_are_free(jobs, start):
    starts = []

    async def handler(job):
        starts.append(job.vm)
        await do(job.add_limits({job.vm: "exclusive"}, wait=3600))

    start({"backup": handler, "save": nothing}, concurrency=1, attempts=1)
    with jobs.acquire("a"), jobs.acquire("aa"):
        accept(jobs, "a", "aa")
        until(lambda: waiting(jobs) == (2, 0))  # the first job of each resource joins its queue
        with jobs.acquire("b", shared=True):
            tickets = accept(jobs, "b")
            until(lambda: waiting(jobs) == (2, 1))
            for _ in range(3):
                pass_a_scan(jobs)
        assert (ending(jobs, "b", tickets["b"])[0], starts) == ("done", ["a", "aa", "b", "b"])


def test_handler_that_gets_its_permits_waits_for_those_that_work(jobs, start):
    start({"backup": migrate, "save": nothing}, concurrency=1)
    with jobs.acquire("a/out"):
        accept(jobs, "a")
        until(lambda: waiting(jobs) == (1, 0))
        accept(jobs, "b")
        until(lambda: running(jobs))
    until(lambda: jobs.resource("a/out").holders)
    for _ in range(3):
        pass_a_scan(jobs)
    assert running(jobs) == ["b"]
    finish(jobs, "b")
    until(lambda: running(jobs) == ["a"])
    accepted = jobs.status("a").long.accepted
    assert accepted == distjob.Acceptance(accepted.ticket, attempts=1)


@pytest.mark.parametrize("answer", [None, JobFailed()])
def test_answer_of_a_handler_that_must_not_wait_is_ignored(jobs, start, answer):
    async def handler(job):
        with suppress(distjob.JobCancelled, asyncio.CancelledError):
            await migrate(job)
            return
        if answer:
            raise answer

    with jobs.acquire("a/out"):
        accept(jobs, "a1", "a2")
        start({"backup": handler}, concurrency=1)
        until(lambda: waiting(jobs) == (1, 1))
    until(lambda: running(jobs))
    [first] = running(jobs)  # both get a permit, so either can reach the pool first
    finish(jobs, first)
    finish(jobs, "a2" if first == "a1" else "a1")


def test_abort_ends_a_waiting_job_while_other_handlers_fill_the_pool(jobs, start):
    with jobs.acquire("a/out"):
        tickets = accept(jobs, "a1", "a2", "b")
        start({"backup": migrate}, concurrency=1)
        until(lambda: waiting(jobs) == (1, 1) and running(jobs))
        for vm in "a2", "a1":
            jobs.abort(vm)
            assert ending(jobs, vm, tickets[vm])[0] == "aborted"


def test_job_that_gets_its_permits_in_a_full_pool_moves_to_another_worker(jobs, start, monkeypatch):
    monkeypatch.setattr(attempt, "POOL_WAIT", 0.0)
    with jobs.acquire("a/out"):
        accept(jobs, "a", "b")
        start({"backup": migrate}, concurrency=1)
        until(lambda: waiting(jobs) == (1, 0) and running(jobs))
    start({"backup": migrate}, concurrency=1)
    until(lambda: running(jobs) == ["a", "b"])


def test_job_with_permits_waits_in_the_queue_of_a_full_pool(jobs, start):
    async def handler(job):
        if job.vm == "a2":
            await do(job.add_limits({"first": 1}))
        await migrate(job)

    with jobs.acquire("a/out"):
        accept(jobs, "a1", "a2")
        for _ in range(2):
            with start({"backup": handler}, concurrency=1):
                until(lambda: len(jobs.resource("a/out").waiters) == 2)


@pytest.mark.parametrize("wait", [0, 0.05])
def test_wait_that_times_out_uses_an_attempt(jobs, start, wait):
    async def handler(job):
        await do(job.add_limits(iter(["a"]), wait=wait))

    with jobs.acquire("a"):
        start({"backup": handler}, {"limits": {"a": 1}}, attempts=2)
        assert ending(jobs, "a", accept(jobs, "a")["a"])[:2] == ("failed", "JobTimeout")


def test_time_limit_is_suspended_during_a_wait(jobs, start):
    leases = SimpleQueue()

    async def handler(job):
        leases.put((job, job._held.hold_until))
        await migrate(job)

    with jobs.acquire("a/out"):
        accept(jobs, "a")
        start({"backup": handler}, hold=3600)
        job, first_limit = leases.get(timeout=TIMEOUT)
        until(lambda: jobs.resource("a/out").waiters)
        assert job._held.hold_until == float("inf")
    until(lambda: running(jobs))
    assert first_limit < job._held.hold_until < float("inf")
