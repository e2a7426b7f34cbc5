"""Accepting a job: its status, idempotency keys, failures, and outcomes without a worker."""

from __future__ import annotations

import asyncio
import inspect
from concurrent.futures import ThreadPoolExecutor

import pytest

import distjob
from distjob import (
    BackendUnavailable,
    BadRequest,
    JobTimeout,
    OutcomeUnknown,
    WrongJob,
    worker,
)
from distjob.protocol import async_job
from distjob.protocol.retry import SessionEnded
from distjob.testing import crash
from distjob.testing.memory import MemoryServer, MemoryStore
from distjob.worker import aio, protocol
from distjob.worker.loop import check_handlers
from support.store_requests import before_request, begin_closing, fail_once, failing
from support.wait import until
from support.workers import InterruptedStore


@pytest.mark.parametrize("kind", ["backup", "maintenance"])
def test_accepted_job_reserves_the_vm_and_is_neither_an_orphan_nor_a_hold(settings, jobs, kind):
    api = distjob.connect(settings)
    ticket = worker.accept(api, "vm", kind, labels={"pool": "cold"})
    crash(api)
    job = jobs.status("vm").long
    assert (job.awaits_worker, job.needs_owner, job.on_hold) == (True, False, False)
    assert (job.labels, job.accepted) == ({"pool": "cold"}, distjob.Acceptance(ticket))
    assert jobs.orphans() == []
    assert worker.outcome(jobs, "vm", ticket).state == "waiting"
    with pytest.raises(JobTimeout, match="waiting for a worker"):
        worker.accept(jobs, "vm", kind, wait=0)


def test_same_key_returns_the_same_job_also_after_its_end(jobs):
    ticket = worker.accept(jobs, "vm", "backup", key="request 7")
    assert worker.accept(jobs, "vm", "backup", key="request 7", wait=0) == ticket
    jobs.discard("vm")
    assert worker.accept(jobs, "vm", "backup", key="request 7") == ticket
    assert jobs.status("vm").idle
    assert worker.accept(jobs, "vm", "backup", key="request 8") != ticket
    assert worker.accept(jobs, "vm", "backup", key="request 7", wait=0) == ticket


@pytest.mark.parametrize("other", [{"kind": "save"}, {"kind": "backup", "labels": {"a": "b"}}])
def test_key_of_another_request_is_refused(jobs, other):
    worker.accept(jobs, "vm", "backup", key="k")
    with pytest.raises(BadRequest, match="key was already used"):
        worker.accept(jobs, "vm", key="k", **other)


def test_key_of_another_request_is_refused_after_its_job_has_ended(jobs):
    worker.accept(jobs, "vm", "backup", key="k")
    jobs.discard("vm")
    with pytest.raises(BadRequest, match="key was already used"):
        worker.accept(jobs, "vm", "save", key="k")


def test_key_is_found_if_its_job_ends_between_the_two_reads(jobs, other, monkeypatch):
    with failing(jobs, BackendUnavailable("down"), "commit_range"):  # so only the record has it
        ticket = worker.accept(jobs, "vm", "backup", key="k")

    def read_and_discard(*arguments, real=protocol.history.read_entries):
        entries = yield from real(*arguments)
        other.discard("vm")
        return entries

    monkeypatch.setattr(protocol.history, "read_entries", read_and_discard)
    assert worker.accept(jobs, "vm", "backup", key="k") == ticket


def test_client_that_is_closing_refuses_a_repeated_request(jobs):
    worker.accept(jobs, "vm", "backup", key="k")
    begin_closing(jobs)
    with pytest.raises(distjob.ClientClosed):
        worker.accept(jobs, "vm", "backup", key="k")


def test_requests_with_one_key_that_wait_together_get_one_job(jobs):
    with ThreadPoolExecutor() as pool:
        with jobs.begin("vm", "modify"):
            calls = [
                pool.submit(worker.accept, jobs, "vm", "backup", key="k", wait=3600) for _ in "abc"
            ]
            until(lambda: len(jobs.status("vm").waiters) == 3)
        assert len({call.result(30) for call in calls}) == 1
    until(lambda: not jobs.status("vm").waiters)


def test_same_key_returns_the_same_job_on_asyncio_and_without_a_history(settings):
    async def accept():
        async with distjob.aio.connect(settings | {"history": False}) as api:
            return await aio.accept(api, "vm", "backup", key="k", wait=0)

    assert asyncio.run(accept()) == asyncio.run(accept())


def test_repeated_request_writes_nothing(jobs):
    worker.accept(jobs, "vm", "backup", key="k")
    jobs.discard("vm")
    with before_request(jobs, lambda: None, "commit") as commits:
        worker.accept(jobs, "vm", "backup", key="k")
    assert not commits


@pytest.mark.parametrize("has_ended", [False, True])
def test_key_that_is_used_after_the_first_lookup_gets_no_second_job(jobs, other, has_ended):
    tickets = []

    def accept():
        tickets.append(worker.accept(other, "vm", "backup", key="k"))
        if has_ended:
            other.discard("vm")

    with before_request(jobs, accept, "commit"):
        assert [worker.accept(jobs, "vm", "backup", key="k", wait=0)] == tickets
    assert other.status("vm").idle == has_ended


def test_waiting_request_does_not_take_the_job_of_another_key_for_its_own(jobs, monkeypatch):
    worker.accept(jobs, "vm", "backup", key="first")
    monkeypatch.setattr(protocol, "FIRST_INTERVAL", 0.001)
    with pytest.raises(JobTimeout):
        worker.accept(jobs, "vm", "backup", key="second", wait=0.05)


def test_accept_that_fails_after_its_grant_frees_the_vm(jobs, monkeypatch):
    fail_once(monkeypatch, async_job, "detach_job", BackendUnavailable("down"))
    with pytest.raises(BackendUnavailable):
        worker.accept(jobs, "vm", "backup")
    until(lambda: jobs.status("vm").idle)


@pytest.mark.parametrize("error", [BackendUnavailable("down"), SessionEnded()])
def test_job_is_accepted_although_its_history_cannot_be_written(jobs, error):
    with failing(jobs, error, "commit_range"):
        ticket = worker.accept(jobs, "vm", "backup")
    assert worker.outcome(jobs, "vm", ticket).state == "waiting"


def test_lookup_of_a_key_is_retried(jobs, monkeypatch):
    fail_once(monkeypatch, protocol, "read_record", BackendUnavailable("down"))
    assert worker.accept(jobs, "vm", "backup", key="k")


def test_cancelled_accept_leaves_an_accepted_job_or_none(settings, jobs):
    async def cancel_after(steps):
        async with distjob.aio.connect(settings) as api:
            task = asyncio.create_task(aio.accept(api, f"vm-{steps}", "backup", key="k"))
            for _ in range(steps):
                await asyncio.sleep(0)
            task.cancel()
            await asyncio.wait([task])
            return task.cancelled()

    steps = 0
    while asyncio.run(cancel_after(steps)):
        steps += 1
    found = [jobs.status(f"vm-{step}").long for step in range(steps + 1)]
    assert all(job is None or job.awaits_worker for job in found)
    assert (steps > 3, found[0], found[-1].awaits_worker) == (True, None, True)


@pytest.mark.parametrize(("commits", "is_accepted"), [(1, False), (2, True)])
def test_accept_that_is_interrupted_after_a_commit_can_be_repeated(commits, is_accepted):
    server = MemoryServer()
    with distjob.Client(InterruptedStore(server, commits)) as api, pytest.raises(KeyboardInterrupt):
        worker.accept(api, "vm", "backup", key="k")
    with distjob.Client(MemoryStore(server)) as jobs:
        assert bool(jobs.list()) == is_accepted
        ticket = worker.accept(jobs, "vm", "backup", key="k", wait=0)
        assert worker.outcome(jobs, "vm", ticket).state == "waiting"


@pytest.mark.parametrize("history", [True, False])
def test_discard_and_evict_write_the_outcome_before_they_return(settings, jobs, history):
    first, second = (worker.accept(jobs, vm, "backup") for vm in "ab")
    with distjob.connect(settings | {"controller": "eve", "history": history}) as operator:
        operator.discard("a")
        operator.evict("b", [operator.status("b").long.ticket], reason="wrong pool")
        found = [worker.outcome(jobs, "a", first), worker.outcome(jobs, "b", second)]
    assert [(each.state, each.by.controller, each.reason) for each in found] == [
        ("aborted", "eve", None),
        ("aborted", "eve", "wrong pool"),
    ]


def test_job_that_is_adopted_and_ended_without_a_worker_has_an_outcome(settings, jobs):
    ticket = worker.accept(jobs, "vm", "backup")
    with distjob.connect(settings) as other:
        other.adopt("vm", "backup").detach()
        with pytest.raises(ZeroDivisionError), other.adopt("vm", "backup", on_error="end"):
            raise ZeroDivisionError
        other.begin_async("vm", "backup").end()  # a later job
    found = worker.outcome(jobs, "vm", ticket)
    assert (found.state, found.error) == ("failed", "ZeroDivisionError")


def test_end_that_nobody_recorded_is_not_guessed_from_a_later_job(settings, jobs, monkeypatch):
    monkeypatch.setattr(protocol, "REPORT_WAIT", 0)
    ticket = worker.accept(jobs, "vm", "backup")
    with distjob.connect(settings | {"history": False}) as other:
        other.adopt("vm", "backup").end()
    jobs.begin_async("vm", "backup").end()
    with pytest.raises(OutcomeUnknown, match="no controller has recorded how"):
        worker.outcome(jobs, "vm", ticket)


def test_outcome_is_not_that_of_another_job_of_the_vm(jobs):
    tickets = []
    for reason in "first", "second":
        tickets.append(worker.accept(jobs, "vm", "backup"))
        jobs.evict("vm", [jobs.status("vm").long.ticket], reason=reason)
    with jobs.begin_async("vm", "backup"):
        assert worker.outcome(jobs, "vm", tickets[0]).state == "aborted"
    worker.accept(jobs, "vm", "backup")
    assert [worker.outcome(jobs, "vm", each).reason for each in tickets] == ["first", "second"]


def test_outcome_without_a_worker_follows_only_the_owners_of_its_job(settings, jobs):
    with distjob.connect(settings) as owner:
        with pytest.raises(ZeroDivisionError), owner.begin_async("vm", "backup"):
            raise ZeroDivisionError
        ticket = worker.accept(owner, "vm", "backup")
        owner.adopt("vm", "backup").end()
    assert worker.outcome(jobs, "vm", ticket).state == "done"


def test_outcome_waits_for_a_report_that_is_not_written_yet(jobs, monkeypatch):
    ticket = worker.accept(jobs, "vm", "backup")
    unreported = [jobs.history("vm").entries]
    jobs.discard("vm")

    def read_entries(*arguments, real=protocol.history.read_entries):
        return unreported.pop() if unreported else (yield from real(*arguments))

    monkeypatch.setattr(protocol.history, "read_entries", read_entries)
    monkeypatch.setattr(protocol, "MAX_INTERVAL", 0.0)
    assert worker.outcome(jobs, "vm", ticket).state == "aborted"


def test_outcome_retries_an_outage_only_within_its_wait(jobs):
    ticket = worker.accept(jobs, "vm", "backup")
    jobs.discard("vm")
    with failing(jobs, BackendUnavailable("down")):
        assert worker.outcome(jobs, "vm", ticket, wait=3600).state == "aborted"
    with failing(jobs, BackendUnavailable("down")), pytest.raises(BackendUnavailable):
        worker.outcome(jobs, "vm", ticket)


def test_key_and_outcome_of_a_removed_job_are_kept_without_the_history(settings):
    with distjob.connect(settings | {"history": False}) as jobs:
        ticket = worker.accept(jobs, "vm", "backup", key="k")
        jobs.discard("vm")
        assert worker.accept(jobs, "vm", "backup", key="k") == ticket
        assert worker.outcome(jobs, "vm", ticket).state == "aborted"
        history = jobs.history("vm")
        assert ([entry.ticket for entry in history.entries], history.enabled) == ([ticket], False)


def test_key_of_a_job_that_an_operator_has_ended_is_kept_without_the_history(settings):
    with distjob.connect(settings | {"history": False}) as jobs:
        ticket = worker.accept(jobs, "vm", "backup", key="k")
        jobs.adopt("vm", "backup").end()
        assert worker.accept(jobs, "vm", "backup", key="k") == ticket
        assert jobs.status("vm").idle


def test_unknown_ticket_is_refused(jobs):
    with jobs.begin("vm", "modify") as lease:
        pass
    for ticket in "nonsense", lease.ticket:
        with pytest.raises(WrongJob, match="no accepted job has the ticket"):
            worker.outcome(jobs, "vm", ticket)


def test_type_with_hyphens_gives_the_same_job_and_selects_the_same_handler(jobs):
    ticket = worker.accept(jobs, "vm", "migration-out", key="request 7")
    assert worker.accept(jobs, "vm", "migration out", key="request 7", wait=0) == ticket
    assert check_handlers({"migration-out": print}) == {"migration out": print}


@pytest.mark.parametrize("name", ["migration-operation", "move-disk"])
def test_name_that_is_no_type_of_async_job_keeps_its_hyphens(jobs, name):
    worker.accept(jobs, "vm", "maintenance", name=name)
    assert jobs.status("vm").long.accepted.name == name
    assert check_handlers({name: print}) == {name: print}


async def later(_job):
    pass


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda jobs: worker.accept(jobs, "vm", "modify"), "modify"),
        (lambda jobs: worker.accept(jobs, "vm", "backup", key=7), "key must be"),
        (lambda jobs: worker.accept(jobs, "vm", "backup", key=""), "key must be"),
        (lambda jobs: worker.accept(jobs, "vm", "backup", labels={"n": 1}), "label 'n'"),
        (lambda jobs: worker.outcome(jobs, "vm", ""), "ticket must be"),
        (lambda jobs: worker.run(jobs, print), "handlers must map"),
        (lambda jobs: worker.run(jobs, {"migration_out": print}), "mean 'migration out'"),
        (lambda jobs: worker.run(jobs, {"migration-in": id, "migration in": id}), "two spellings"),
        (lambda jobs: worker.accept(jobs, "vm", "save", name="migration-in"), "another name"),
        (lambda jobs: worker.run(jobs, {distjob.Job.MODIFY: print}), "sync job"),
        (lambda jobs: worker.run(jobs, {"backup": print}, hold=0), "hold"),
        (lambda jobs: worker.accept(jobs, "vm", "backup", name=""), "name"),
        (lambda jobs: worker.accept(jobs, "vm", "maintenance", name="save"), "another name"),
        (lambda jobs: worker.run(jobs, {"backup": print}, concurrency=0), "concurrency must"),
        (lambda jobs: worker.run(jobs, {"backup": later}), "use distjob.worker.aio"),
        (lambda jobs: asyncio.run(aio.accept(jobs, "vm", "backup")), "use distjob.worker"),
    ],
)
def test_invalid_argument_is_named(jobs, call, message):
    with pytest.raises(BadRequest, match=message):
        call(jobs)
    assert jobs.list() == []


@pytest.mark.parametrize("name", ["accept", "run", "outcome", "delegate"])
def test_both_apis_have_the_same_parameters(name):
    def parameters(module):
        found = inspect.signature(getattr(module, name)).parameters.values()
        return [(each.name, each.kind, each.default) for each in found if each.name != "stop"]

    assert parameters(worker) == parameters(aio)
    assert worker.__all__ == aio.__all__
