"""Which jobs a worker adopts when they change after its scan, or when a step fails."""

from __future__ import annotations

import math
from contextlib import suppress
from contextvars import copy_context
from unittest.mock import AsyncMock, Mock

import pytest

from distjob import BackendUnavailable, ClientClosed, OutcomeUnknown, worker
from distjob.backend.runtime import run_sync
from distjob.worker import blocking, loop, protocol, scan
from support.store_requests import begin_closing, fail_once, intercepted, raises
from support.wait import until


class SteppedWorker(blocking._Threads):
    """A worker without threads. The test runs its scans, its adoptions and its attempts."""

    def __init__(self, client):
        super().__init__(client, None)
        self.handler, self.attempts = lambda _: None, []
        self._worker = loop.Worker(
            client._router, client._state, self, {"backup": print}, concurrency=10, attempts=1
        )

    def spawn(self, work):
        self.attempts.append(work)

    async def call(self, _handler, lease):
        return await super().call(self.handler, lease)

    def scan(self):
        run_sync(self._worker._scan())

    def adopt(self):
        """Adopt the jobs of the last scan, and return the number of unfinished attempts."""
        run_sync(self._worker._start_jobs(math.inf))
        return len(self.attempts)

    def finish(self):
        while self.attempts:
            copy_context().run(run_sync, self.attempts.pop()())


@pytest.fixture
def stepped(jobs, other):
    """Provide a worker whose scan has found one job."""
    worker.accept(jobs, "vm", "backup")
    (stepped := SteppedWorker(other)).scan()
    yield stepped
    stepped.finish()


def test_job_that_is_replaced_just_before_the_adoption_is_not_adopted(jobs, stepped, monkeypatch):
    def then_replace(*arguments, real=protocol.is_unchanged):
        result = yield from real(*arguments)
        jobs.discard("vm")
        worker.accept(jobs, "vm", "backup")
        return result

    monkeypatch.setattr(protocol, "is_unchanged", then_replace)
    assert stepped.adopt() == 0


def test_job_that_another_worker_has_adopted_costs_one_read(jobs, other, stepped):
    requests = []
    with (
        jobs.adopt("vm", "backup"),
        intercepted(other, lambda send, name, *_: requests.append(name) or send()),
    ):
        assert (stepped.adopt(), requests) == (0, ["read"])


def test_lost_job_is_not_adopted_again_while_its_handler_runs(jobs, other, stepped):
    assert stepped.adopt() == 1
    jobs._store.close_session((session := other._state.session).id)
    until(lambda: other._state.session not in (None, session))
    stepped.scan()
    assert stepped.adopt() == 1
    stepped.finish()
    stepped.scan()
    assert stepped.adopt() == 1


def test_job_that_was_adopted_only_to_be_ended_starts_no_handler(stepped, monkeypatch):
    """Such a job does not count against the bound of its type."""
    monkeypatch.setattr(loop, "step_for", lambda *_, **__: "abort")
    stepped.handler = (calls := []).append
    stepped.scan()
    assert stepped.adopt() == 1
    stepped.finish()
    assert calls == []


def test_stopped_worker_adopts_nothing(stepped):
    run_sync(stepped.stop(0))
    assert stepped.adopt() == 0


def test_job_that_is_given_up_is_not_adopted_again(jobs, stepped):
    stepped.handler = lambda job: (job.set_phase("copy"), raises(OSError())())
    stepped.adopt()
    stepped.finish()
    stepped.scan()
    assert (jobs.status("vm").long.accepted.given_up, stepped.adopt()) == (True, 0)


def test_job_with_an_owner_does_not_wait_for_a_worker(jobs, stepped):
    with jobs.adopt("vm", "backup") as lease:
        lease._runner.run((found := scan.Scan()).read(jobs._state))
    assert found.waiting == []


def test_job_stays_held_after_a_block_until_the_handler_returns(jobs, stepped):
    seen = []

    def handler(job):
        with job:
            pass
        seen.append(jobs.status("vm").idle)

    stepped.handler = handler
    stepped.adopt()
    stepped.finish()
    assert [*seen, jobs.status("vm").idle] == [False, True]


def test_error_in_a_block_of_the_handlers_lease_does_not_end_the_job(jobs, stepped):
    def handler(job):
        with suppress(OSError), job:
            raise OSError

    stepped.handler = handler
    stepped.adopt()
    stepped.finish()
    assert jobs.status("vm").long.awaits_worker


@pytest.mark.parametrize("step", ["scan", "is_unchanged", "spawn"])
def test_job_is_adopted_after_an_outage_or_a_lack_of_threads(jobs, stepped, monkeypatch, step):
    if step == "spawn":
        fail_once(monkeypatch, stepped, step, RuntimeError("can't start new thread"))
    else:
        fail_once(
            monkeypatch, scan if step == "scan" else protocol, step, BackendUnavailable("down")
        )
    for adopted in 0, 1:
        until(lambda: jobs.status("vm").long.awaits_worker)
        stepped.scan()
        assert stepped.adopt() == adopted


def test_each_run_of_failed_scans_is_logged_once(stepped, monkeypatch, caplog):
    for outages in 1, 2:
        with monkeypatch.context() as patch:
            patch.setattr(scan, "scan", raises(BackendUnavailable("down")))
            for _ in range(2):
                stepped.scan()
                assert stepped.adopt() == 0
        assert caplog.text.count("cannot look for jobs, and keeps trying: down") == outages
        stepped.scan()
    assert stepped.adopt() == 1


def test_jobs_are_adopted_after_two_failed_adoptions(jobs, stepped, monkeypatch):
    worker.accept(jobs, "second", "backup")
    stepped.scan()
    with monkeypatch.context() as patch:
        check = Mock(side_effect=[BackendUnavailable("down"), OutcomeUnknown("no reply")])
        patch.setattr(protocol, "is_unchanged", check)
        assert (stepped.adopt(), check.call_count) == (0, 2)
    stepped.scan()
    assert stepped.adopt() == 2


@pytest.fixture
def failing(stepped):
    """Provide two hung attempts whose parents have ended, and whose first writes fail."""
    attempts = [Mock(is_hung=True, is_finished=False) for _ in range(2)]
    for attempt, error in zip(attempts, (BackendUnavailable, OutcomeUnknown), strict=True):
        attempt.report_timeout = AsyncMock(side_effect=error("down"))
        attempt.abort_if_unwanted = AsyncMock(side_effect=[error("down"), None])
        stepped._worker._running[attempt] = error.__name__
    stepped._worker._last_scan = Mock(has_lost_parent=lambda _: True)
    return attempts


def test_hung_handlers_leave_their_pool_although_two_reports_fail(stepped, failing):
    run_sync(stepped._worker._release_hung())
    for attempt in failing:
        attempt.pool.remove.assert_called_once_with(attempt)


def test_two_failed_aborts_of_unwanted_jobs_are_repeated(stepped, failing):
    for rounds in 1, 2:
        run_sync(stepped._worker._abort_unwanted())
        assert [attempt.abort_if_unwanted.await_count for attempt in failing] == [rounds, rounds]


@pytest.mark.parametrize("step", ["scan", "adopt"])
def test_closed_client_ends_its_worker(jobs, other, stepped, step):
    jobs.discard("vm")
    begin_closing(other)
    with pytest.raises(ClientClosed):
        getattr(stepped, step)()
