"""Delegated jobs belong to their step, and end with the step or the handler that leaves them."""

from __future__ import annotations

import asyncio
import math
import threading
from contextlib import suppress
from functools import partial

import pytest

from distjob import JobFailed, LeaseLost, worker
from distjob.worker import parts, protocol, stop
from support.store_requests import raises
from support.wait import until
from support.workers import (
    TIMEOUT,
    do,
    ending,
    finish,
    module_for,
    nothing,
    running,
    step,
    until_aborted,
)

on_asyncio = pytest.mark.parametrize("start", ["asyncio"], indirect=True)


@pytest.fixture(autouse=True)
def end(jobs):
    """Accept a job, and return a function that waits for its end."""
    return partial(ending, jobs, "host", worker.accept(jobs, "host", "maintenance", name="drain"))


async def delegate(job, vms):
    await do(module_for(job).delegate(job, "start", dict.fromkeys(vms)))


async def time_out(jobs, work):
    """Await ``work``, with a timeout that expires once the job of the VM "a" is running."""
    async with asyncio.timeout(None) as timeout:
        watch = asyncio.create_task(asyncio.to_thread(until, lambda: "a" in running(jobs)))
        watch.add_done_callback(lambda _: timeout.reschedule(0))
        await work


def test_two_steps_give_one_guest_the_same_job_twice(start, end):
    started = []

    async def drain(job):
        for name in "firmware", "kernel":
            await step(job, name, delegate, job, "a")

    start({"drain": drain, "start": lambda job: do(started.append(job.vm))})
    assert (end()[0], started) == ("done", ["a", "a"])


@pytest.mark.parametrize("later", [partial(delegate, vms="a"), nothing])
def test_stop_hands_on_the_jobs_of_a_step(jobs, start, end, monkeypatch, later):
    monkeypatch.setattr(stop, "STEP_GRACE", 3600)

    async def drain(move, job):
        await step(job, "move", move, job)
        await step(job, "reboot", raises(JobFailed("the host was rebooted")))

    start({"start": until_aborted})
    with start({"drain": partial(drain, partial(delegate, vms="a"))}):
        until(lambda: running(jobs))
    assert jobs.status("a").long.abort is None
    jobs.abort("a")
    start({"drain": partial(drain, later)})
    assert "a (aborted" in end()[2]


def test_cleanup_after_an_abort_can_accept_a_job(jobs, start, end):
    tickets = []

    async def drain(job):
        accept = partial(module_for(job).accept, job._parent, "a", "start", key=job.accepted.ticket)
        try:
            await step(job, "patch", until_aborted, job)
        finally:
            tickets.append(await step(job, "start", accept))

    start({"drain": drain, "start": nothing})
    until(lambda: running(jobs))
    jobs.abort("host")
    assert (end()[0], ending(jobs, "a", tickets[0])[0]) == ("aborted", "done")


def test_failed_jobs_of_a_step_do_not_fail_a_later_attempt(start, end):
    async def drain(job):
        try:
            await step(job, "live", delegate, job, "a")
        except JobFailed:
            await step(job, "cold", bool)
        assert job.accepted.attempts == 2

    start({"drain": drain, "start": raises(JobFailed())})
    assert end()[0] == "done"


def test_call_before_a_step_does_not_take_over_its_jobs(jobs, start, end):
    async def drain(job):
        await delegate(job, "")
        with suppress(JobFailed):
            await step(job, "move", delegate, job, "a")

    async def after_a_step(job):
        await step(job, "first", bool)
        await drain(job)

    with start({"drain": after_a_step, "start": until_aborted}):
        until(lambda: running(jobs))
    start({"drain": after_a_step, "start": raises(JobFailed())})
    assert end()[0] == "done"


def test_call_between_steps_is_recognised_in_a_later_phase(start, end):
    errors = []

    async def drain(job):
        await step(job, "first", bool)
        try:
            await delegate(job, "" if errors else "a")
        except JobFailed as error:
            errors.append(str(error))
        await step(job, "second", bool)
        assert job.accepted.attempts == 2

    start({"drain": drain, "start": raises(JobFailed())})
    assert (end()[0], len(errors)) == ("done", 2)


def test_failure_aborts_the_jobs_of_an_earlier_attempt(jobs, start, end):
    start({"start": until_aborted})
    with jobs.begin_async("b", "backup"):
        with start({"drain": partial(delegate, vms="ab")}):
            until(lambda: running(jobs))
        child = jobs.status("a").long.accepted.ticket
        start({"drain": raises(JobFailed("too late"))})
        assert end() == ("failed", "JobFailed", "too late")
    assert worker.outcome(jobs, "a", child).state == "aborted"


@pytest.mark.parametrize("error", [OSError(), TimeoutError()])
def test_other_error_aborts_no_job_of_an_earlier_attempt(jobs, start, end, error):
    start({"start": until_aborted})
    with start({"drain": lambda job: step(job, "move", delegate, job, "a")}):
        until(lambda: running(jobs))
    start({"drain": lambda job: step(job, "move", raises(error))}, attempts=1)
    assert end()[0] == "given up"
    assert jobs.status("a").long.abort is None


@on_asyncio
@pytest.mark.parametrize("place", ["call", "step", "call before a cleanup", "call in a step"])
def test_own_timeout_ends_the_jobs_before_the_handler_goes_on(jobs, start, end, place):
    async def catching(work):
        with suppress(TimeoutError):
            await time_out(jobs, work)

    async def with_cleanup(job):
        try:
            await delegate(job, "a")
        finally:
            await look(job)

    async def look(job):
        assert await step(job, "look", asyncio.to_thread, running, jobs) == []

    async def drain(job):
        if place == "call":
            await time_out(jobs, delegate(job, "a"))
        elif place == "call before a cleanup":
            await time_out(jobs, with_cleanup(job))
        elif place == "step":
            await catching(step(job, "move", delegate, job, "a"))
        else:
            await step(job, "move", catching, delegate(job, "a"))
        await look(job)
        raise JobFailed

    start({"drain": drain, "start": until_aborted}, attempts=1)
    error = "TimeoutError" if place in ("call", "call before a cleanup") else "JobFailed"
    assert (end()[:2], jobs.list()) == (("failed", error), [])


@on_asyncio
def test_caught_timeout_of_the_last_step_aborts_the_jobs_of_an_earlier_attempt(jobs, start, end):
    async def drain(job):
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as timeout:
                await step(job, "move", lambda: timeout.reschedule(0) or job.wait_abort())

    start({"start": until_aborted})
    with start({"drain": lambda job: step(job, "move", delegate, job, "a")}):
        until(lambda: running(jobs))
    start({"drain": drain})
    assert (end()[0], jobs.list()) == ("done", [])


@on_asyncio
@pytest.mark.parametrize("error", [OSError, TimeoutError])
def test_error_of_another_task_is_no_timeout_of_a_step(jobs, start, end, error):
    async def drain(job):
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(step(job, "move", delegate, job, "a"))
                await asyncio.to_thread(until, lambda: running(jobs))
                if job.accepted.attempts == 1:
                    raise error
                await asyncio.to_thread(finish, jobs, "a")
        finally:
            await step(job, "enable", bool)

    start({"drain": drain, "start": until_aborted})
    assert end()[0] == "done"


@on_asyncio
def test_jobs_of_concurrent_calls_are_aborted_together(jobs, start, end):
    both = asyncio.Barrier(2)

    async def child(job):
        try:
            await until_aborted(job)
        finally:
            await both.wait()

    async def drain(job):
        async with asyncio.TaskGroup() as group:
            for vm in "ab":
                group.create_task(delegate(job, vm))
            await asyncio.to_thread(until, lambda: len(running(jobs)) == 2)
            raise JobFailed("too late")

    start({"drain": drain, "start": child})
    assert (end()[2], jobs.list()) == ("too late", [])


@on_asyncio
def test_step_does_not_own_the_call_of_an_earlier_task(jobs, start, end):
    has_ended = threading.Event()

    async def drain(job):
        task = asyncio.create_task(delegate(job, "a"))
        await step(job, "look", asyncio.to_thread, until, lambda: running(jobs))
        has_ended.set()
        await task

    start({"drain": drain, "start": until_aborted})
    assert has_ended.wait(TIMEOUT)
    finish(jobs, "a")
    assert end()[0] == "done"


@on_asyncio
def test_slow_write_of_one_call_does_not_erase_a_concurrent_call(start, end, monkeypatch):
    begun, stored, update = [], [], protocol.update

    def slow_once(state, held, accepted, **fields):
        if "delegated" in fields and not begun:
            begun.append(1)
            yield from protocol.sleep(0.3)
        yield from update(state, held, accepted, **fields)
        stored.append(len(parts.decode(held.more) or []))

    monkeypatch.setattr(protocol, "update", slow_once)
    with start({"drain": lambda job: asyncio.gather(delegate(job, "a"), delegate(job, "b"))}):
        until(lambda: {1, 2} <= set(stored))
    assert stored == sorted(stored)


@on_asyncio
def test_time_limit_is_suspended_until_the_last_concurrent_call_has_ended(jobs, start, end):
    limits = []

    async def drain(job):
        for call in asyncio.as_completed([delegate(job, vm) for vm in "ab"]):
            await call
            limits.append(job._held.hold_until < math.inf)

    start({"drain": drain, "start": until_aborted}, hold=3600)
    finish(jobs, "a")
    until(lambda: limits)
    finish(jobs, "b")
    assert (end()[0], limits) == ("done", [False, True])


def test_wait_does_not_revive_a_job_that_has_reached_its_time_limit(jobs, start):
    async def drain(job):
        job._attempt._deadline = job._held.hold_until = job._runner.state.clock.monotonic()
        try:
            await delegate(job, "a")
        except LeaseLost:
            is_refused.set()

    is_refused = threading.Event()
    start({"drain": drain}, hold=3600)
    until(lambda: is_refused.is_set() or jobs.status("a").long)
    assert jobs.status("a").idle


@pytest.mark.parametrize("wait", ["delegate", "add_limits"])
def test_time_before_a_wait_still_counts_after_it(jobs, start, end, wait):
    left = []

    async def drain(job):
        job._attempt._deadline -= 3000  # as if the handler had worked for this long
        await (delegate(job, "a") if wait == "delegate" else do(job.add_limits({"pool": 1})))
        left.append(job._held.hold_until - job._runner.state.clock.monotonic())

    with jobs.acquire("pool"):
        start({"drain": drain, "start": nothing}, hold=3600)
        until(lambda: left or jobs.resource("pool").waiters)
    assert end()[0] == "done"
    assert 0 < left[0] <= 600
