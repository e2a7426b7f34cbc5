"""A handler learns of a stop and of the loss of its lease."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import Future

import pytest

import distjob
from distjob import JobCancelled, LeaseLost, worker
from distjob.worker import aio, protocol

WAIT = 30


@pytest.fixture(autouse=True)
def ticket(jobs):
    return worker.accept(jobs, "vm", "backup")


def error_of(client, handler):
    """Run ``handler(job, stop)`` once in a blocking worker, and return the type of its error."""
    stop, result = threading.Event(), Future()

    def call(job):
        try:
            result.set_result(handler(job, stop))
        except distjob.DistjobError as error:
            result.set_exception(error)
        finally:
            stop.set()

    worker.run(client, {"backup": call}, stop=stop)
    return type(result.exception(WAIT))


CALLS = {
    "check": lambda job: job.check(),
    "long libvirt call": lambda job: (job._check_in_any_thread(), job._owner.check_stop()),
    "set_progress": lambda job: job.set_progress(1),
    "nested": lambda job: job.nested().end(),
    "add_limits": lambda job: job.add_limits({"host": 1}),
    "delegate": lambda job: worker.delegate(job, "save", {}),
}


@pytest.mark.parametrize("call", CALLS)
def test_blocking_call_raises_after_a_stop(other, call):
    assert error_of(other, lambda job, stop: (stop.set(), CALLS[call](job))) is JobCancelled


@pytest.mark.parametrize("call", CALLS)
def test_blocking_call_raises_after_the_lease_is_lost(jobs, other, call):
    def handler(job, _stop):
        job.on_lost((lost := threading.Event()).set)
        jobs.evict("vm", [job.ticket], reason="stuck")
        lost.wait(WAIT)
        CALLS[call](job)

    assert error_of(other, handler) is LeaseLost


def test_check_that_asks_finds_that_the_store_has_lost_the_job(jobs, other):
    def handler(job, _stop):
        store = jobs._store
        store.commit("vm", store.read("vm").version, None, jobs._state.session.id, ())
        job.check(ask=True)

    assert error_of(other, handler) is LeaseLost


def test_stop_interrupts_a_round_of_delegate(jobs, other, monkeypatch):
    def handler(job, stop, real=protocol.look_up):
        monkeypatch.setattr(protocol, "look_up", lambda *a: stop.set() or real(*a))
        worker.delegate(job, "save", dict.fromkeys("ab"))

    assert error_of(other, handler) is JobCancelled
    assert jobs.status("b").idle


def test_handlers_own_event_cancels_its_call(other):
    (cancel := threading.Event()).set()
    assert error_of(other, lambda job, _: job.nested(cancel=cancel).end()) is JobCancelled


def test_ctrl_c_interrupts_a_blocking_handler_and_detaches_its_job(jobs, other, monkeypatch):
    started = threading.Event()

    def interrupt(*_):
        started.wait(WAIT)
        raise KeyboardInterrupt

    monkeypatch.setattr(worker.blocking._Threads, "wait", interrupt)
    with pytest.raises(KeyboardInterrupt):
        worker.run(other, {"backup": lambda job: (started.set(), job.wait_abort())})
    assert jobs.status("vm").long.awaits_worker


def test_coroutine_that_a_blocking_handler_returns_does_not_count_as_done(jobs, other, ticket):
    stop = threading.Event()
    worker.run(other, {"backup": lambda _: stop.set() or asyncio.sleep(0)}, stop=stop)
    assert worker.outcome(jobs, "vm", ticket).state == "waiting"


@pytest.mark.parametrize("start", ["asyncio"], indirect=True)
def test_asyncio_handler_that_is_no_coroutine_fails(jobs, start, ticket):
    start({"backup": lambda _: None}, attempts=1)
    assert worker.outcome(jobs, "vm", ticket, wait=WAIT).error == "BadRequest"


@pytest.mark.parametrize("start", ["asyncio"], indirect=True)
def test_asyncio_handler_is_cancelled_when_its_lease_is_lost(jobs, start):
    cancelled = threading.Event()

    async def handler(job):
        try:
            await asyncio.to_thread(jobs.evict, "vm", [job.ticket], reason="stuck")
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            cancelled.set()
            raise

    start({"backup": handler})
    assert cancelled.wait(WAIT)


def test_asyncio_handler_does_not_start_after_a_stop_during_the_first_write(settings, monkeypatch):
    calls, update = [], protocol.update

    async def main():
        def stop_and_update(*arguments):
            if not task.cancelling():
                task.cancel()
            return update(*arguments)

        monkeypatch.setattr(protocol, "update", stop_and_update)
        async with distjob.aio.connect(settings) as client:
            task = asyncio.create_task(aio.run(client, {"backup": calls.append}))
            await asyncio.wait([task])

    asyncio.run(main())
    assert calls == []


def test_stop_does_not_cancel_the_cleanup_of_a_handler_that_is_already_cancelled(settings):
    cleaned = []

    async def main():
        async def handler(_job):
            asyncio.current_task().cancel()
            try:
                await asyncio.Event().wait()
            finally:
                task.cancel()
                for _ in range(20):
                    await asyncio.sleep(0)
                cleaned.append(True)

        async with distjob.aio.connect(settings) as client:
            task = asyncio.create_task(aio.run(client, {"backup": handler}))
            await asyncio.wait([task])

    asyncio.run(main())
    assert cleaned


def test_handler_that_is_cancelled_before_its_worker_has_stopped_uses_no_attempt(
    settings, jobs, ticket, monkeypatch
):
    """``asyncio.run`` cancels all tasks at its end, and the worker's task may be the slowest."""
    stop = aio._Tasks.stop

    async def late_stop(runtime, seconds):
        await asyncio.gather(*runtime._attempts)
        await stop(runtime, seconds)

    async def main():
        async def handler(_job):
            task.cancel()
            raise asyncio.CancelledError

        async with distjob.aio.connect(settings) as client:
            task = asyncio.create_task(aio.run(client, {"backup": handler}))
            await asyncio.wait([task])

    monkeypatch.setattr(aio._Tasks, "stop", late_stop)
    asyncio.run(main())
    assert jobs.status("vm").long.accepted == distjob.Acceptance(ticket, interrupted=True)
