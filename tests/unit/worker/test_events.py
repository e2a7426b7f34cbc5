"""A worker reports each outcome once to its hooks, and so to the metrics."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

import distjob
from distjob import worker
from distjob._util import clock
from distjob.hooks import Concluded
from distjob.hooks.logs import LogHook
from distjob.worker import protocol
from support.listeners import Listener
from support.wait import until
from support.workers import do, nothing


async def fail(_job):
    raise distjob.JobFailed("the pool is full")


async def succeed_at_second_attempt(job):
    if job.accepted.attempts == 1:
        raise OSError


async def stop_halfway(job):
    await do(job.set_phase("copy"))
    raise OSError


async def end_own_job(job):
    await do(job.end())


def outcomes(listener):
    return [event.outcome for event in listener.of_type(Concluded)]


@pytest.mark.parametrize(
    ("handler", "outcome"),
    [
        (succeed_at_second_attempt, "done"),
        (end_own_job, "done"),
        (fail, "failed"),
        (nothing, "aborted"),
        (stop_halfway, "given up"),
    ],
)
def test_job_is_counted_once_by_name_and_outcome(jobs, start, samples, handler, outcome):
    listener, before = Listener(), clock.wall()
    ticket = worker.accept(jobs, "vm", "backup", name="nightly")
    if outcome == "aborted":
        jobs.abort("vm")
    with start({"nightly": handler}, hooks=[samples.metrics, listener], attempts=2):
        until(lambda: worker.outcome(jobs, "vm", ticket).state == outcome)
        listener.wait_for_event(Concluded)
    labels = {"type": "async backup", "name": "nightly", "outcome": outcome}
    assert outcomes(listener) == [outcome]
    assert samples("outcomes_total", **labels) == 1
    assert samples("last_outcome_timestamp_seconds", **labels) >= before


def test_failure_is_counted_and_logged_without_a_history(settings, start, samples, records):
    with (
        start({"backup": fail}, {"history": False}, hooks=[samples.metrics, LogHook()]),
        distjob.connect(settings | {"history": False}) as jobs,
    ):
        worker.accept(jobs, "vm", "backup")
        until(lambda: jobs.status("vm").idle)
    assert samples("outcomes_total", type="async backup", name="", outcome="failed") == 1
    assert any("backup has the outcome 'failed'" in record.getMessage() for record in records)


@pytest.mark.parametrize("error", [distjob.BackendUnavailable, distjob.RecordError])
def test_outcome_whose_write_fails_is_reported_once(jobs, start, monkeypatch, error):
    listener, errors, write = Listener(), [error("no")], protocol.history.write_now

    def write_or_fail(*args):
        if errors:
            raise errors.pop()
        return write(*args)

    worker.accept(jobs, "vm", "backup")
    monkeypatch.setattr(protocol.history, "write_now", write_or_fail)
    with start({"backup": fail}, hooks=[listener]):
        until(lambda: jobs.status("vm").idle)
    assert (outcomes(listener), errors) == (["failed"], [])


@pytest.mark.parametrize(("evicted", "expected"), [(False, ["given up"]), (True, [])])
def test_only_the_write_that_gives_up_a_job_is_reported(jobs, settings, evicted, expected):
    worker.accept(jobs, "vm", "backup")
    with distjob.connect(settings, hooks=[listener := Listener()]) as own:
        lease = own.adopt("vm", "backup")
        if evicted:
            jobs.evict("vm", [lease.ticket])
        accepted = replace(lease.accepted, given_up=True)
        for _ in range(2):
            lease._runner.run(protocol.update(lease._runner.state, lease._held, accepted))
    assert outcomes(listener) == expected
