"""A step runs once, and later attempts get its result."""

from __future__ import annotations

import asyncio
import math
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import msgspec
import pytest

from distjob import BackendUnavailable, BadRequest, JobCancelled, JobFailed, RecordError, worker
from distjob._clients.internal import run_on_shard_of
from distjob.worker import aio, loop, results, stop
from distjob.worker.retry import retry
from support.store_requests import raises
from support.wait import until
from support.workers import (
    TIMEOUT,
    do,
    ending,
    in_thread,
    is_stopping,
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
    return partial(ending, jobs, "vm", worker.accept(jobs, "vm", "backup"))


class PoolFull(JobFailed):
    def __init__(self, pool, free):
        super().__init__(f"{pool} is full")
        self.free, self.connection = free, object()


def test_first_run_returns_what_a_replay_does(start, end):
    calls, seen = [], []

    def read(job):
        calls.append(job.phase)
        return {1: ("é\udc80", 2**70, 1.5, None)}

    async def handler(job):
        seen.append(repr(value := await step(job, "read", read, job)))
        value.clear()
        await step(job, "next", bool)
        assert len(seen) == 2

    start({"backup": handler})
    assert (end()[0], calls) == ("done", ["read"])
    assert seen == [repr({"1": ["é\udc80", 2**70, 1.5, None]})] * 2


def test_failure_is_raised_again_with_its_class_and_attributes(start, end):
    calls, seen = [], []

    def copy():
        calls.append(1)
        raise PoolFull("cold", 7)

    async def handler(job):
        try:
            await step(job, "copy", copy)
        except PoolFull as error:
            seen.append(vars(error))
            assert len(seen) == 2
            raise

    start({"backup": handler})
    assert (end(), calls, seen) == (("failed", "PoolFull", "cold is full"), [1], [{"free": 7}] * 2)


@pytest.mark.parametrize(
    ("value", "text"),
    [({1}, "not JSON"), (math.nan, "not JSON"), ("x" * 200_000, "store it elsewhere")],
    ids=["set", "nan", "large"],
)
def test_invalid_result_fails_the_job_without_a_second_run(start, end, value, text):
    calls = []

    async def handler(job):
        calls.append("attempt")
        try:
            await step(job, "read", lambda: calls.append("read") or value)
        finally:
            await step(job, "clean up", calls.append, "clean up")

    start({"backup": handler})
    assert (end()[:2], calls) == (("failed", "BadRequest"), ["attempt", "read", "clean up"])
    assert text in end()[2]


@pytest.mark.third_tier
def test_job_has_room_for_a_thousand_small_steps(start, end):
    async def handler(job):
        for _ in range(1000):
            await step(job, f"reboot {uuid.uuid4()}", lambda: {"path": "x" * 100})

    start({"backup": handler}, attempts=1)
    assert end()[0] == "done"


def test_full_job_starts_only_its_cleanup(start, end, monkeypatch):
    monkeypatch.setattr(results, "MAX_STORED", 10)
    calls = []

    async def handler(job):
        try:
            for name in "abc":
                await step(job, name, calls.append, name)
        finally:
            await step(job, "clean up", calls.append, "clean up")

    start({"backup": handler})
    assert "'c' was not started" in end()[2]
    assert calls == ["a", "b", "clean up"]


async def repeats_a_name(job):
    for _ in range(2):
        await step(job, "a", bool)


async def runs_two_at_once(job):
    if module_for(job) is aio:
        await asyncio.gather(step(job, "a", asyncio.Event().wait), step(job, "b", bool))
    with ThreadPoolExecutor() as pool:
        worker.step(job, "a", lambda: pool.submit(worker.step, job, "b", bool).result())


async def uses_the_other_api(job):
    (worker if module_for(job) is aio else aio).step(job, "a", bool)


@pytest.mark.parametrize(
    ("handler", "text"),
    [
        (repeats_a_name, "already called a step named 'a'"),
        (lambda job: step(job, "a", step, job, "b", bool), "nested or concurrent"),
        (runs_two_at_once, "nested or concurrent"),
        (uses_the_other_api, "has given to a handler"),
        (lambda job: step(job, "", bool), "must not be empty"),
        (lambda job: step(job, 7, bool), "name must be a str"),
        (lambda job: module_for(job).step(job, "a", nothing(job)), "without calling the function"),
        (lambda job: step(job, "a", lambda: (each for each in ())), "'a' is a generator"),
    ],
)
def test_misuse_is_explained(start, end, handler, text):
    start({"backup": handler}, attempts=1)
    assert end()[1] == "BadRequest"
    assert text in end()[2]


def test_job_is_not_done_while_a_step_runs_beside_its_handler(start, end, monkeypatch):
    started, has_returned, left, held = threading.Event(), threading.Event(), [], []
    sleep = loop.protocol.sleep

    def copy(job):
        started.set()
        has_returned.wait(TIMEOUT)
        held.append(not job.ended)

    async def copy_until_cancelled(job):
        try:
            await asyncio.to_thread(copy, job)
        finally:
            has_returned.set()

    def note_wait(seconds):
        if threading.current_thread().name == "distjob-handler":
            has_returned.set()
        return sleep(seconds)

    async def handler(job):
        if module_for(job) is aio:
            left.append(asyncio.create_task(step(job, "a", copy_until_cancelled, job)))
        else:
            threading.Thread(target=worker.step, args=(job, "a", copy, job)).start()
        await in_thread(job, started.wait, TIMEOUT)

    monkeypatch.setattr(loop.protocol, "sleep", note_wait)
    start({"backup": handler}, attempts=1)
    assert "returned during its step 'a'" in end()[2]
    assert held == [True]


def test_step_needs_a_worker(jobs):
    with jobs.begin_async("other", "backup") as job, pytest.raises(BadRequest, match="handler"):
        worker.step(job, "a", bool)


def test_unreadable_results_are_not_taken_for_none():
    with pytest.raises(RecordError, match="upgrade this worker"):
        results.decode(msgspec.Raw(b'{"steps": "e30="}'))


def test_given_up_job_keeps_its_steps_for_a_retry(jobs, start, end):
    calls = []

    async def handler(copy, job):
        await step(job, "snapshot", calls.append, "snapshot")
        try:
            await step(job, "copy", copy, job)
        finally:
            await step(job, "delete", calls.append, "delete")

    victim = start({"backup": partial(handler, until_aborted)})
    until(lambda: running(jobs))
    victim.kill()
    start({"backup": partial(handler, nothing)}, attempts=1)
    assert (end()[0], calls) == ("given up", ["snapshot"])
    until(lambda: jobs.status("vm").long.left)
    run_on_shard_of(jobs, "vm", partial(retry, vm="vm"))
    assert (end()[0], calls) == ("done", ["snapshot", "delete"])


# -- stops -------------------------------------------------------------------------------------


def deploy_during(start, function, calls):
    """Stop a worker in the first of two steps, and start another worker."""
    started = threading.Event()

    async def first(job):
        calls.append("first")
        if not started.is_set():
            started.set()
            await function(job)

    async def handler(job):
        await step(job, "first", first, job)
        await step(job, "second", calls.append, "second")

    with start({"backup": handler}):
        assert started.wait(TIMEOUT)
    calls.append("deploy")
    start({"backup": handler})


def test_stop_lets_a_short_step_finish_and_starts_no_other(start, end, monkeypatch):
    monkeypatch.setattr(stop, "STEP_GRACE", TIMEOUT)

    async def short(job):
        while not is_stopping(job):
            await do(job.wait_abort(0.01))
        await do(job.wait_abort(0.15))
        await do(job.set_progress(1))

    deploy_during(start, short, calls := [])
    assert (end()[0], calls) == ("done", ["first", "deploy", "second"])


def test_stop_retries_the_write_of_a_result(start, end, monkeypatch):
    monkeypatch.setattr(stop, "STEP_GRACE", TIMEOUT)
    update = loop.protocol.update

    def fails_once(*_args, **_fields):
        monkeypatch.setattr(loop.protocol, "update", update)
        raise BackendUnavailable("down")

    async def short(job):
        await in_thread(job, until, lambda: is_stopping(job))
        monkeypatch.setattr(loop.protocol, "update", fails_once)
        monkeypatch.setattr(job._attempt, "_after_handler", do)  # which would write it too

    deploy_during(start, short, calls := [])
    assert (end()[0], calls) == ("done", ["first", "deploy", "second"])


@pytest.mark.second_tier
def test_stop_stores_a_step_that_it_cannot_interrupt(start, end, monkeypatch, caplog):
    monkeypatch.setattr(stop, "STEP_GRACE", 0.0)
    monkeypatch.setattr(aio, "RETURN_GRACE", TIMEOUT)
    monkeypatch.setattr(loop, "STOP_WAIT", 2.0)

    async def copy(job):
        await in_thread(job, until, lambda: "the worker stops once" in caplog.text)
        if module_for(job) is aio:
            await asyncio.sleep(0.1)

    deploy_during(start, copy, calls := [])
    assert (end()[0], calls) == ("done", ["first", "deploy", "second"])


async def ignores_the_stop(job):
    with suppress(JobCancelled, asyncio.CancelledError):
        await do(job.wait_abort())


async def fails_at_the_stop(job):
    await ignores_the_stop(job)
    raise JobFailed("interrupted")


@pytest.mark.parametrize("function", [until_aborted, ignores_the_stop, fails_at_the_stop])
def test_step_that_a_stop_interrupts_runs_again(start, end, monkeypatch, function):
    monkeypatch.setattr(stop, "STEP_GRACE", 0.0)
    deploy_during(start, function, calls := [])
    assert (end()[0], calls) == ("done", ["first", "deploy", "first", "second"])


def test_job_is_not_done_if_its_handler_catches_the_stop_of_a_step(jobs, start, monkeypatch):
    monkeypatch.setattr(stop, "STEP_GRACE", 0.0)

    async def handler(job):
        with suppress(JobCancelled, asyncio.CancelledError):
            await step(job, "copy", until_aborted, job)

    with start({"backup": handler}):
        until(lambda: running(jobs))
    assert jobs.status("vm").long.awaits_worker


def test_cleanup_after_a_stop_can_use_its_lease(jobs, start):
    calls = []

    async def handler(job):
        try:
            await until_aborted(job)
        finally:
            job.check()
            await do(job.set_progress(1))
            await do((await do(job.nested())).end())
            calls.append("cleanup")

    with start({"backup": handler}):
        until(lambda: running(jobs))
    assert calls == ["cleanup"]


@on_asyncio
def test_result_is_stored_if_a_timeout_cancels_its_write(start, end, monkeypatch):
    calls, update = [], loop.protocol.update

    def cancelled_once(*args, **fields):
        if "steps" in fields:
            monkeypatch.setattr(loop.protocol, "update", update)
            return raises(asyncio.CancelledError())()
        return update(*args, **fields)

    monkeypatch.setattr(loop.protocol, "update", cancelled_once)
    start({"backup": lambda job: step(job, "a", calls.append, "a")})
    assert (end()[0], calls) == ("done", ["a"])
