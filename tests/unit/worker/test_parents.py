"""A job answers for the jobs that it has delegated, and they do not start without it."""

from __future__ import annotations

import asyncio
import secrets
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from queue import SimpleQueue

import pytest

from distjob import JobFailed, worker
from distjob._clients.internal import run_on_shard_of
from distjob.worker import attempt, delegation, loop, protocol
from distjob.worker.retry import retry
from support.store_requests import raises
from support.wait import until
from support.workers import TIMEOUT, do, ending, finish, module_for, nothing, running, until_aborted


def delegate(job, vms, **labels):
    return do(module_for(job).delegate(job, "start", dict.fromkeys(vms, labels)))


def delegating(vms, **labels):
    async def handler(job):
        await delegate(job, vms, **labels)

    return handler


async def only_a_fails(job):
    if job.vm == "a":
        raise JobFailed("it has died")


def progress(jobs):
    job = jobs.status("host").long
    return job.progress and (job.progress.done, job.accepted.failed_parts, job.progress.total)


@pytest.fixture(autouse=True)
def ticket(jobs):
    return worker.accept(jobs, "host", "maintenance", name="drain")


@pytest.mark.parametrize("later", [delegating(""), delegating("b"), delegating("abc"), nothing])
def test_later_attempt_answers_for_jobs_that_it_omits(jobs, start, ticket, later):
    start({"start": only_a_fails})
    with jobs.begin_async("b", "backup"):
        victim = start({"drain": delegating("abc")})
        until(lambda: progress(jobs) == (2, 1, 3))
        victim.kill()
    start({"drain": later})
    assert ending(jobs, "host", ticket)[2] == "1 of 3 jobs are not done: a (failed: it has died)"
    assert "async start" in {entry.job for entry in jobs.history("b").entries}


def test_vms_are_stored_before_the_first_job_is_accepted(jobs, start, ticket):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(protocol, "accept_unless_found", raises(SystemExit()))
        patch.setattr(loop, "backoff", lambda accepted: 3600 * accepted.attempts)
        with start({"drain": delegating("a")}):
            until(lambda: jobs.status("host").long.accepted.error)
    start({"drain": nothing, "start": only_a_fails})
    assert ending(jobs, "host", ticket)[0] == "failed"


@pytest.mark.third_tier
@pytest.mark.timeout(400)
def test_parent_remembers_a_thousand_guests(jobs, start, ticket, monkeypatch):
    monkeypatch.setattr(loop, "MAX_SCAN_INTERVAL", 5.0)
    guests, started = {str(uuid.uuid4()): {"name": secrets.token_hex()} for _ in range(1000)}, []

    async def drain(job):
        await do(module_for(job).delegate(job, "start", guests))

    async def start_guest(job):
        started.append((job.vm, dict(job.labels)))

    victim = start({"drain": drain})
    until(lambda: jobs.status(next(iter(guests))).long)
    victim.kill()
    start({"drain": nothing, "start": start_guest})
    assert worker.outcome(jobs, "host", ticket, wait=300).state == "done"
    assert (len(started), dict(started)) == (1000, guests)


def test_call_that_is_too_large_accepts_nothing(jobs, start, ticket, monkeypatch):
    monkeypatch.setattr(delegation, "MAX_STORED", 10)
    start({"drain": delegating("a")}, attempts=1)
    assert "several calls" in ending(jobs, "host", ticket)[2]
    assert jobs.list() == []


@pytest.mark.parametrize("goes_on_with", ["a phase", "a call"])
def test_error_that_the_handler_has_caught_does_not_return(jobs, start, ticket, goes_on_with):
    is_past = threading.Event()

    async def drain(job):
        with suppress(JobFailed):
            await delegate(job, "a")
        await (delegate(job, "b") if goes_on_with == "a call" else do(job.set_phase("next")))
        is_past.set()
        await do(job.wait_abort())

    with start({"drain": drain, "start": only_a_fails}):
        assert is_past.wait(TIMEOUT)
    start({"drain": nothing})
    assert ending(jobs, "host", ticket)[0] == "done"


async def ends_its_job(job):
    await do(job.end())


@pytest.mark.parametrize("later", [delegating(""), ends_its_job])
def test_stop_in_the_cleanup_after_a_failed_call_keeps_the_error(jobs, start, ticket, later):
    async def drain(job):
        try:
            await delegate(job, "a")
        finally:
            await delegate(job, "b")
            await until_aborted(job)

    with start({"drain": drain, "start": only_a_fails}):
        until(lambda: running(jobs))
    start({"drain": later})
    state, _, reason = ending(jobs, "host", ticket)
    assert state == "given up"  # because `until_aborted` has set a phase
    assert reason.startswith("1 of 1 jobs are not done: a (failed")


def test_stop_during_a_fallback_for_the_failed_vms_does_not_fail_the_job(jobs, start, ticket):
    async def drain(job):
        try:
            await delegate(job, "a")
        except JobFailed:
            await delegate(job, "a", target="spare")

    async def handler(job):
        await (until_aborted if job.labels else only_a_fails)(job)

    with start({"drain": drain, "start": handler}):
        until(lambda: running(jobs))
    start({"drain": nothing, "start": nothing})
    assert ending(jobs, "host", ticket)[0] == "done"


def test_call_for_other_vms_does_not_inherit_a_handled_error(jobs, start, ticket):
    async def drain(job):
        with suppress(JobFailed):
            await delegate(job, "a")
        await delegate(job, "bc")

    with jobs.begin_async("b", "backup"), start({"drain": drain, "start": only_a_fails}):
        until(lambda: progress(jobs) == (1, 0, 2))
    start({"drain": delegating("b"), "start": nothing})
    assert ending(jobs, "host", ticket)[0] == "done"


def test_time_limit_is_suspended_during_a_call(jobs, start, ticket):
    leases, limits = [], []

    async def drain(job):
        leases.append(job)
        await delegate(job, "a")
        await note(job)

    async def note(_job):
        limits.append(leases[0]._held.hold_until < float("inf"))

    start({"drain": drain, "start": note}, hold=3600)
    assert (ending(jobs, "host", ticket)[0], limits) == ("done", [False, True])


def test_error_is_raised_again_by_the_same_call(jobs, start, ticket):
    guests, errors = ["a"], SimpleQueue()

    async def drain(job):
        await delegate(job, "b")
        try:
            await delegate(job, guests)
        except JobFailed as error:
            errors.put(str(error))
        if guests:
            await do(job.wait_abort())

    with start(handlers := {"drain": drain, "start": only_a_fails}):
        first = errors.get(timeout=TIMEOUT)
    guests.clear()
    start(handlers)
    assert (ending(jobs, "host", ticket)[0], errors.get_nowait()) == ("done", first)


def test_new_labels_replace_those_of_a_job_that_was_not_accepted(jobs, start, ticket, monkeypatch):
    targets = []

    def after_its_end(*arguments, real=protocol.look_up):
        while (found := (yield from real(*arguments))).status:
            yield from protocol.sleep(0.01)
        return found

    monkeypatch.setattr(protocol, "look_up", after_its_end)

    async def note(job):
        targets.append(job.labels["target"])

    with jobs.begin_async("a", "backup"), start({"drain": delegating("a", target="old")}):
        until(lambda: progress(jobs))
    start({"drain": delegating("a", target="new"), "start": note})
    assert (ending(jobs, "host", ticket)[0], targets) == ("done", ["new"])


@pytest.mark.parametrize("start", ["asyncio"], indirect=True)
def test_concurrent_calls_for_one_vm_run_both_jobs(jobs, start, ticket, monkeypatch):
    disks, rounds, sleep = [], [], protocol.sleep
    monkeypatch.setattr(protocol, "sleep", lambda seconds: rounds.append(1) or sleep(seconds))

    async def drain(job):
        await asyncio.gather(*(delegate(job, "a", disk=disk) for disk in "12"))

    async def note(job):
        await until_aborted(job)
        disks.append(job.labels["disk"])

    start({"drain": drain, "start": note})
    until(lambda: len(rounds) > 10)
    for count in 1, 2:
        until(lambda: running(jobs) and not jobs.status("a").long.abort)
        jobs.abort("a", reason="finish")
        until(lambda count=count: len(disks) == count)
    assert (ending(jobs, "host", ticket)[0], sorted(disks)) == ("done", ["1", "2"])


@pytest.mark.parametrize("start", ["asyncio"], indirect=True)
@pytest.mark.parametrize(("handler", "state"), [(nothing, "done"), (only_a_fails, "failed")])
def test_job_answers_for_a_call_that_its_handler_has_left_running(
    jobs, start, ticket, handler, state
):
    returned = threading.Event()

    async def drain(job):
        with suppress(JobFailed):
            await asyncio.gather(delegate(job, "a"), delegate(job, "b"))
        returned.set()

    async def b_fails(job):
        if job.vm == "b":
            raise JobFailed
        await handler(job)

    with jobs.begin_async("a", "backup"):
        start({"drain": drain, "start": b_fails})
        assert returned.wait(TIMEOUT)
    assert ending(jobs, "host", ticket)[0] == state
    assert "async start" in {entry.job for entry in jobs.history("a").entries}


def test_delegate_keeps_the_handlers_phase(jobs, start, ticket):
    async def drain(job):
        await do(job.set_phase("own"))
        await delegate(job, "a")
        raise JobFailed(job.phase)

    start({"drain": drain, "start": until_aborted})
    until(lambda: running(jobs))
    assert jobs.status("host").long.phase == "own"
    finish(jobs, "a")
    assert ending(jobs, "host", ticket)[2] == "own"


def test_job_that_is_retried_while_its_parent_waits_counts_as_done(jobs, start, ticket):
    async def handler(job):
        await do(job.set_phase("begun"))
        if job.vm == "a" and not job.accepted.last_error:
            raise OSError

    with jobs.begin_async("b", "backup"):
        start({"drain": delegating("ab"), "start": handler}, attempts=1)
        until(lambda: progress(jobs) == (1, 1, 2) and jobs.status("a").long.left)
        run_on_shard_of(jobs, "a", partial(retry, vm="a"))
    assert ending(jobs, "host", ticket)[0] == "done"


def test_error_names_the_guest(jobs, start, ticket):
    start({"drain": delegating("a", name="web-1"), "start": only_a_fails})
    assert "web-1 (failed" in ending(jobs, "host", ticket)[2]


@pytest.mark.parametrize("how", ["abort", "discard", "replace"])
def test_job_does_not_start_without_its_parent(jobs, start, how):
    with start({"drain": delegating("a")}):
        until(lambda: progress(jobs))
    child, started = jobs.status("a").long.accepted.ticket, []
    (jobs.abort if how == "abort" else jobs.discard)("host")
    if how == "replace":
        worker.accept(jobs, "host", "maintenance")
    start({"start": started.append})
    assert (ending(jobs, "a", child)[0], started) == ("aborted", [])


@pytest.mark.parametrize("is_granted", [False, True])
def test_discard_ends_the_jobs_that_wait_for_permits(jobs, start, monkeypatch, is_granted):
    async def handler(job):
        await do(job.add_limits({"out": 1}, wait=3600))

    if is_granted:  # before a scan has shown the discard
        monkeypatch.setattr(loop.Scan, "has_lost_parent", lambda *_: False)
    with jobs.acquire("out") as permit:
        with start({"drain": delegating("ab")}):
            until(lambda: progress(jobs))
        start({"start": handler}, concurrency=1)
        until(lambda: all(jobs.status(vm).long.accepted.waits_for for vm in "ab"))
        tickets = {vm: jobs.status(vm).long.accepted.ticket for vm in "ab"}
        jobs.discard("host")
        if is_granted:
            permit.end()
        assert [ending(jobs, *each)[0] for each in tickets.items()] == ["aborted"] * 2


@pytest.mark.parametrize("how", ["abort", "discard"])
def test_job_that_got_its_permit_in_a_full_pool_does_not_start_without_its_parent(
    jobs, start, monkeypatch, how
):
    monkeypatch.setattr(attempt, "POOL_WAIT", 0.0)
    started = []

    async def handler(job):
        await do(job.add_limits({job.vm: 1}, wait=3600))
        if job.vm == "b":
            await until_aborted(job)
        else:
            started.append(job.vm)

    with jobs.acquire("a"):
        start({"start": handler}, concurrency=1)
        with start({"drain": delegating("a")}):
            until(lambda: jobs.resource("a").waiters)
        worker.accept(jobs, "b", "start")
        until(lambda: running(jobs))
    until(lambda: jobs.status("a").long.left)
    child = jobs.status("a").long.accepted.ticket
    getattr(jobs, how)("host")
    assert (ending(jobs, "a", child)[0], started) == ("aborted", [])


def test_job_that_has_begun_its_work_continues_after_the_discard(jobs, start):
    with start({"drain": delegating("a"), "start": until_aborted}):
        until(lambda: running(jobs))
    child = jobs.status("a").long.accepted.ticket
    jobs.discard("host")
    start({"start": until_aborted})
    until(lambda: jobs.status("a").long.accepted.attempts)
    finish(jobs, "a")
    assert ending(jobs, "a", child)[0] == "done"


def test_busy_guests_get_no_waiter_and_no_history_entry(jobs, start, monkeypatch):
    waits, real = [], delegation.begin.begin
    with jobs.begin("a", "modify"), jobs.begin_async("b", "backup"):
        monkeypatch.setattr(delegation.begin, "begin", lambda *a: waits.append(a[-1]) or real(*a))
        with start({"drain": delegating("abc"), "start": nothing}):
            until(lambda: progress(jobs) == (1, 0, 3) and len(waits) > 10)
    assert set(waits) == {None}
    assert [len(jobs.history(vm).entries) for vm in "ab"] == [1, 1]


@pytest.mark.parametrize("is_aborted", [False, True])
def test_guest_whose_sync_jobs_leave_no_gap_gets_a_waiter(jobs, other, start, ticket, is_aborted):
    first = jobs.begin("a", "query")
    with ThreadPoolExecutor() as pool:
        second = pool.submit(other.begin, "a", "query", wait=TIMEOUT)
        start({"drain": delegating("a"), "start": nothing})
        until(lambda: progress(jobs) and jobs.status("a").waiters)
        first.end()
        with second.result():
            until(lambda: jobs.status("a").waiters)
            if is_aborted:
                jobs.abort("host")
                until(lambda: not jobs.status("a").waiters)
    assert ending(jobs, "host", ticket)[0] == ("aborted" if is_aborted else "done")
