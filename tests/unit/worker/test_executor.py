"""An asyncio worker keeps a job while a call of its handler runs in an executor."""

from __future__ import annotations

import asyncio
import multiprocessing
import socket
import threading
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor

import pytest

import distjob
from distjob import JobFailed, worker
from distjob.worker import aio, blocking, loop
from support.store_requests import raises
from support.wait import until
from support.workers import TIMEOUT, ending, nothing


async def in_a_task(step):
    await asyncio.gather(asyncio.to_thread(step), asyncio.Event().wait())


async def in_own_pool(step):
    pool, run = ThreadPoolExecutor(1), asyncio.get_running_loop().run_in_executor
    try:
        await asyncio.gather(run(pool, step), run(pool, step))  # the second one never starts
    finally:
        pool.shutdown(wait=False)


@pytest.mark.parametrize("run_step", [asyncio.to_thread, in_a_task, in_own_pool])
def test_stop_keeps_the_job_until_its_thread_has_ended(
    jobs, settings, monkeypatch, caplog, run_step
):
    monkeypatch.setattr(loop, "STOP_WAIT", 0.01)
    looks, real = [], loop.Worker._vms_with_work
    monkeypatch.setattr(loop.Worker, "_vms_with_work", lambda self: looks.append(1) or real(self))
    ticket, states, started = worker.accept(jobs, "vm", "backup"), [], threading.Event()

    def step():
        started.set()
        until(lambda: "stops once the handlers for 'vm'" in caplog.text and len(looks) > 5)
        states.append(worker.outcome(jobs, "vm", ticket).state)

    async def serve():
        async with distjob.aio.connect(settings) as client:
            await aio.run(client, {"backup": lambda _: run_step(step)})

    async def main():
        task = asyncio.create_task(serve())
        await asyncio.to_thread(started.wait, TIMEOUT)
        task.cancel()
        await asyncio.wait([task])
        assert "run_in_executor" not in vars(asyncio.get_running_loop())

    asyncio.run(main())
    assert states == ["running"]
    assert jobs.status("vm").long.awaits_worker
    assert "still work on" not in caplog.text


def test_close_after_a_second_cancellation_keeps_the_job_of_a_running_handler(
    jobs, settings, monkeypatch, caplog
):
    monkeypatch.setattr(loop, "STOP_WAIT", 0.01)
    worker.accept(jobs, "vm", "backup")
    started, may_return = threading.Event(), threading.Event()

    def step():
        started.set()
        may_return.wait(TIMEOUT)

    def finish():
        def look_and_finish():
            states.append(jobs.status("vm").long.awaits_worker)
            may_return.set()

        threading.Thread(target=look_and_finish).start()

    async def main():
        async with distjob.aio.connect(settings) as client:
            work = asyncio.create_task(
                aio.run(client, {"backup": lambda _: asyncio.to_thread(step)})
            )
            await asyncio.to_thread(started.wait, TIMEOUT)
            work.cancel()
            await asyncio.to_thread(until, lambda: "stops once" in caplog.text)
            work.cancel()
            await asyncio.wait([work])
        await client.close()
        states.append(await asyncio.to_thread(lambda: jobs.status("vm").long.awaits_worker))

    states = []
    with asyncio.Runner() as runner:
        runner.run(main())
        runner.get_loop().call_later(0.1, finish)  # after the runner has cancelled all tasks
    assert states == [False, False]
    assert jobs.status("vm").long.awaits_worker
    assert "threads or tasks still work on VM 'vm'" in caplog.text


def test_close_after_a_second_ctrl_c_keeps_the_job_of_a_running_handler(
    jobs, settings, monkeypatch
):
    worker.accept(jobs, "vm", "backup")
    started, may_return = threading.Event(), threading.Event()

    def handler(_job):
        started.set()
        may_return.wait(TIMEOUT)

    async def interrupt(threads, _seconds):
        threads._stopped.set()
        raise KeyboardInterrupt

    monkeypatch.setattr(blocking._Threads, "stop", interrupt)
    with pytest.raises(KeyboardInterrupt), distjob.connect(settings) as client:
        worker.run(client, {"backup": handler}, stop=started)
    client.close()
    assert not jobs.status("vm").long.awaits_worker
    may_return.set()
    until(lambda: jobs.status("vm").long.awaits_worker)
    until(lambda: client._state.store_closed)


@pytest.mark.parametrize("start", ["asyncio"], indirect=True)
def test_executor_calls_keep_their_results_and_errors(jobs, start):
    async def handler(_job):
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
            number = await asyncio.get_running_loop().run_in_executor(pool, abs, -7)
        await asyncio.to_thread(raises(JobFailed(await asyncio.to_thread(str, number))))

    start({"backup": handler})
    assert ending(jobs, "vm", worker.accept(jobs, "vm", "backup")) == ("failed", "JobFailed", "7")


@pytest.mark.parametrize("start", ["asyncio"], indirect=True)
@pytest.mark.parametrize(
    ("end", "is_awaited", "state"),
    [
        (TimeoutError, True, "done"),
        (JobFailed, True, "failed"),
        (None, True, "done"),
        (TimeoutError, False, "done"),
    ],
    ids=["retry", "failure", "return", "retry before the await"],
)
def test_job_neither_ends_nor_is_retried_while_its_thread_runs(
    jobs, start, caplog, end, is_awaited, state
):
    started, release, tasks = threading.Event(), threading.Event(), []

    def copy():
        started.set()
        release.wait()

    async def handler(_job):
        tasks.append(asyncio.create_task(asyncio.to_thread(copy)))
        await asyncio.to_thread(started.wait)
        if is_awaited:
            await asyncio.wait(tasks, timeout=0)
        if end and len(tasks) == 1:
            raise end

    ticket = worker.accept(jobs, "vm", "backup")
    start({"backup": handler, "save": nothing}, attempts=2)
    try:
        until(lambda: f"in threads have returned: {copy.__qualname__}" in caplog.text)
        assert ending(jobs, "later", worker.accept(jobs, "later", "save"))[0] == "done"
        assert (worker.outcome(jobs, "vm", ticket).state, len(tasks)) == ("running", 1)
    finally:
        release.set()
    assert ending(jobs, "vm", ticket)[0] == state


@pytest.mark.parametrize("start", ["asyncio"], indirect=True)
def test_background_thread_does_not_keep_the_job_of_a_handler_that_returns(jobs, start):
    started, release, tasks = threading.Event(), threading.Event(), []

    async def handler(_job):
        reader = asyncio.to_thread(lambda: started.set() or release.wait())
        tasks.append(asyncio.create_task(reader))
        await asyncio.to_thread(started.wait)

    start({"backup": handler})
    try:
        assert ending(jobs, "vm", worker.accept(jobs, "vm", "backup"))[0] == "done"
    finally:
        release.set()


@pytest.mark.parametrize("start", ["asyncio"], indirect=True)
def test_error_beside_a_thread_keeps_the_job_until_the_thread_has_ended(jobs, start):
    started, release = threading.Event(), threading.Event()

    async def handler(_job):
        async with asyncio.TaskGroup() as group:
            group.create_task(asyncio.to_thread(lambda: started.set() or release.wait()))
            await asyncio.to_thread(started.wait)
            raise OSError

    ticket = worker.accept(jobs, "vm", "backup")
    start({"backup": handler, "save": nothing}, attempts=1)
    try:
        assert started.wait(TIMEOUT)
        assert ending(jobs, "later", worker.accept(jobs, "later", "save"))[0] == "done"
        assert worker.outcome(jobs, "vm", ticket).state == "running"
    finally:
        release.set()
    assert ending(jobs, "vm", ticket)[0] == "failed"


@pytest.mark.parametrize("start", ["asyncio"], indirect=True)
@pytest.mark.parametrize("options", [{}, {"hold": 3600}], ids=["unlimited", "limited"])
def test_error_beside_a_dns_lookup_does_not_keep_the_job(jobs, start, monkeypatch, options):
    started, release, threads = threading.Event(), threading.Event(), []

    def look_up(*_):
        threads.append(threading.current_thread().name)
        started.set()
        release.wait()

    async def handler(_job):
        async with asyncio.TaskGroup() as group:
            group.create_task(asyncio.open_connection("hook.invalid", 443))
            await asyncio.to_thread(started.wait)
            raise OSError

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    start({"backup": handler}, attempts=1, **options)
    try:
        assert ending(jobs, "vm", worker.accept(jobs, "vm", "backup"))[0] == "failed"
    finally:
        release.set()
    # With a time limit, a lookup that hangs takes no thread of the default executor.
    assert threads[0].startswith("distjob-step") == bool(options)


@pytest.mark.parametrize("start", ["asyncio"], indirect=True)
@pytest.mark.second_tier
def test_threads_that_pass_the_time_limit_leave_the_default_executor_free(jobs, start):
    release, loops = threading.Event(), []

    async def handler(_job):
        loops.append(asyncio.get_running_loop())
        loops[0].set_default_executor(ThreadPoolExecutor(1))
        await asyncio.to_thread(release.wait)

    start({"backup": handler}, {"session": {"ttl": 5}}, attempts=1, hold=1)
    try:
        assert ending(jobs, "vm", worker.accept(jobs, "vm", "backup"))[0] == "given up"
        call = asyncio.run_coroutine_threadsafe(asyncio.to_thread(abs, -7), loops[0])
        assert call.result(TIMEOUT) == 7
    finally:
        release.set()
    until(lambda: not any(t.name.startswith("distjob-step") for t in threading.enumerate()))


@pytest.mark.parametrize("start", ["asyncio"], indirect=True)
def test_task_that_outlives_its_handler_can_use_threads(jobs, start):
    results, tasks, has_ended = [], [], asyncio.Event()

    async def later():
        await has_ended.wait()
        results.append(await asyncio.to_thread(abs, -7))

    async def first(_job):
        tasks.append(asyncio.create_task(later()))

    async def second(_job):
        has_ended.set()
        await tasks[0]

    start({"backup": first, "save": second}, attempts=1, hold=3600)
    for kind in "backup", "save":
        assert ending(jobs, "vm", worker.accept(jobs, "vm", kind))[0] == "done"
    assert results == [7]
