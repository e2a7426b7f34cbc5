"""A step in ``finally`` runs at the job's end, and no attempt continues the work after it."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import pytest

import distjob
from distjob import JobFailed, worker
from distjob.rules.optional_formats.work_labels import CALL, with_own_labels
from distjob.worker import aio, attempt, loop, protocol, stop
from distjob.worker.delegation import Delegation
from distjob.worker.replay import Caller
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
def end(jobs, monkeypatch):
    """Accept a job, and return a function that waits for its end."""
    monkeypatch.setattr(stop, "STEP_GRACE", 0.0)
    return partial(ending, jobs, "vm", worker.accept(jobs, "vm", "backup"))


class Backup:
    """A handler whose points run the next of their ``actions``: a function or an exception."""

    def __init__(self, **actions):
        self.actions, self.calls, self.is_parked = actions, [], threading.Event()

    async def at(self, job, point):
        if not self.actions.get(point):
            return
        if (action := self.actions[point].pop(0)) == "park":
            self.is_parked.set()
            await do(job.wait_abort())
        elif isinstance(action, BaseException):
            raise action
        else:
            await action(job)

    def step(self, job, name):
        return step(job, name, lambda: self.calls.append(name) or self.at(job, name))

    async def __call__(self, job):
        await self.at(job, "top")
        await self.step(job, "snapshot")
        try:
            await self.at(job, "before_copy")
            await self.step(job, "copy")
            await self.at(job, "after_copy")
        finally:
            await self.step(job, "delete")


@pytest.mark.parametrize("point", ["before_copy", "copy", "after_copy"])
@pytest.mark.parametrize("event", ["error", "stop", "kill"])
def test_cleanup_waits_for_the_next_attempt(start, end, point, event):
    backup = Backup(**{point: [OSError() if event == "error" else "park"]})
    first = start({"backup": backup})
    if event != "error":
        assert backup.is_parked.wait(TIMEOUT)
        getattr(first, event)()
        start({"backup": backup})
    assert end()[0] == "done"
    assert backup.calls == ["snapshot", *["copy"] * (1 + (point == "copy")), "delete"]


def test_cleanup_follows_the_last_attempts_error(start, end):
    start({"backup": (backup := Backup(copy=[OSError("a"), OSError("b")]))}, attempts=2)
    assert end() == ("failed", "OSError", "b")
    assert backup.calls == ["snapshot", "copy", "copy", "delete"]


@pytest.mark.parametrize("point", ["before_copy", "copy", "after_copy"])
@pytest.mark.parametrize("error", [JobFailed, OSError])
@pytest.mark.parametrize("event", ["stop", "kill"])
def test_error_returns_after_an_interrupted_cleanup(jobs, start, end, point, error, event):
    backup = Backup(**{point: [error("full")]}, delete=["park"])
    first = start({"backup": backup}, attempts=1)
    assert backup.is_parked.wait(TIMEOUT)
    getattr(first, event)()
    backup.calls.clear()
    start({"backup": backup})
    assert (end()[0], end()[2][-4:], backup.calls) == ("failed", "full", ["delete"])
    public = worker.outcome(jobs, *end.args[1:]).public_reason
    assert public == ("full" if error is JobFailed else None)


def test_job_is_given_up_if_its_last_attempt_does_not_reach_the_cleanup(start, end):
    start({"backup": (backup := Backup(top=[nothing, OSError()], copy=[OSError()]))}, attempts=2)
    assert (end()[0], backup.calls) == ("given up", ["snapshot", "copy"])


def test_last_error_after_the_replayed_steps_runs_the_cleanup(start, end):
    start({"backup": (backup := Backup(after_copy=[OSError(), OSError()]))}, attempts=2)
    assert (end()[0], backup.calls) == ("failed", ["snapshot", "copy", "delete"])


@pytest.mark.parametrize("error", [distjob.BackendUnavailable, distjob.OutcomeUnknown])
def test_error_of_the_store_in_the_last_attempt_runs_no_cleanup(start, end, error):
    start({"backup": (backup := Backup(copy=[error("down")]))}, attempts=1)
    assert (end()[0], backup.calls) == ("given up", ["snapshot", "copy"])


def test_last_error_in_the_handlers_own_phase_runs_no_cleanup(start, end):
    backup = Backup()

    async def handler(job):
        try:
            await do(job.set_phase("copy"))
            raise OSError
        finally:
            await backup.step(job, "delete")

    start({"backup": handler}, attempts=1)
    assert (end()[0], backup.calls) == ("given up", [])


def test_last_error_during_a_libvirt_call_runs_no_cleanup(start, end):
    async def begin_call(job):
        await do(job.set_labels(with_own_labels({}, {CALL: "virDomainBackupBegin"})))
        raise OSError

    start({"backup": (backup := Backup(after_copy=[begin_call]))}, attempts=1)
    assert (end()[0], backup.calls) == ("given up", ["snapshot", "copy"])


def test_no_cleanup_starts_after_a_stop_that_has_interrupted_nothing(start, end, monkeypatch):
    async def work(job):
        backup.is_parked.set()
        await in_thread(job, until, lambda: is_stopping(job))

    monkeypatch.setattr(stop, "STEP_GRACE", TIMEOUT)
    with start({"backup": (backup := Backup(copy=[work]))}):
        assert backup.is_parked.wait(TIMEOUT)
    assert backup.calls == ["snapshot", "copy"]
    start({"backup": backup})
    assert (end()[0], backup.calls[2:]) == ("done", ["delete"])


@pytest.mark.parametrize(
    ("kind", "writes"),
    [("no abort", 3), ("work", 1), ("marked", 3), ("other caller", 3), ("resumed", 1)],
)
def test_after_an_abort_only_a_new_cleanup_waits_for_the_replicas(
    start, end, monkeypatch, kind, writes
):
    """The replicas fail to confirm two writes in a row. A fail-over could lose such a write."""
    store_steps, phases, seen = Delegation.store_steps, [], []

    def unconfirmed_twice(*arguments, phase, **options):
        yield from store_steps(*arguments, phase=phase, **options)
        phases.append(phase)
        if phase and len(phases) <= 2:
            raise distjob.OutcomeUnknown("the replicas lag behind")

    async def handler(job):
        if kind == "resumed":
            await do(job.set_phase("step"))
        if kind != "no abort":
            await do(job._parent.abort("vm"))
            await do(job.wait_abort())
        caller = Caller(None, kind != "other caller", is_marked=kind in ("marked", "resumed"))
        await job._attempt.steps.run("step", lambda: do(seen.append(len(phases))), caller)

    monkeypatch.setattr(attempt, "RETRY_INTERVAL", 0.0)
    monkeypatch.setattr(Delegation, "store_steps", unconfirmed_twice)
    start({"backup": handler})
    assert (end()[0], seen) == ("done", [writes])


@pytest.mark.parametrize("is_aborted", [False, True])
def test_step_delegates_only_once_the_replicas_know_of_it(start, end, monkeypatch, is_aborted):
    update, accept, writes, seen = protocol.update, protocol.accept_unless_found, [], []

    def unconfirmed_twice(*arguments, **fields):
        yield from update(*arguments, **fields)
        if "delegated" in fields:
            writes.append(fields)
            if len(writes) <= 2:
                raise distjob.OutcomeUnknown("the replicas lag behind")

    async def handler(job):
        if is_aborted:
            await do(job._parent.abort("vm"))
            await do(job.wait_abort())
        delegate = partial(module_for(job).delegate, job, "start", {"guest": None})
        await step(job, "start all", delegate, cleanup=is_aborted)

    monkeypatch.setattr(protocol, "update", unconfirmed_twice)
    monkeypatch.setattr(
        protocol, "accept_unless_found", lambda *a: seen.append(len(writes)) or accept(*a)
    )
    start({"backup": handler, "start": nothing})
    assert (end()[0], seen[0]) == ("done", 3)


@on_asyncio
@pytest.mark.parametrize(("error", "state"), [(JobFailed, "failed"), (OSError, "given up")])
def test_no_cleanup_runs_beside_a_delegated_job(jobs, start, end, error, state):
    """A failure aborts that job first. After another error it goes on, so no cleanup starts."""
    seen = []

    async def handler(job):
        await step(job, "snapshot", list)
        call = asyncio.create_task(aio.delegate(job, "start", {"guest": None}))
        try:
            await asyncio.to_thread(until, lambda: "guest" in running(jobs))
            raise error
        finally:
            call.cancel()
            await asyncio.wait([call])
            await step(job, "delete", asyncio.to_thread, lambda: seen.append(running(jobs)))

    start({"backup": handler, "start": until_aborted}, attempts=1)
    assert (end()[0], seen) == (state, [[]] if state == "failed" else [])


def test_abort_retries_a_cleanup_that_has_failed(jobs, start, end):
    start({"backup": (backup := Backup(copy=[until_aborted], delete=[OSError()]))})
    until(lambda: running(jobs))
    jobs.abort("vm")
    assert (end()[0], backup.calls) == ("aborted", ["snapshot", "copy", "delete", "delete"])


def test_abort_between_two_attempts_runs_the_cleanup(jobs, start, end, monkeypatch):
    backup = Backup(copy=[OSError(), OSError()])

    async def handler(job):
        await do(job.add_limits({"pool": 1}))
        await backup(job)

    monkeypatch.setattr(loop, "backoff", lambda accepted: 3600 * accepted.attempts)
    with start({"backup": handler}):
        until(lambda: jobs.status("vm").long.accepted.error)
    jobs.abort("vm")
    monkeypatch.setattr(loop, "backoff", lambda _: 0)
    start({"backup": handler})
    assert (end()[0], backup.calls[-1]) == ("aborted", "delete")


def test_abort_just_after_a_refused_cleanup_does_not_skip_it(jobs, start, end):
    backup = Backup(copy=[OSError(), OSError()])

    async def handler(job):
        try:
            await backup(job)
        finally:
            await backup.at(job, "exit")

    backup.actions["exit"] = ["park"]
    start({"backup": handler})
    assert backup.is_parked.wait(TIMEOUT)
    jobs.abort("vm")
    assert (end()[0], backup.calls[-1]) == ("aborted", "delete")


@pytest.mark.parametrize("answer", [bool, raises(JobFailed()), "a step"])
def test_handler_cannot_go_on_after_a_refused_cleanup(start, end, answer):
    backup = Backup(before_copy=[OSError()])

    async def handler(job):
        with suppress(OSError):
            return await backup(job)
        return await backup.step(job, "report") if answer == "a step" else answer()

    start({"backup": handler})
    assert (end()[0], backup.calls) == ("done", ["snapshot", "copy", "delete"])


def test_no_step_follows_a_caught_error_of_a_step(start, end, caplog):
    backup = Backup(copy=[OSError()])

    async def handler(job):
        with suppress(OSError):
            await backup.step(job, "copy")
        await backup.step(job, "delete")

    start({"backup": handler})
    assert (end()[0], backup.calls) == ("done", ["copy", "copy", "delete"])
    assert "catch it inside a step" in caplog.text


def test_error_that_the_handler_makes_a_failure_is_not_retried(start, end):
    backup = Backup(copy=[OSError()])

    async def handler(job):
        try:
            await backup.step(job, "copy")
        except OSError as error:
            raise JobFailed("full") from error
        finally:
            await backup.step(job, "delete")

    start({"backup": handler})
    assert (end(), backup.calls) == (("failed", "JobFailed", "full"), ["copy", "delete"])


@on_asyncio
def test_shielded_cleanup_waits_for_the_next_attempt(start, end):
    backup = Backup(top=[OSError()])

    async def handler(job):
        try:
            await backup.at(job, "top")
            await backup.step(job, "copy")
        finally:
            await asyncio.shield(backup.step(job, "delete"))

    start({"backup": handler})
    assert (end()[0], backup.calls) == ("done", ["copy", "delete"])


@on_asyncio
@pytest.mark.parametrize("point", ["before_copy", "copy"])
@pytest.mark.parametrize("stopped_in", [None, "delete", "report"])
def test_own_timeout_runs_the_cleanup_and_a_fallback(start, end, point, stopped_in):
    timeouts = []

    async def expire(job):
        timeouts[0].reschedule(0)
        await job.wait_abort()

    async def handler(job):
        try:
            async with asyncio.timeout(None) as timeout:
                timeouts.append(timeout)
                await backup(job)
        except TimeoutError:
            await backup.step(job, "report")
            raise

    backup = Backup(**{point: [expire], str(stopped_in): ["park"]})
    if stopped_in:
        with start({"backup": handler}):
            assert backup.is_parked.wait(TIMEOUT)
        backup.calls.pop()
    start({"backup": handler})
    assert (end()[:2], len(timeouts)) == (("failed", "TimeoutError"), 1 + bool(stopped_in))
    assert backup.calls == ["snapshot", *["copy"] * (point == "copy"), "delete", "report"]


def deploy_when_parked(start, backup, handler):
    with start({"backup": handler}):
        assert backup.is_parked.wait(TIMEOUT)
    start({"backup": handler}, attempts=2)


@pytest.mark.parametrize(("stopped_in", "state"), [("undo", "given up"), ("enable", "failed")])
def test_job_is_not_done_after_its_rollback(start, end, stopped_in, state):
    backup = Backup(check=[JobFailed("broken")], **{stopped_in: ["park"]})

    async def handler(job):
        try:
            await backup.at(job, "check")
        except JobFailed:
            await backup.step(job, "undo")
            raise
        finally:
            if stopped_in == "enable":
                await backup.step(job, "enable")

    deploy_when_parked(start, backup, handler)
    why = " -- errors: the handler has not reached its step 'undo'" * (state == "given up")
    assert end() == (state, "JobFailed", f"broken{why}")


def test_no_work_follows_a_cleanup_whose_phase_a_fail_over_has_lost(start, end, monkeypatch):
    show = loop.Attempt.show_step
    monkeypatch.setattr(
        loop.Attempt, "show_step", lambda self, name: do(name == "delete" or show(self, name))
    )
    backup = Backup(before_copy=[JobFailed()], delete=["park"])
    deploy_when_parked(start, backup, backup)
    assert (end()[0], backup.calls) == ("failed", ["snapshot", "delete", "delete"])


def test_caught_error_of_the_last_attempt_is_stored_before_the_next_step(start, end):
    backup = Backup(copy=[OSError()], delete=["park"])

    async def handler(job):
        with suppress(OSError, JobFailed):
            await backup.step(job, "copy")
        await backup.step(job, "delete")

    with start({"backup": handler}, attempts=1):
        assert backup.is_parked.wait(TIMEOUT)
    start({"backup": handler})
    assert (end()[0], backup.calls) == ("done", ["copy", "delete", "delete"])


def test_job_is_given_up_if_its_last_attempt_fails_after_a_refused_cleanup(start, end):
    async def handler(job):
        with suppress(distjob.BackendUnavailable):
            await Backup(copy=[distjob.BackendUnavailable("down")])(job)
        raise JobFailed

    start({"backup": handler}, attempts=1)
    assert end()[0] == "given up"


def test_interrupted_cleanup_runs_again_if_it_has_set_a_phase(jobs, start, end):
    backup = Backup(check=[JobFailed("broken")], enable=[until_aborted])

    async def handler(job):
        try:
            await backup.at(job, "check")
        except JobFailed:
            await backup.step(job, "undo")
            raise
        finally:
            await backup.step(job, "enable")

    with start({"backup": handler}):
        until(lambda: running(jobs))
    start({"backup": handler})
    assert (end()[0], backup.calls) == ("failed", ["undo", "enable", "enable"])


def test_group_of_stored_errors_is_not_retried(start, end):
    attempts = []

    async def handler(job):
        attempts.append(job.accepted.attempts)
        try:
            await step(job, "read", set)
        except distjob.BadRequest as error:
            raise ExceptionGroup("tasks", [error]) from None

    start({"backup": handler})
    assert (end()[0], attempts) == ("failed", [1])


@pytest.mark.parametrize(("errors", "expected"), [([JobFailed()], 1), ([OSError(), OSError()], 2)])
def test_error_that_is_converted_after_a_rollback_is_not_retried(start, end, errors, expected):
    backup, attempts = Backup(copy=list(errors)), []

    async def handler(job):
        attempts.append(job.accepted.attempts)
        try:
            try:
                await backup.step(job, "copy")
            except (JobFailed, OSError) as error:
                await backup.step(job, "undo")
                raise RuntimeError("rolled back") from error
        finally:
            await backup.step(job, "delete")

    start({"backup": handler}, attempts=2)
    assert (end(), len(attempts)) == (("failed", "RuntimeError", "rolled back"), expected)
    assert backup.calls[-2:] == ["undo", "delete"]


@pytest.mark.parametrize("point", ["undo", "after_undo"])
def test_new_error_of_a_rollback_is_retried_although_it_names_a_stored_cause(start, end, point):
    backup, attempts = Backup(copy=[JobFailed("full")], **{point: [OSError()]}), []

    async def handler(job):
        attempts.append(job.accepted.attempts)
        try:
            await backup.step(job, "copy")
        except JobFailed as error:
            try:
                await backup.step(job, "undo")
                await backup.at(job, "after_undo")
            except OSError:
                raise RuntimeError("not rolled back") from error
            raise

    start({"backup": handler})
    assert (end(), len(attempts)) == (("failed", "JobFailed", "full"), 2)


def test_error_of_a_library_between_two_cleanups_is_retried(start, end):
    async def request(_job):
        raise ConnectionError from None  # as httpx does

    backup = Backup(copy=[JobFailed("full")], between=[request])

    async def handler(job):
        try:
            await backup.step(job, "copy")
        except JobFailed:
            await backup.step(job, "undo")
            await backup.at(job, "between")
            await backup.step(job, "delete")
            raise

    start({"backup": handler})
    assert (end(), backup.calls) == (("failed", "JobFailed", "full"), ["copy", "undo", "delete"])


def test_error_that_is_converted_before_any_cleanup_is_retried(start, end):
    backup, is_ready = Backup(fast=[JobFailed()]), iter((False, True))

    async def handler(job):
        try:
            await backup.step(job, "fast")
        except JobFailed as error:
            if not next(is_ready):
                raise RuntimeError("the fallback is not ready") from error
            await backup.step(job, "slow")

    start({"backup": handler})
    assert (end()[0], backup.calls) == ("done", ["fast", "slow"])


def test_cleanup_is_retried_if_the_handler_replaces_its_caught_error(start, end):
    backup = Backup(copy=[JobFailed()], undo=[OSError()])

    async def handler(job):
        try:
            await backup.step(job, "copy")
        except JobFailed as error:
            with suppress(OSError):
                await backup.step(job, "undo")
            raise RuntimeError("rolled back") from error

    start({"backup": handler})
    assert (end()[0], backup.calls) == ("failed", ["copy", "undo", "undo"])


def test_error_that_is_its_own_cause_fails_the_job(start, end):
    async def handler(job):
        error = RuntimeError("cycle")
        raise error from error

    start({"backup": handler}, attempts=2)
    assert end() == ("failed", "RuntimeError", "cycle")


def test_handled_failure_does_not_return_in_later_steps(start, end):
    backup = Backup(check=[JobFailed("no volume")], copy=["park"])

    async def handler(job):
        try:
            await backup.at(job, "check")
        except JobFailed:
            await backup.step(job, "create")
        await backup(job)

    deploy_when_parked(start, backup, handler)
    assert end()[0] == "done"


def test_last_attempts_timeout_is_replayed_as_one(start, end):
    backup = Backup(wait=[TimeoutError()] * 5, destroy=["park"])

    async def handler(job):
        try:
            await backup.step(job, "wait")
        except TimeoutError:
            await backup.step(job, "destroy")

    with start({"backup": handler}):
        assert backup.is_parked.wait(TIMEOUT)
    start({"backup": handler})
    assert end()[0] == "done"


def test_no_work_follows_a_cleanup_in_another_task_or_thread(start, end):
    backup = Backup(top=[OSError()])

    async def clean_up(job):
        await backup.step(job, "delete")

    async def handler(job):
        try:
            await backup.at(job, "top")
            await backup.step(job, "copy")
        finally:
            if module_for(job) is aio:
                await asyncio.shield(clean_up(job))
            else:
                with ThreadPoolExecutor() as pool:
                    pool.submit(worker.step, job, "delete", backup.calls.append, "delete")

    start({"backup": handler})
    assert (end()[:2], backup.calls) == (("failed", "BadRequest"), ["delete"])


def test_abort_retries_a_cleanup_that_follows_no_error(jobs, start, end):
    start({"backup": (backup := Backup(copy=["park"], delete=[OSError()]))})
    assert backup.is_parked.wait(TIMEOUT)
    jobs.abort("vm")
    assert (end()[0], backup.calls) == ("done", ["snapshot", "copy", "delete", "delete"])


def test_abort_retries_an_inner_cleanup_before_the_outer_one(jobs, start, end):
    backup = Backup(copy=[until_aborted], delete=[OSError()])

    async def handler(job):
        try:
            await backup(job)
        finally:
            await backup.step(job, "enable")

    start({"backup": handler})
    until(lambda: running(jobs))
    jobs.abort("vm")
    assert (end()[0], backup.calls[2:]) == ("aborted", ["delete", "delete", "enable"])


def test_step_that_is_deferred_for_permits_has_no_result(jobs, start, end, monkeypatch):
    async def take(job):
        with suppress(distjob.JobCancelled, asyncio.CancelledError):
            await do(job.add_limits({"pool": 1}))

    monkeypatch.setattr(loop.Pool, "start_waiting", lambda *_, **__: False)
    with jobs.acquire("pool"):
        start({"backup": (backup := Backup(copy=[take]))})
        assert (end()[0], backup.calls) == ("done", ["snapshot", "copy", "copy", "delete"])


def test_step_that_has_lost_its_lease_has_no_result(start, end):
    async def lose(job):
        job._runner.state.holdings.set_hold_limit(job._held, 0.0)

    start({"backup": (backup := Backup(copy=[lose]))})
    assert (end()[0], backup.calls) == ("done", ["snapshot", "copy", "copy", "delete"])


@on_asyncio
def test_cleanup_after_a_timeout_waits_for_the_steps_thread(start, end):
    has_cleaned_up, overlaps = threading.Event(), []

    def copy(expire):
        expire()
        overlaps.append(has_cleaned_up.wait(0.3))

    async def handler(job):
        call = asyncio.get_running_loop().call_soon_threadsafe
        try:
            async with asyncio.timeout(None) as timeout:
                await step(
                    job, "copy", asyncio.to_thread, copy, partial(call, timeout.reschedule, 0)
                )
        finally:
            await step(job, "delete", has_cleaned_up.set)

    start({"backup": handler})
    assert (end()[:2], overlaps) == (("failed", "TimeoutError"), [False])


@on_asyncio
def test_stop_cancels_a_handler_that_has_ignored_a_cancellation(jobs, start, monkeypatch):
    async def handler(job):
        asyncio.current_task().cancel()
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(0)
        await until_aborted(job)

    monkeypatch.setattr(aio, "CLEANUP_GRACE", 0.0)
    with start({"backup": handler}):
        until(lambda: running(jobs))
    assert jobs.status("vm").long.accepted.interrupted


def run_until(settings, handler, condition):
    """Run a worker until ``condition`` returns, and then let `asyncio.run` cancel all tasks."""

    async def serve():
        async with distjob.aio.connect(settings) as client:
            await aio.run(client, {"backup": handler})

    async def main():
        task = asyncio.create_task(serve())
        await asyncio.to_thread(condition)
        return task

    asyncio.run(main())


@on_asyncio
def test_end_of_the_event_loop_is_no_timeout_of_the_handler(jobs, start):
    seen = []

    async def copy(job):
        # `asyncio.run` cancels all tasks, and the handler's can be the first that continues.
        asyncio.get_running_loop().call_soon(running_worker._task.cancel)
        [attempt] = (each for each in asyncio.all_tasks() if each.get_name() == "distjob-attempt")
        attempt.cancel()
        try:
            await asyncio.sleep(0)
        finally:
            seen.append(job._owner.is_handing_on)

    running_worker = start({"backup": (backup := Backup(top=["park"], copy=[copy]))})
    assert backup.is_parked.wait(TIMEOUT)
    jobs.abort("vm")
    running_worker.result.result(TIMEOUT)
    assert (backup.calls, seen) == (["snapshot", "copy"], [True])
    assert jobs.status("vm").long.awaits_worker


def test_error_around_the_event_loop_is_not_the_handlers(settings, end):
    try:
        raise ImportError("no uvloop")
    except ImportError:
        run_until(settings, Backup(), end)
    assert end()[0] == "done"
