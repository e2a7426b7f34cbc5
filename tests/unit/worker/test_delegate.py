"""`delegate`, one round at a time: its keys, lost leases, outages, aborts and shards."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import pytest

import distjob
from distjob import (
    BackendUnavailable,
    BadRequest,
    JobFailed,
    JobTimeout,
    LeaseLost,
    OutcomeUnknown,
    QueueFull,
    RecordError,
    WrongJob,
    worker,
)
from distjob.protocol import admin, async_job, begin
from distjob.rules.optional_formats.operations import Acceptance
from distjob.worker import protocol
from distjob.worker.rules import have_same_key
from distjob.worker.scan import Scan
from support.shards import Shards, async_sharded_client, sharded_client
from support.store_requests import fail_once, raises
from support.wait import until
from support.workers import do, ending, module_for, nothing

DOWN = BackendUnavailable("down")


class StillWaiting(Exception):
    pass


@pytest.fixture
def delegate(monkeypatch):
    """Provide a function that delegates a job on "vm". Each pause runs one of ``steps`` instead."""

    def begin_without_waiting(state, vm, request, wait, real=begin.begin):
        return real(state, vm, request, wait and 0.0)

    monkeypatch.setattr(begin, "begin", begin_without_waiting)
    monkeypatch.setattr(async_job, "PROGRESS_INTERVAL", 0.0)

    def delegate(job, *steps, kind="save", name=None):
        remaining = list(steps)

        def sleep(_seconds):
            if not remaining:
                raise StillWaiting
            remaining.pop(0)()
            yield from ()

        monkeypatch.setattr(protocol, "sleep", sleep)
        with suppress(StillWaiting):
            worker.delegate(job, kind, {"vm": None}, name=name)

    return delegate


def adopted(client, host="host", key="drain"):
    worker.accept(client, host, "maintenance", key=key)
    return client.adopt(host, "maintenance")


@pytest.fixture
def drain(other):
    lease = adopted(other)
    yield lease
    other.close()


def test_job_has_a_phase_only_while_its_parts_may_run(jobs, drain, delegate):
    delegate(drain)
    assert jobs.status("host").long.phase == "delegating save"
    with pytest.raises(JobFailed, match=r"vm \(aborted\)"):
        delegate(drain, lambda: jobs.discard("vm"))
    assert not jobs.status("host").long.phase


def test_lost_job_accepts_no_further_part(jobs, drain, delegate):
    busy = jobs.begin_async("vm", "backup")

    def expire():
        drain._held.session.deadline = 0.0
        busy.end()

    with pytest.raises(LeaseLost):
        delegate(drain, expire)
    assert jobs.status("vm").idle


@pytest.mark.parametrize(("host", "key"), [("host", "second drain"), ("second host", "drain")])
def test_part_of_another_job_does_not_count(jobs, other, drain, delegate, host, key):
    with drain:
        delegate(drain)
    jobs.discard("vm")
    with adopted(other, host, key) as second:
        delegate(second)
    assert jobs.status("vm").long.awaits_worker


@pytest.mark.parametrize("name", [None, "archive"])
@pytest.mark.parametrize("earlier", ["accepted", "reserved", "other type", "other name"])
def test_part_waits_for_another_job_of_its_vm(jobs, drain, delegate, earlier, name):
    {
        "accepted": lambda: worker.accept(jobs, "vm", "backup"),
        "reserved": lambda: jobs.reserve("vm", "save", operation="resize-17"),
        "other type": lambda: delegate(drain, kind="backup", name=name),
        "other name": lambda: delegate(drain, name="hibernate"),
    }[earlier]()
    first = jobs.status("vm").long
    delegate(drain, lambda: jobs.discard("vm"), name=name)
    part = jobs.status("vm").long
    assert (part.job, part.accepted.name) == ("async save", name or "")
    assert not have_same_key(part.accepted.ticket, (first.accepted or first.reservation).ticket)


def test_part_that_is_accepted_and_ended_behind_a_sync_job_is_not_repeated(
    jobs, drain, delegate, monkeypatch
):
    delegate(drain)
    jobs.discard("vm")
    fail_once(monkeypatch, protocol, "accept_unless_found", begin.Busy())
    with pytest.raises(JobFailed, match="aborted"):
        delegate(drain)


@pytest.mark.parametrize(
    ("module", "name", "error"),
    [
        (begin, "begin", DOWN),
        (begin, "begin", OutcomeUnknown("no reply")),
        (begin, "begin", JobTimeout("busy")),
        (begin, "begin", QueueFull("full")),
        (async_job, "update_job", DOWN),
        (protocol, "look_up", DOWN),
    ],
)
def test_temporary_error_is_retried(jobs, drain, delegate, monkeypatch, module, name, error):
    fail_once(monkeypatch, module, name, error)
    delegate(drain, lambda: None)
    assert jobs.status("vm").long.awaits_worker


@pytest.mark.parametrize(
    ("error", "outcome"),
    [(RecordError, "unreadable"), (WrongJob, "unknown"), (OutcomeUnknown, "unknown")],
)
def test_part_without_a_known_outcome_is_not_done(drain, delegate, monkeypatch, error, outcome):
    fail_once(monkeypatch, protocol, "look_up", error("no entry"))
    with pytest.raises(JobFailed, match=rf"vm \({outcome}\)"):
        delegate(drain)


def test_part_does_not_queue_behind_an_async_job_of_its_own_client(other, drain, delegate):
    with other.begin_async("vm", "backup"), pytest.MonkeyPatch.context() as patch:
        waits, real = [], begin.begin
        patch.setattr(begin, "begin", lambda *a: waits.append(a[-1]) or real(*a))
        delegate(drain)
    assert waits == [None]


def test_abort_is_forwarded_only_once(jobs, drain, delegate, monkeypatch):
    delegate(drain)
    jobs.abort("host", reason="enough")
    drain.wait_abort()
    delegate(drain, lambda: monkeypatch.setattr(admin, "abort", raises(AssertionError())))
    assert jobs.status("vm").long.abort.reason == "enough"


def test_abort_does_not_reach_the_job_that_has_replaced_a_part(jobs, drain, delegate, monkeypatch):
    def replace_and_abort(*arguments, real=admin.abort, **options):
        jobs.discard("vm")
        worker.accept(jobs, "vm", "save")
        return real(*arguments, **options)

    delegate(drain)
    jobs.abort("host")
    drain.wait_abort()
    monkeypatch.setattr(admin, "abort", replace_and_abort)
    with pytest.raises(JobFailed):
        delegate(drain, lambda: None)
    assert jobs.status("vm").long.abort is None


def test_delegate_needs_an_accepted_job_on_another_vm_and_a_history(settings, jobs, delegate):
    with jobs.begin_async("host", "backup") as job, pytest.raises(BadRequest, match="a worker"):
        delegate(job)
    jobs.reserve("reserved", "save", operation="resize-17")
    with (
        jobs.begin_step("reserved", operation="resize-17", step=1) as job,
        pytest.raises(BadRequest, match="a worker"),
    ):
        delegate(job)
    with adopted(jobs, "vm") as job, pytest.raises(BadRequest, match="for other VMs"):
        delegate(job)


@pytest.fixture
def shards(monkeypatch):
    """Connect every client to the same two shards."""
    shards = Shards(2)
    for module, connect, openers in (
        (distjob, sharded_client, shards.opens),
        (distjob.aio, async_sharded_client, shards.opens_async),
    ):
        monkeypatch.setattr(module, "connect", partial(connect_to_shards, connect, openers))
    return shards


def connect_to_shards(connect, openers, _settings, **options):
    return connect(openers, history=True, **options)


@pytest.mark.parametrize("is_discarded", [False, True])
def test_part_on_another_shard_starts_only_with_its_parent(shards, jobs, start, is_discarded):
    host, vm = shards.vm(0), shards.vm(1)

    async def drain(job):
        await do(module_for(job).delegate(job, "save", {vm: None}))

    ticket = worker.accept(jobs, host, "maintenance")
    with start({"maintenance": drain}):
        until(lambda: (job := jobs.status(vm).long) and job.awaits_worker)
    part = jobs.status(vm).long.accepted.ticket
    if is_discarded:
        jobs.discard(host)
    start({"maintenance": drain, "save": nothing})
    expected = "aborted" if is_discarded else "done"
    assert [ending(jobs, vm, part)[0], ending(jobs, host, ticket)[0]] == [expected] * 2


@pytest.mark.parametrize("is_complete", [False, True])
def test_parent_is_lost_only_if_the_scan_has_reached_every_shard(is_complete):
    scan = Scan()
    scan.is_complete = is_complete
    assert scan.has_lost_parent(Acceptance("part", parent=("host", "drain"))) == is_complete


def test_new_call_refuses_another_spelling_of_a_uuid_and_accepts_no_job(other, drain):
    vms = {"vm": None, "6F1C2A9E-03BD-4E57-A1C8-5D2F7B90E4AA": None}
    with pytest.raises(BadRequest, match="use '6f1c2a9e-"):
        worker.delegate(drain, "save", vms)
    assert [status.vm for status in other.list()] == ["host"]
