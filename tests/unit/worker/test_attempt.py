"""One attempt at a job, in the test's thread: lost leases, outages, and handlers that end a job.

The client ``other`` is the worker.
"""

from __future__ import annotations

import math
import threading
from contextlib import suppress

import pytest

from distjob import (
    Acceptance,
    BackendUnavailable,
    ConfigError,
    JobCancelled,
    JobFailed,
    LeaseLost,
    OutcomeUnknown,
    RecordError,
    worker,
)
from distjob.backend.runtime import run_sync
from distjob.history.rules import Outcome
from distjob.protocol.async_job import update_job
from distjob.protocol.retry import SessionEnded
from distjob.rules.optional_formats.work_labels import CALL, SOURCE_ID, with_own_labels
from distjob.worker import attempt, protocol, rules
from distjob.worker.pool import Pool
from support.store_requests import before_request, fail_once, failing, raises
from support.wait import until

DOWN = BackendUnavailable("down")


@pytest.fixture(autouse=True)
def ticket(jobs, monkeypatch):
    monkeypatch.setattr(attempt, "RETRY_INTERVAL", 0.0)
    return worker.accept(jobs, "vm", "backup")


@pytest.fixture
def stop():
    return threading.Event()


@pytest.fixture
def run(other, stop):
    """Provide a function that adopts the job for an attempt. It returns whether the handler ran."""

    def run(handler=lambda _: None, *, attempts=5, adopted=lambda _: None):
        status, calls = other.status("vm").long, []
        lease = other.adopt("vm", "backup", on_error="detach")
        adopted(lease)

        async def call(function, job):
            calls.append(job)
            try:
                function(job)
            except BaseException as error:  # noqa: BLE001
                return error

        context = attempt.Context(attempts, math.inf, stop.is_set, call, lambda: None)
        one = attempt.Attempt(lease, status, context, Pool(1))
        one.pool.add(one)
        run_sync(one.run(handler))
        return bool(calls)

    return run


@pytest.fixture
def lose(jobs):
    """Provide a function that ends the session of a lease, and lets its client notice that."""

    def lose(lease):
        jobs._store.close_session(lease._held.session.id)
        with pytest.raises(LeaseLost):
            lease.check(ask=True)

    return lose


@pytest.fixture
def state(jobs, ticket):
    return lambda: worker.outcome(jobs, "vm", ticket).state


def test_handler_does_not_start_after_the_lease_is_lost(run, lose, state):
    assert (run(adopted=lose), state()) == (False, "waiting")


def test_handler_does_not_start_after_an_abort_during_the_first_write(
    jobs, run, state, monkeypatch
):
    def abort_and_update(client_state, held, accepted, real=protocol.update):
        jobs.abort("vm")
        until(lambda: held.abort)
        return real(client_state, held, accepted)

    monkeypatch.setattr(protocol, "update", abort_and_update)
    assert (run(), state()) == (False, "aborted")


def test_handler_does_not_start_after_a_stop(jobs, run, stop, ticket):
    stop.set()
    assert not run()
    assert jobs.status("vm").long.accepted == Acceptance(ticket)


def test_job_that_was_adopted_without_room_for_its_handler_is_left_unchanged(jobs, run, ticket):
    run(None)
    assert jobs.status("vm").long.accepted == Acceptance(ticket)


@pytest.mark.parametrize("error", [None, JobFailed(), OSError()])
def test_result_after_a_lost_lease_is_ignored_and_uses_no_attempt(
    jobs, run, lose, ticket, state, error
):
    def handler(job):
        lose(job)
        if error:
            raise error

    run(handler, attempts=1)
    assert jobs.status("vm").long.accepted == Acceptance(ticket, interrupted=True)
    assert (run(attempts=1), state()) == (True, "done")


@pytest.mark.parametrize("is_new_job", [False, True])
def test_stale_worker_does_not_change_the_job_of_the_next_owner(jobs, run, lose, is_new_job):
    owners = []

    def handler(job):
        lose(job)
        if is_new_job:
            jobs.discard("vm")
            worker.accept(jobs, "vm", "backup")
        owners.append(jobs.adopt("vm", "backup"))
        owners.append(owners[0].accepted)

    run(handler)
    lease, accepted = owners
    with lease:
        assert jobs.status("vm").long.accepted == accepted


def test_evicted_worker_writes_no_outcome(jobs, other, state):
    lease = other.adopt("vm", "backup")
    jobs.evict("vm", [lease.ticket], reason="stuck")
    with suppress(LeaseLost):
        lease.check(ask=True)
    with pytest.raises(LeaseLost):
        lease._runner.run(protocol.write_outcome(other._state, lease._held, 0, Outcome.ENDED, {}))
    assert state() == "aborted"


def test_outcome_is_refused_if_the_session_ends_during_the_write(jobs, other, run):
    lease = other.adopt("vm", "backup")
    session = lease._held.session.id
    with (
        before_request(other, lambda: jobs._store.close_session(session), "commit_range"),
        pytest.raises(LeaseLost),
    ):
        lease._runner.run(protocol.write_outcome(other._state, lease._held, 0, Outcome.ENDED, {}))
    assert lease.lost
    assert run()


def test_refused_outcome_loses_the_lease_before_the_client_is_notified(other):
    lease = other.adopt("vm", "backup")
    with failing(other, SessionEnded(), "commit_range"), pytest.raises(LeaseLost):
        lease._runner.run(protocol.write_outcome(other._state, lease._held, 0, Outcome.ENDED, {}))
    assert lease.lost


def test_outcome_is_not_written_in_a_later_session(jobs, other, run, ticket):
    def handler(job):
        job.end()
        jobs._store.close_session((session := job._held.session).id)
        until(lambda: other._state.session not in (None, session))

    run(handler)
    assert [e.outcome for e in jobs.history("vm").entries if e.ticket == ticket] == ["detached"]


def test_outcome_of_an_earlier_job_does_not_end_a_job_that_is_retried(jobs, run):
    run()
    worker.accept(jobs, "vm", "backup")
    run(raises(OSError()))
    assert run()


@pytest.mark.parametrize("error", [DOWN, OutcomeUnknown("no reply")])
@pytest.mark.parametrize("step", ["has_outcome", "update", "write_outcome"])
def test_step_is_repeated_after_an_outage(jobs, run, ticket, monkeypatch, step, error):
    run(raises(OSError()))
    fail_once(monkeypatch, protocol, step, error)
    assert run()
    assert [e.outcome for e in jobs.history("vm").entries if e.ticket == ticket] == ["ended"]


def test_stop_during_an_outage_detaches_a_job_whose_outcome_is_not_written(
    jobs, run, stop, state, monkeypatch
):
    leases = []  # a lease that is garbage would be detached for that reason
    fail_once(monkeypatch, protocol, "write_outcome", DOWN)
    run(lambda _: stop.set(), adopted=leases.append)
    until(lambda: state() != "running")
    assert jobs.status("vm").long.awaits_worker


def test_job_whose_outcome_cannot_be_read_during_a_stop_is_not_failed(
    run, stop, state, monkeypatch
):
    run(raises(OSError()))
    stop.set()
    fail_once(monkeypatch, protocol, "has_outcome", DOWN)
    run(attempts=1)
    until(lambda: state() != "running")
    assert state() == "waiting"


@pytest.mark.parametrize("error", [RecordError("corrupt"), ConfigError("no ranges")])
def test_unusable_history_does_not_keep_a_job_from_ending(jobs, run, monkeypatch, caplog, error):
    run(raises(OSError()))
    fail_once(monkeypatch, protocol, "has_outcome", RecordError("corrupt"))
    fail_once(monkeypatch, protocol, "write_outcome", error)
    assert run()
    assert jobs.status("vm").idle
    assert "its outcome is not recorded" in caplog.text


@pytest.mark.parametrize(
    ("method", "error", "expected"),
    [
        ("end", None, "done"),
        ("end", OSError(), "failed"),
        ("detach", None, "waiting"),
        ("detach", OSError(), "waiting"),
        ("detach", JobFailed(), "waiting"),
    ],
)
def test_handler_may_end_or_detach_its_job(run, state, caplog, method, error, expected):
    def handler(job):
        getattr(job, method)()
        if error:
            raise error

    run(handler, attempts=1)
    assert state() == expected
    assert "left for the next worker" not in caplog.text
    assert method == "end" or run()


@pytest.mark.parametrize("error", [DOWN, JobCancelled("cancelled"), KeyboardInterrupt()])
def test_interrupted_last_attempt_is_given_up_despite_an_earlier_error(run, state, error):
    run(raises(OSError()), attempts=2)
    run(raises(error), attempts=2)
    assert (run(attempts=2), state()) == (False, "given up")


def test_group_with_another_error_beside_job_failed_is_retried(run, state):
    run(raises(ExceptionGroup("", [JobFailed(), DOWN])))
    assert state() == "waiting"


def test_unexpected_error_after_an_abort_keeps_a_job_that_has_a_phase(jobs, run, state):
    def handler(job):
        job.set_phase("copy")
        jobs.abort("vm")
        job.wait_abort()
        raise OSError

    run(handler)
    assert state() == "waiting"
    assert attempt.step_for(jobs.status("vm").long, 5) == "run"


def test_handler_that_returns_during_a_libvirt_call_is_neither_done_nor_failed(jobs, run, ticket):
    run(lambda job: job.set_labels(with_own_labels({}, {CALL: "virDomainSave", SOURCE_ID: "a"})))
    accepted = jobs.status("vm").long.accepted
    assert (accepted.ticket, accepted.attempts, accepted.error) == (ticket, 1, "")
    assert "returned before its work was over" in accepted.last_error


@pytest.mark.parametrize(("is_handlers", "expected"), [(False, "failed"), (True, "given up")])
def test_only_the_handlers_phase_keeps_a_job_after_a_libvirt_call(
    run, state, is_handlers, expected
):
    def handler(job):
        job.set_labels(with_own_labels({}, {SOURCE_ID: "a"}))
        if is_handlers:
            job.set_phase("virDomainSave")
        else:
            job._runner.run(
                update_job(
                    job._runner.state,
                    job._held,
                    call="virDomainSave",
                    more=job._held.ticket.more,
                    timeout=1,
                )
            )
        raise OSError

    run(handler, attempts=1)
    assert state() == expected


@pytest.mark.parametrize("accepted", [Acceptance("t", 1), Acceptance("t", interrupted=True)])
def test_abort_of_an_interrupted_job_without_a_phase_needs_its_handler(accepted):
    assert rules.next_step(accepted, 5, aborting=True, in_progress=False) == "run"
