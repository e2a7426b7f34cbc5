"""A job whose work or rollback has not finished keeps its VM, and says why."""

from __future__ import annotations

import asyncio
import subprocess
import threading
import time
from contextlib import suppress

import pytest

from distjob import JobFailed, JobTimeout, worker
from distjob.worker import replay, results, stop
from support.workers import TIMEOUT, do, ending, module_for, retry, step

on_asyncio = pytest.mark.parametrize("start", ["asyncio"], indirect=True)
on_maintenance = pytest.mark.parametrize("kind", ["maintenance"])


class Case:
    """An accepted job. Its steps are recorded, and raise the next of their ``errors``."""

    def __init__(self, jobs, start, kind):
        self.jobs, self.start, self.kind = jobs, start, kind
        self.ticket = worker.accept(jobs, "vm", kind)
        self.calls, self.errors, self._is_parked = [], {}, threading.Event()

    def step(self, job, name, **options):
        return step(job, name, lambda: self.calls.append(name) or self.fail(name), **options)

    def cleanup(self, job, name):
        return self.step(job, name, cleanup=True)

    def fail(self, name):
        if self.errors.get(name):
            raise self.errors[name].pop(0)(name)

    async def abort(self, job):
        await do(job._parent.abort("vm", reason="not needed"))
        await do(job.wait_abort())

    async def park(self, job):
        """Wait for the worker's stop, but only once."""
        if not self._is_parked.is_set():
            self._is_parked.set()
            await do(job.wait_abort())

    def run_until_parked(self, handler, attempts=2, **others):
        with self.start({self.kind: handler, **others}, attempts=attempts):
            assert self._is_parked.wait(TIMEOUT)

    def run(self, handler, **others):
        """Return the state and the reason with which the job ends."""
        with self.start({self.kind: handler, **others}, attempts=2):
            return ending(self.jobs, "vm", self.ticket)[::2]

    def retry(self, handler, **others):
        retry(self.jobs, "vm")
        self.calls.clear()
        return self.run(handler, **others)


@pytest.fixture
def kind():
    return "backup"


@pytest.fixture
def case(jobs, start, kind, monkeypatch):
    monkeypatch.setattr(stop, "STEP_GRACE", 0.0)
    return Case(jobs, start, kind)


def given_up(text, why):
    return "given up", f"{text} -- errors: {why}"


# -- what a replay sees ------------------------------------------------------------------------


@pytest.mark.parametrize(
    "check", [lambda job: job.abort_requested, lambda job: job.wait_abort(0)], ids=["get", "wait"]
)
def test_abort_shows_from_the_check_that_first_saw_it(case, check):
    seen = []

    async def handler(job):
        seen.append(bool(await do(check(job))))
        await step(job, "drain", case.abort, job)
        seen.append(bool(await do(check(job))))
        await case.cleanup(job, "undrain")

    case.errors = {"undrain": [OSError]}
    assert (case.run(handler)[0], seen) == ("done", [False, True, False, True])


def test_replay_that_polls_sees_the_abort(jobs, case):
    async def old(job):
        await step(job, "copy", case.park, job)

    async def new(job):
        while not await do(job.wait_abort(1)):
            pass
        await old(job)

    case.run_until_parked(old)
    jobs.abort("vm")
    assert case.run(new)[0] == "done"


def test_replay_hides_the_abort_from_all_checks_of_the_first_run(jobs, case):
    async def handler(job):
        if any(job.abort_requested for _ in range(2 * replay.EXTRA_CHECKS)):
            raise JobFailed
        await step(job, "copy", case.park, job)

    case.run_until_parked(handler)
    jobs.abort("vm")
    assert case.run(handler)[0] == "done"


def test_deploy_does_not_start_work_that_an_abort_has_skipped(case):
    async def new(job):
        if not job.abort_requested:
            await case.step(job, "copy")
        await case.cleanup(job, "delete")

    async def old(job):
        await step(job, "wait", case.abort, job)
        await new(job)

    def handler(job):
        return new(job) if case.calls else old(job)

    case.errors = {"delete": [OSError]}
    assert (case.run(handler)[0], case.calls) == ("given up", ["delete"])


def test_replay_enters_the_except_block_of_the_first_run(case):
    async def handler(job):
        try:
            await case.step(job, "start")
        except ConnectionError:
            await step(job, "undo", case.park, job)
            await case.step(job, "report")
            raise

    case.errors = {"start": [ConnectionError]}
    case.run_until_parked(handler, attempts=1)
    assert (case.run(handler), case.calls) == (("failed", "start"), ["start", "report"])


# -- missed steps ------------------------------------------------------------------------------


@pytest.mark.parametrize(("errors", "state"), [([], "done"), ([JobFailed], "failed")])
def test_new_check_gives_the_job_up_and_the_old_handler_ends_it(case, errors, state):
    async def old(job):
        await case.step(job, "stop")
        try:
            await case.park(job)
            await case.step(job, "change")
        finally:
            await case.step(job, "start")

    async def new(job):
        await case.step(job, "check")
        await old(job)

    case.errors = {"check": [JobFailed], "change": list(errors)}
    case.run_until_parked(old)
    assert case.run(new) == given_up("check", "the handler has not reached its step 'stop'")
    assert (case.retry(old)[0], case.calls) == (state, ["change", "start"])


def test_failure_before_the_latest_step_uses_all_attempts(case):
    attempts = []

    async def new(job):
        attempts.append(job.accepted.attempts)
        await case.step(job, "check")

    case.errors = {"check": [JobFailed]}
    case.run_until_parked(lambda job: step(job, "stop", case.park, job))
    assert (case.run(new)[0], attempts) == ("given up", [1, 2])


def test_new_check_does_not_roll_back_work_on_which_later_steps_rely(case):
    async def handler(job):
        with suppress(JobFailed):
            try:
                if case.calls:
                    await case.step(job, "check")
                await case.step(job, "attach")
            except Exception:
                await case.cleanup(job, "detach")
                raise
        await step(job, "copy", case.park, job)

    case.errors = {"check": [JobFailed]}
    case.run_until_parked(handler)
    assert (case.run(handler)[0], case.calls) == ("given up", ["attach", "check"])


@pytest.mark.parametrize(
    ("names", "state"),
    [
        ([], "given up"),
        (["stop", "start"], "given up"),
        (["stop", "start", "notify"], "given up"),
        (["start", "report"], "done"),
        (["log", "stop", "start", "report"], "done"),
        (["stop"], "given up"),
        (["halt", "start", "report"], "given up"),
        (["stop", "change", "start", "report"], "given up"),
    ],
)
def test_return_ends_the_job_only_after_its_latest_step(case, names, state):
    async def handler(job, names=("stop", "start", "report")):
        for name in names:
            await case.step(job, name, cleanup=name == "start")
        await case.park(job)

    case.run_until_parked(handler)
    assert case.run(lambda job: handler(job, names))[0] == state


@pytest.mark.parametrize("has_new_step", [False, True])
def test_early_return_keeps_the_vm_until_a_repaired_handler_is_retried(case, has_new_step):
    async def old(job):
        await case.step(job, "stop")
        await step(job, "change", case.park, job)

    async def new(job):
        await case.step(job, "is on" if has_new_step else "stop")

    async def repaired(job):
        if has_new_step:
            await case.step(job, "is on")
        await old(job)

    case.run_until_parked(old)
    why = "the handler has not reached its step 'change'"
    assert case.run(new) == given_up("the handler has returned early", why)
    assert case.retry(repaired) == ("done", None)


@pytest.mark.parametrize("has_rollback", [False, True])
def test_skipped_step_does_not_run_after_the_steps_that_follow_it(case, has_rollback):
    async def handler(job):
        try:
            if case.calls[-1:] != ["stop"]:  # the guest is on
                await case.step(job, "stop")
            await case.step(job, "start")
        except Exception:
            if has_rollback:
                await case.cleanup(job, "undo")
            raise

    case.errors = {"stop": [OSError]}
    assert (case.run(handler)[0], case.calls) == ("given up", ["stop", "start"])
    state, reason = case.retry(handler)
    assert (state, case.calls) == ("given up", [])
    assert "an attempt has skipped it, and has gone on to 'start'" in reason


def test_early_return_through_the_interrupted_cleanup_keeps_the_vm(case):
    async def handler(job):
        try:
            if case.calls == ["stop"]:
                return
            await case.step(job, "stop")
        finally:
            await step(job, "unmount", case.park, job, cleanup=True)
        await case.step(job, "start")

    case.run_until_parked(handler)
    why = "the handler has not reached its step 'stop'"
    assert case.run(handler) == given_up("the handler has returned early", why)
    assert (case.retry(handler)[0], case.calls) == ("done", ["start"])


def test_replay_may_skip_an_earlier_step_whose_effect_it_finds(case):
    async def handler(job):
        if not case.calls:
            await case.step(job, "stop")
        await step(job, "start", case.park, job)

    case.run_until_parked(handler)
    assert case.run(handler) == ("done", None)


def test_handler_that_reaches_its_latest_step_is_done(case):
    async def handler(job):
        with suppress(JobFailed):
            await case.step(job, "check")
        await step(job, "change", case.park, job)
        await case.cleanup(job, "start")

    case.errors = {"check": [JobFailed], "start": [OSError]}
    case.run_until_parked(handler)
    assert case.run(handler) == ("done", None)


@pytest.mark.parametrize(
    ("name", "function", "cleanup", "text"),
    [
        ("stop", list, True, "has already called"),
        ("start", None, True, "needs a function"),
        ("start", list, list, "takes cleanup=True or False"),
    ],
)
def test_invalid_call_of_a_cleanup_keeps_the_vm(case, name, function, cleanup, text):
    async def handler(job):
        await case.step(job, "stop")
        await do(module_for(job).step(job, name, function, cleanup=cleanup))

    state, reason = case.run(handler)
    assert (state, text in reason) == ("given up", True)


def test_renamed_step_that_runs_after_its_cleanup_keeps_the_vm(case):
    async def handler(job):
        await case.step(job, "halt" if case.calls else "stop")
        await case.step(job, "change")
        await case.cleanup(job, "start")
        await case.park(job)

    case.run_until_parked(handler)
    assert case.run(handler)[0] == "given up"


def test_return_after_a_new_failure_keeps_the_vm(case):
    async def handler(job):
        with suppress(JobFailed):
            if case.calls:
                await case.step(job, "check")
            await case.step(job, "stop")
            await step(job, "change", case.park, job)

    case.errors = {"check": [JobFailed]}
    case.run_until_parked(handler)
    assert case.run(handler)[0] == "given up"


def test_new_failure_before_a_started_cleanup_keeps_the_vm(case):
    async def handler(job):
        try:
            await case.step(job, "change")
            if case.errors:
                await case.step(job, "check")
        finally:
            await step(job, "start", case.park, job)

    case.run_until_parked(handler)
    case.errors = {"check": [JobFailed]}
    why = "the handler has reached its step 'start' with a new error"
    assert case.run(handler) == given_up("check", why)


def test_failure_before_the_latest_step_is_retried_without_a_rollback(case):
    async def handler(job):
        try:
            case.fail("lookup")
            await step(job, "change", case.park, job)
        except Exception:
            await case.cleanup(job, "undo")
            raise

    case.run_until_parked(handler)
    case.errors = {"lookup": [JobFailed]}
    assert (case.run(handler)[0], case.calls) == ("done", [])


def test_replay_skips_the_cleanup_of_work_that_never_started(case):
    async def handler(job):
        try:
            case.fail("lookup")
            try:
                await case.step(job, "attach")
            finally:
                await case.cleanup(job, "detach")
        finally:
            await step(job, "enable", case.park, job, cleanup=True)

    case.errors = {"lookup": [JobFailed]}
    case.run_until_parked(handler)
    assert (case.run(handler), case.calls) == (("failed", "lookup"), [])


def test_refused_step_does_not_skip_the_cleanup_of_a_renamed_step(case, monkeypatch):
    async def new(job):
        await case.step(job, "halt")
        try:
            await case.step(job, "a step for which the job has no room")
        finally:
            await case.cleanup(job, "start")

    monkeypatch.setattr(results, "MAX_STORED", 20)
    case.run_until_parked(lambda job: step(job, "stop", case.park, job))
    assert (case.run(new)[0], case.calls) == ("given up", ["halt", "start"])


def test_error_that_does_not_recur_skips_no_marked_cleanup(case):
    async def handler(job):
        try:
            case.fail("lookup")
        finally:
            await step(job, "detach", case.park, job, cleanup=True)
            await case.cleanup(job, "start")
        await case.step(job, "report")

    case.errors = {"lookup": [JobFailed]}
    case.run_until_parked(handler)
    assert case.run(handler) == given_up("lookup", "the work cannot continue after its cleanup")
    assert case.calls == ["start"]


# -- errors without a rollback -----------------------------------------------------------------


def not_rolled_back(text, step):
    return given_up(text, f"the work up to the step {step!r} was not rolled back")


@on_maintenance
@pytest.mark.parametrize("failing", ["lookup", "change"])
@pytest.mark.parametrize("is_aborted", [False, True])
def test_error_after_a_finished_step_keeps_the_vm_until_a_retry(case, failing, is_aborted):
    async def handler(job):
        await step(job, "stop", case.abort if is_aborted else bool, job)
        case.fail("lookup")
        await case.step(job, "change")
        await case.step(job, "start")

    case.errors = {failing: [OSError, OSError]}
    assert case.run(handler) == not_rolled_back(failing, "stop")
    assert (case.retry(handler)[0], case.calls) == ("done", ["change", "start"])


@on_maintenance
@pytest.mark.parametrize(("has_stopped", "state"), [(False, "aborted"), (True, "given up")])
def test_abort_of_a_wait_after_a_finished_step_keeps_the_vm(case, other, has_stopped, state):
    async def handler(job):
        if has_stopped:
            await case.step(job, "stop")
        await case.abort(job)
        await do(job.add_limits({"pool": 1}, wait=TIMEOUT))

    with other.acquire("pool", limit=1):
        assert case.run(handler)[0] == state


@on_maintenance
@pytest.mark.parametrize("is_in_except", [False, True])
def test_rollback_counts_although_the_error_is_raised_later(case, is_in_except):
    async def handler(job):
        await case.step(job, "stop")
        try:
            await case.step(job, "change")
        except OSError as raised:
            error = raised
            if is_in_except:
                await case.cleanup(job, "undo")
        await (case.step(job, "report") if is_in_except else case.cleanup(job, "undo"))
        raise error

    case.errors = {"change": [OSError, OSError]}
    assert (case.run(handler), case.jobs.list()) == (("failed", "change"), [])


@on_maintenance
def test_invalid_result_keeps_the_vm_until_the_repaired_step_is_retried(case):
    async def handler(job, result):
        await case.step(job, "stop")
        await step(job, "change", lambda: result)
        await case.step(job, "start")

    state, reason = case.run(lambda job: handler(job, object()))
    assert (state, "is not JSON" in reason) == ("given up", True)
    assert (case.retry(lambda job: handler(job, None))[0], case.calls) == ("done", ["start"])


@on_maintenance
@pytest.mark.parametrize("has_failed", [False, True])
def test_cleanup_before_the_error_is_no_rollback(case, has_failed):
    async def handler(job):
        with suppress(JobFailed):
            try:
                await case.step(job, "stop")
            finally:
                await case.cleanup(job, "unmount")
        case.fail("lookup")

    case.errors = {"stop": [JobFailed] * has_failed, "lookup": [OSError, OSError]}
    assert case.run(handler) == not_rolled_back("lookup", "unmount")


@pytest.mark.parametrize(
    ("kind", "errors"),
    [
        ("maintenance", {"stop": [OSError, OSError]}),
        ("maintenance", {"change": [JobFailed]}),
        ("backup", {"change": [OSError, OSError]}),
        ("snapshot", {"change": [OSError, OSError]}),
    ],
    ids=["first step", "JobFailed", "backup", "snapshot"],
)
def test_failure_that_needs_no_rollback_frees_the_vm(case, errors):
    async def handler(job):
        await case.step(job, "stop")
        await case.step(job, "change")

    case.errors = {name: list(each) for name, each in errors.items()}
    assert (case.run(handler), case.jobs.list()) == (("failed", *errors), [])


@on_maintenance
@pytest.mark.parametrize("end", ["raise", "from error", "from None"])
def test_finished_rollback_frees_the_vm(case, end):
    async def handler(job):
        await case.step(job, "read size")
        try:
            await case.step(job, "change")
        except Exception as error:
            await case.cleanup(job, "undo")
            if end == "raise":
                raise
            raise RuntimeError("change") from (error if end == "from error" else None)

    case.errors = {"change": [OSError, OSError]}
    assert (case.run(handler), case.jobs.list()) == (("failed", "change"), [])


class UnrestorableError(Exception):
    """A replay gets a `JobFailed` in its place, because its text depends on more than its args."""

    def __init__(self, text):
        super().__init__()
        self.read = lambda: text

    def __str__(self):
        return self.read()


def wrapped_timeout(text):
    error = OSError(text)
    error.__cause__ = TimeoutError()
    return error


@on_maintenance
@pytest.mark.parametrize("is_replayed", [False, True])
@pytest.mark.parametrize(
    ("failing", "errors", "work"),
    [
        ("stop", [OSError, OSError], ""),
        ("stop", [JobTimeout] * 2, ""),
        ("stop", [TimeoutError, TimeoutError], "stop"),
        ("stop", [TimeoutError, OSError], "stop"),
        ("stop", [OSError, wrapped_timeout], "stop"),
        ("stop", [OSError, lambda text: subprocess.TimeoutExpired(text, 1)], "stop"),
        ("change", [OSError, OSError], "stop"),
        ("change", [OSError, UnrestorableError], "stop"),
    ],
)
def test_unmarked_step_after_an_error_is_neither_work_nor_a_rollback(
    case, failing, errors, work, is_replayed
):
    async def handler(job):
        try:
            await case.step(job, "stop")
            await case.step(job, "change")
        except Exception:
            await step(job, "report", case.park if is_replayed else bool, job)
            raise

    case.errors = {failing: list(errors)}
    if is_replayed:
        case.run_until_parked(handler)
    state, reason = case.run(handler)
    assert state == ("given up" if work else "failed")
    assert reason.endswith(f"the work up to the step {work!r} was not rolled back") == bool(work)


@on_maintenance
def test_timeout_of_the_first_step_keeps_the_vm_until_a_retry(case):
    case.errors = {"stop": [TimeoutError, OSError]}
    assert case.run(lambda job: case.step(job, "stop")) == not_rolled_back("stop", "stop")
    assert case.retry(lambda job: case.step(job, "stop"))[0] == "done"


@on_asyncio
@on_maintenance
def test_timeout_around_the_first_step_keeps_the_vm(case):
    async def handler(job):
        def stop_guest():
            timeout.reschedule(0)
            return asyncio.Event().wait()

        async with asyncio.timeout(None) as timeout:
            await step(job, "stop", stop_guest)

    state, reason = case.run(handler)
    assert (state, reason.endswith("the step 'stop' was not rolled back")) == ("given up", True)


@pytest.mark.parametrize("is_replayed", [False, True])
@pytest.mark.parametrize(
    ("first", "second", "is_marked", "state"),
    [
        ([JobFailed], [JobFailed], False, "failed"),
        ([JobFailed], [JobFailed], True, "given up"),
        ([JobFailed], [OSError, OSError], False, "given up"),
        ([OSError, UnrestorableError], [JobFailed], False, "given up"),
        ([TimeoutError, JobFailed], [JobFailed], False, "given up"),
    ],
)
def test_failed_step_in_except_frees_the_vm_only_if_it_is_unmarked_and_all_have_refused(
    case, first, second, is_marked, state, is_replayed
):
    async def handler(job):
        try:
            await case.step(job, "first")
        except (JobFailed, OSError, UnrestorableError):
            await step(job, "second", try_second, job, cleanup=is_marked)

    async def try_second(job):
        if is_replayed:
            await case.park(job)
        case.fail("second")

    case.errors = {"first": list(first), "second": list(second)}
    if is_replayed:
        case.run_until_parked(handler)
    assert case.run(handler)[0] == state


def delegate_a_backup(job):
    return module_for(job).delegate(job, "backup", {"disk": None})


def failing_backup(job):
    raise JobFailed("no space")


@on_maintenance
@pytest.mark.parametrize("is_in_step", [False, True])
@pytest.mark.parametrize("is_replayed", [False, True])
def test_failed_delegation_after_a_finished_step_keeps_the_vm(case, is_in_step, is_replayed):
    async def handler(job):
        await case.step(job, "stop")
        try:
            if is_in_step:
                await step(job, "copy", delegate_a_backup, job)
            else:
                await do(delegate_a_backup(job))
        finally:
            if is_replayed:
                await case.park(job)
        await case.step(job, "start")

    if is_replayed:
        case.run_until_parked(handler, backup=failing_backup)
    state, reason = case.run(handler, backup=failing_backup)
    assert (state, case.calls) == ("given up", ["stop"])
    assert "disk (failed: no space)" in reason
    assert reason.endswith("the work up to the step 'stop' was not rolled back")


@on_maintenance
@pytest.mark.parametrize(("phase", "state"), [("stopped", "given up"), ("", "failed")])
@pytest.mark.parametrize("is_in_group", [False, True])
def test_failed_delegation_after_a_phase_keeps_the_vm(case, phase, state, is_in_group):
    async def handler(job):
        if phase:
            await do(job.set_phase(phase))
        try:
            await do(delegate_a_backup(job))
        except JobFailed as error:
            if is_in_group:
                raise ExceptionGroup("tasks", [JobFailed("of another task"), error]) from None
            raise

    outcome, reason = case.run(handler, backup=failing_backup)
    assert outcome == state
    assert reason.endswith("up to the phase 'stopped' was not rolled back") == bool(phase)


@on_maintenance
def test_parent_goes_on_when_its_given_up_child_and_then_the_parent_are_retried(case):
    async def handler(job):
        await case.step(job, "stop")
        await step(job, "copy", delegate_a_backup, job)
        await case.step(job, "start")

    def backup(job):
        return case.cleanup(job, "thaw")

    case.errors = {"thaw": [JobFailed]}
    assert case.run(handler, backup=backup)[0] == "given up"
    retry(case.jobs, "disk")
    assert (case.retry(handler, backup=backup)[0], case.calls) == ("done", ["thaw", "start"])


@on_maintenance
@pytest.mark.parametrize("reason", ["first step", "rollback", "own JobFailed"])
def test_failed_delegation_that_needs_no_repair_frees_the_vm(case, reason):
    async def handler(job):
        if reason != "first step":
            await case.step(job, "stop")
        try:
            await step(job, "copy", delegate_a_backup, job)
        except JobFailed as error:
            if reason == "rollback":
                await case.cleanup(job, "start")
            if reason == "own JobFailed":
                raise JobFailed(str(error)) from error
            raise

    assert (case.run(handler, backup=failing_backup)[0], case.jobs.list()) == ("failed", [])


@pytest.mark.parametrize("errors", [[JobFailed], [OSError, OSError]])
def test_failed_unmarked_rollback_keeps_the_vm_until_a_retry(case, errors):
    async def handler(job):
        await case.step(job, "stop")
        try:
            await case.step(job, "change")
        except Exception:
            await case.step(job, "undo change")
            await case.step(job, "undo stop")
            raise

    case.errors = {"change": [JobFailed], "undo change": list(errors)}
    assert case.run(handler) == given_up("undo change", "the cleanup 'undo change' has failed")
    assert (case.retry(handler), case.calls) == (("failed", "change"), ["undo change", "undo stop"])


def test_retry_runs_the_delegated_jobs_of_an_unmarked_rollback_despite_the_abort(case):
    async def handler(job):
        try:
            await step(job, "wait", case.abort, job)
            raise JobFailed
        finally:
            await step(job, "start all", module_for(job).delegate, job, "start", {"guest": None})

    def start(job):
        return case.step(job, "start")

    assert (case.run(handler, start=start)[0], case.calls) == ("given up", [])
    assert (case.retry(handler, start=start), case.calls) == (("aborted", "not needed"), ["start"])


# -- failed cleanups ---------------------------------------------------------------------------


@pytest.mark.parametrize("errors", [[JobFailed], [OSError, OSError]])
@pytest.mark.parametrize("state", ["done", "failed", "aborted"])
def test_failed_cleanup_keeps_the_vm_until_a_retry(case, errors, state):
    async def handler(job):
        try:
            try:
                if state == "aborted":
                    await step(job, "wait", case.abort, job)
                if state != "done":
                    raise JobFailed
            finally:
                await case.cleanup(job, "detach")
                await case.cleanup(job, "delete")
        finally:
            await case.cleanup(job, "start")

    case.errors = {"detach": list(errors)}
    assert case.run(handler) == given_up("detach", "the cleanup 'detach' has failed")
    assert case.calls[-1] == "start"
    assert (case.retry(handler)[0], case.calls) == (state, ["detach", "delete"])


@pytest.mark.parametrize("has_more_work", [False, True])
def test_retry_does_not_finish_work_that_was_rolled_back(case, has_more_work):
    async def handler(job):
        try:
            await case.cleanup(job, "thaw")
            if has_more_work:
                await case.step(job, "copy")
        except Exception:
            await case.cleanup(job, "undo")
            raise
        finally:
            await case.cleanup(job, "enable")

    case.errors = {"thaw": [JobFailed]}
    case.run(handler)
    assert (case.retry(handler)[0], case.calls) == ("given up", ["thaw"])


def test_error_between_two_cleanups_keeps_the_vm_until_a_retry(case):
    async def handler(job):
        try:
            await case.step(job, "start")
        except Exception as error:
            await case.cleanup(job, "undo change")
            case.fail("lookup")
            await case.cleanup(job, "undo stop")
            raise RuntimeError("rolled back") from error

    case.errors = {"start": [OSError, OSError], "lookup": [OSError, OSError]}
    why = "the code after the cleanup 'undo change' has failed"
    assert case.run(handler) == given_up("lookup", why)
    assert (case.retry(handler), case.calls) == (("failed", "rolled back"), ["undo stop"])


def test_retry_starts_no_other_cleanup_before_the_failed_one(case):
    async def handler(job):
        try:
            case.fail("check")
        except Exception:
            await case.cleanup(job, "restore")
            raise
        await case.cleanup(job, "delete backup")

    case.errors = {"check": [JobFailed], "restore": [JobFailed]}
    case.run(handler)
    assert (case.retry(handler)[0], case.calls) == ("given up", [])


def test_added_step_does_not_hide_a_failed_cleanup(case):
    async def handler(job):
        try:
            if case.calls:
                await case.step(job, "added")
            await case.cleanup(job, "thaw")
        finally:
            await step(job, "enable", case.park, job, cleanup=True)

    case.errors = {"thaw": [JobFailed]}
    case.run_until_parked(handler)
    assert case.run(handler) == given_up("thaw", "the handler has not reached its step 'thaw'")


def test_unfinished_cleanup_keeps_the_vm_although_its_error_is_lost(case):
    async def handler(job):
        with suppress(OSError):
            await case.cleanup(job, "start")
        raise JobFailed("full")

    case.errors = {"start": [OSError]}
    assert case.run(handler) == given_up("start", "the cleanup 'start' has failed")


def test_caught_failure_of_a_cleanup_does_not_keep_the_vm(case):
    async def handler(job):
        with suppress(JobFailed):
            await case.cleanup(job, "delete")
        raise JobFailed("full")

    case.errors = {"delete": [JobFailed]}
    assert case.run(handler) == ("failed", "full")


@pytest.mark.parametrize("error", [JobFailed, OSError])
def test_return_after_a_caught_error_of_a_cleanup_ends_the_job(case, error):
    async def handler(job):
        with suppress(error):
            await case.cleanup(job, "delete")

    case.errors = {"delete": [error]}
    assert (case.run(handler)[0], case.calls) == ("done", ["delete"])


@on_asyncio
def test_timeout_of_a_cleanup_keeps_the_vm(case):
    async def handler(job):
        async with asyncio.timeout(0):
            await step(job, "start", asyncio.Event().wait, cleanup=True)

    assert case.run(handler)[0] == "given up"


def test_cleanup_delegates_after_an_abort_and_again_after_a_retry(case):
    async def handler(job):
        def start_all():
            return module_for(job).delegate(job, "start", {"guest": None})

        try:
            await step(job, "wait", case.abort, job)
            raise JobFailed
        finally:
            await step(job, "start all", start_all, cleanup=True)

    def start(job):
        return case.step(job, "start")

    case.errors = {"start": [JobFailed]}
    assert (case.run(handler, start=start)[0], case.calls) == ("given up", ["start"])
    assert (case.retry(handler, start=start), case.calls) == (("aborted", "not needed"), ["start"])


@pytest.mark.parametrize(
    ("failing", "result"),
    [
        ("", ("aborted", "not needed")),
        ("change", ("aborted", "change")),
        ("undo", given_up("undo", "the cleanup 'undo' has failed")),
    ],
)
def test_abort_hides_no_error_of_an_unmarked_step(case, failing, result):
    def poll(job):
        if job.abort_requested:
            raise JobFailed("cancelled")

    async def handler(job):
        try:
            await step(job, "wait", case.abort, job)
            await case.step(job, "change")
            await step(job, "poll", poll, job)
        finally:
            await case.step(job, "undo")

    case.errors = {failing: [JobFailed]}
    assert case.run(handler) == result


# -- a blocked event loop ----------------------------------------------------------------------


@on_asyncio
@pytest.mark.real_time
def test_step_that_blocks_the_event_loop_uses_an_attempt(jobs, case, start, caplog):
    def block(job):
        case.calls.append("copy")
        while job.remaining:
            time.sleep(0.01)

    handlers = {"backup": lambda job: step(job, "copy", block, job)}
    start(handlers, {"session": {"ttl": 1}}, attempts=2)
    state, _, reason = ending(jobs, "vm", case.ticket)
    assert (state, case.calls) == ("given up", ["copy", "copy"])
    assert "asyncio.to_thread" in reason
    assert "asyncio.to_thread" in caplog.text
