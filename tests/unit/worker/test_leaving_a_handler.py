"""The situations of tests/support/situations.py, in the last attempt of a worker's handler."""

from __future__ import annotations

import threading
from contextlib import suppress

import pytest

from distjob import AsyncJobLease, BackendUnavailable, ClientClosed, JobFailed, worker
from distjob.worker import stop
from support.situations import S, Situation, assert_result, keeps_vm
from support.wait import until
from support.workers import TIMEOUT, do, ending, step


def fail(error):
    raise error


async def succeed(job):
    await step(job, "stop", lambda: None)


async def reject_the_request(job):
    raise ValueError("no such flavor")


async def be_refused(job):
    await step(job, "stop", fail, ConnectionRefusedError())


async def time_out(job):
    await step(job, "stop", fail, TimeoutError())


async def fail_after_a_change(job):
    await succeed(job)
    await step(job, "resize", fail, OSError("the pool is full"))


async def lose_the_store(job):
    await step(job, "stop", fail, BackendUnavailable("no connection"))


async def hang(job):
    await do(job.wait_abort())


HANDLERS = {
    S.SUCCEEDS: succeed,
    S.FAILS_BEFORE_ITS_WORK: reject_the_request,
    S.FIRST_CHANGE_IS_REFUSED: be_refused,
    S.FIRST_CHANGE_TIMES_OUT: time_out,
    S.FAILS_AFTER_A_CHANGE: fail_after_a_change,
    S.STORE_FAILS: lose_the_store,
    S.IS_STOPPED: hang,
    S.REACHES_ITS_TIME_LIMIT: hang,
    S.CLIENT_IS_CLOSED: hang,
    S.OWNER_DIES: hang,
}


def close_client(running):
    if running._loop is None:
        running.jobs.close()
    else:
        running._loop.call_soon_threadsafe(running._loop.create_task, running.jobs.close())
    with suppress(ClientClosed):
        running.result.result(TIMEOUT)
    running.stop = running._pool.shutdown


@pytest.mark.parametrize("situation", Situation, ids=lambda each: each.name.lower())
@pytest.mark.parametrize(
    ("kind", "entry"), [("maintenance", None), ("snapshot", "worker of another type")]
)
def test_vm_stays_locked_only_if_it_may_be_half_changed(
    jobs, start, monkeypatch, *, kind, entry, situation
):
    monkeypatch.setattr(stop, "STEP_GRACE", 0.0)
    has_begun = threading.Event()

    async def handler(job):
        has_begun.set()
        await HANDLERS[situation](job)

    worker.accept(jobs, "vm", kind)
    limit = {"hold": 1} if situation is S.REACHES_ITS_TIME_LIMIT else {}
    with start({kind: handler}, attempts=1, **limit) as running:
        assert limit or has_begun.wait(TIMEOUT)
        if situation is S.OWNER_DIES:
            running.kill()
        elif situation is S.CLIENT_IS_CLOSED:
            close_client(running)
        elif situation is not S.IS_STOPPED:
            until(lambda: (job := jobs.status("vm").long) is None or job.accepted.given_up)
    until(lambda: (job := jobs.status("vm").long) is None or job.left)
    assert_result(jobs, "vm", is_kept=keeps_vm(situation, entry=entry))


async def nested(job, error=None):
    lease = await do(job.nested())
    if isinstance(job, AsyncJobLease):
        with lease:
            error and fail(error)
    else:
        async with lease:
            error and fail(error)


async def nested_job_is_refused(job):
    await nested(job, ConnectionRefusedError())


async def nested_job_times_out(job):
    await nested(job, TimeoutError())


async def second_attempt_is_refused(job):
    await nested(job, ConnectionRefusedError() if job.accepted.attempts > 1 else None)
    raise OSError("the pool is full")


async def step_is_refused_after_another_timeout(job):
    try:
        raise TimeoutError("a health check")
    except TimeoutError:
        await step(job, "stop", fail, JobFailed("it is not running"))


async def second_choice_is_followed_by_an_error(job):
    try:
        await step(job, "resize live", fail, JobFailed("not supported"))
    except JobFailed as error:
        await succeed(job)
        raise OSError("the pool is full") from error


@pytest.mark.parametrize(
    ("handler", "situation"),
    [
        (nested_job_is_refused, S.FIRST_CHANGE_IS_REFUSED),
        (step_is_refused_after_another_timeout, S.FIRST_CHANGE_IS_REFUSED),
        (nested_job_times_out, S.FIRST_CHANGE_TIMES_OUT),
        (second_attempt_is_refused, S.FAILS_AFTER_A_CHANGE),
        (second_choice_is_followed_by_an_error, S.FAILS_AFTER_A_CHANGE),
    ],
)
def test_other_forms_of_a_failure_follow_the_same_table(jobs, start, handler, situation):
    ticket = worker.accept(jobs, "vm", "maintenance")
    with start({"maintenance": handler}, attempts=2):
        ending(jobs, "vm", ticket)
    assert_result(jobs, "vm", is_kept=keeps_vm(situation))
