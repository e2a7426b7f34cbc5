"""Workers of both APIs: outcomes, retries, stops, crashes, aborts, limits and delegation."""

from __future__ import annotations

import asyncio
import itertools
import threading
import time
from contextlib import suppress
from functools import partial
from queue import SimpleQueue

import pytest

import distjob
from distjob import Acceptance, JobFailed, WrongJob, worker
from distjob.backend.runtime import run_sync
from distjob.rules.optional_formats.work_labels import CALL, SOURCE_ID, with_own_labels
from distjob.testing import outage
from distjob.worker import attempt, loop, rules
from support.wait import until
from support.workers import (
    do,
    ending,
    finish,
    in_thread,
    module_for,
    nothing,
    running,
    step,
    until_aborted,
)

WAIT = 30


def test_handler_gets_the_arguments_and_the_job_is_done(jobs, start):
    seen = []

    async def handler(job):
        seen.append((job.vm, dict(job.labels), job.accepted))
        await do(job.set_labels({"replaced": "all"}))

    other = worker.accept(jobs, "other", "save")
    ticket = worker.accept(jobs, "vm", "backup", labels={"pool": "cold"})
    start({"backup": handler})
    assert ending(jobs, "vm", ticket) == ("done", None, None)
    assert seen == [("vm", {"pool": "cold"}, Acceptance(ticket, attempts=1))]
    assert jobs.status("vm").idle
    assert worker.outcome(jobs, "other", other).state == "waiting"


def test_worker_takes_only_the_names_that_it_knows(jobs, start):
    resize = worker.accept(jobs, "a", "maintenance", name="resize", key="k")
    start({"drain": nothing, "maintenance": nothing})
    for name in "drain", None:
        assert ending(jobs, "b", worker.accept(jobs, "b", "maintenance", name=name))[0] == "done"
    assert jobs.status("a").long.accepted == Acceptance(resize, name="resize")
    with pytest.raises(distjob.BadRequest, match="already used"):
        worker.accept(jobs, "a", "maintenance", name="drain", key="k")
    start({"resize": nothing})
    assert ending(jobs, "a", resize)[0] == "done"


def test_outcome_is_in_the_store_before_the_job_ends(jobs, start, monkeypatch):
    states = SimpleQueue()
    for lease in distjob.Lease, distjob.aio.Lease:

        def end(self, real=lease.end):
            reader = threading.Thread(target=lambda: states.put(jobs.history("vm").entries))
            reader.start()
            reader.join()
            return real(self)

        monkeypatch.setattr(lease, "end", end)
    ticket = worker.accept(jobs, "vm", "backup")
    start({"backup": nothing}, {"history": False})  # it writes to the history that exists
    assert [e.outcome for e in states.get(timeout=WAIT) if e.ticket == ticket] == ["ended"]


def test_repeated_request_and_delegation_need_no_history_setting(settings, start):
    runs, off = [], {"history": False}

    async def drain(job):
        await do(module_for(job).delegate(job, "backup", {"vm": None}))

    async def back_up(job):
        runs.append(job.vm)

    start({"maintenance": drain, "backup": back_up}, off)
    with distjob.connect(settings | off) as jobs:
        for _ in range(2):
            ticket = worker.accept(jobs, "host", "maintenance", key="k")
            assert ending(jobs, "host", ticket) == ("done", None, None)
    assert runs == ["vm"]


def test_job_whose_outcome_is_written_is_ended_without_another_run(jobs, start, monkeypatch):
    runs = []

    async def handler(job):
        runs.append(job.vm)

    for lease in distjob.Lease, distjob.aio.Lease:

        def end(self, real=lease.end):
            if runs == ["vm"]:
                runs.append("the end fails")
                raise distjob.BackendUnavailable("down")
            return real(self)

        monkeypatch.setattr(lease, "end", end)
    ticket = worker.accept(jobs, "vm", "backup")
    start({"backup": handler})
    assert ending(jobs, "vm", ticket) == ("done", None, None)
    assert runs == ["vm", "the end fails"]


def test_oldest_jobs_start_first_within_the_bound(jobs, start):
    tickets = {}
    for vm in "dcba":
        tickets[vm] = worker.accept(jobs, vm, "backup")
        until(lambda vm=vm: jobs.status(vm).long.seconds > 0.005)
    start({"backup": until_aborted, "save": nothing}, concurrency=2)
    until(lambda: len(running(jobs)) == 2)
    assert ending(jobs, "e", worker.accept(jobs, "e", "save"))[0] == "done"  # its own bound
    assert running(jobs) == ["c", "d"]
    jobs.abort("d", ticket=tickets["d"], reason="finish")
    assert ending(jobs, "d", tickets["d"])[0] == "done"
    until(lambda: running(jobs) == ["b", "c"])


@pytest.mark.parametrize(
    "error", [JobFailed("no room"), ExceptionGroup("", [JobFailed("no room")])]
)
def test_job_failed_ends_the_job_without_a_retry(jobs, start, error):
    runs = []

    async def handler(job):
        runs.append(await do(job.set_phase("copy")))
        raise error

    ticket = worker.accept(jobs, "vm", "backup")
    start({"backup": handler})
    assert ending(jobs, "vm", ticket) == ("failed", "JobFailed", "no room")
    assert worker.outcome(jobs, "vm", ticket).public()["reason"] == "no room"
    assert len(runs) == 1


def test_job_fails_with_the_last_error_after_its_attempts(jobs, start):
    async def handler(job):
        raise OSError(f"host-7:\nattempt {job.accepted.attempts}")

    ticket = worker.accept(jobs, "vm", "backup")
    start({"backup": handler}, attempts=3)
    assert ending(jobs, "vm", ticket) == ("failed", "OSError", "host-7: attempt 3")
    assert "host-7" not in str(worker.outcome(jobs, "vm", ticket).public())


def test_retry_waits_for_its_backoff_but_an_abort_does_not(jobs, start, monkeypatch):
    monkeypatch.setattr(loop, "backoff", lambda accepted: 3600 * rules.backoff(accepted))

    async def handler(_job):
        raise OSError("busy")

    ticket = worker.accept(jobs, "vm", "backup")
    start({"backup": handler, "save": nothing})
    until(lambda: (job := jobs.status("vm").long).awaits_worker and job.accepted.error)
    assert ending(jobs, "later", worker.accept(jobs, "later", "save"))[0] == "done"
    accepted = jobs.status("vm").long.accepted
    assert accepted == Acceptance(ticket, 1, error="OSError: busy", retry_at=accepted.retry_at)
    assert accepted.retry_at
    jobs.abort("vm", ticket=ticket, reason="enough")
    assert ending(jobs, "vm", ticket) == ("aborted", None, "enough")


def test_backoff_grows_to_a_minute():
    delays = [rules.backoff(Acceptance("t", attempts)) for attempts in (0, 1, 2, 3, 4, 10**6)]
    assert delays == [0, 1, 4, 16, 60, 60]
    assert rules.backoff(Acceptance("t", 3, interrupted=True)) == 0


async def fails_in_a_phase(job):
    await do(job.set_phase("copy"))
    raise OSError("no answer")


async def fails_for_good_in_a_libvirt_call(job):
    await do(job.set_labels(with_own_labels({}, {CALL: "virDomainSave", SOURCE_ID: "a"})))
    raise JobFailed("no answer")


@pytest.mark.parametrize("handler", [fails_in_a_phase, fails_for_good_in_a_libvirt_call])
def test_job_whose_work_may_continue_is_kept_for_an_operator(jobs, start, handler):
    ticket = worker.accept(jobs, "vm", "backup")
    start({"backup": handler}, attempts=2)
    assert ending(jobs, "vm", ticket)[::2] == ("given up", "no answer")
    until(jobs.orphans)
    assert jobs.status("vm").long.accepted.attempts == 2
    jobs.discard("vm")
    assert ending(jobs, "vm", ticket)[::2] == ("failed", "no answer")


def test_job_that_kills_its_workers_is_given_up(jobs, start):
    started = SimpleQueue()

    async def handler(job):
        started.put(job.accepted.attempts)
        await do(job.wait_abort())

    ticket = worker.accept(jobs, "vm", "backup")
    for count in 1, 2:
        victim = start({"backup": handler}, attempts=2)
        assert started.get(timeout=WAIT) == count
        victim.kill()
    start({"backup": handler}, attempts=2)
    assert ending(jobs, "vm", ticket)[:2] == ("given up", "Interrupted")
    assert started.empty()


async def waits_for_a_permit(job):
    await do(job.set_phase("copy"))
    await do(job.add_limits({"host": 1}, wait=3600))


async def reports_progress(job):
    await do(job.set_phase("copy"))
    for done in itertools.count():
        await do(job.set_progress(done))
        await do(job._runner.run(attempt.protocol.sleep(0.005)))


@pytest.mark.parametrize("handler", [until_aborted, waits_for_a_permit, reports_progress])
def test_stop_detaches_the_job_and_uses_no_attempt(jobs, start, handler, caplog):
    ticket = worker.accept(jobs, "vm", "maintenance")
    with jobs.acquire("host"):
        for _ in range(2):
            deploy = start({"maintenance": handler}, attempts=1)
            if waits_for := ("host",) * (handler is waits_for_a_permit):
                until(lambda: jobs.resource("host").waiters)
            else:
                until(lambda: (job := jobs.status("vm").long).alive and job.accepted.attempts)
            until(lambda: running(jobs))
            deploy.stop()
            job = jobs.status("vm").long
            assert job.left == "detached"
            assert job.accepted == Acceptance(ticket, interrupted=True, waits_for=waits_for)
            assert job.awaits_worker
    assert not [record for record in caplog.records if record.levelname != "INFO"]
    start({"maintenance": nothing}, attempts=1)
    assert ending(jobs, "vm", ticket)[0] == "done"


@pytest.mark.parametrize("place", ["handler", "step in another thread or task"])
def test_stop_waits_for_a_handler_that_it_cannot_interrupt(jobs, start, monkeypatch, place):
    monkeypatch.setattr(loop, "STOP_WAIT", 0.01)
    looks, real = [], loop.Worker._vms_with_work
    monkeypatch.setattr(loop.Worker, "_vms_with_work", lambda self: looks.append(1) or real(self))
    started, events = threading.Event(), []

    async def copy(job):
        started.set()
        sleep = time.sleep if module_for(job) is worker else asyncio.sleep
        while len(looks) < 4 and not events:
            with suppress(asyncio.CancelledError):
                await do(sleep(0.01))
        events.append("copied")

    async def leave_a_step(job):
        if module_for(job) is worker:
            threading.Thread(target=lambda: run_sync(step(job, "copy", copy, job))).start()
        else:
            tasks.append(asyncio.create_task(step(job, "copy", copy, job)))
        await in_thread(job, started.wait, WAIT)

    tasks = []
    worker.accept(jobs, "vm", "backup")
    worker.accept(jobs, "stops at once", "save")
    with start({"backup": copy if place == "handler" else leave_a_step, "save": until_aborted}):
        assert started.wait(WAIT)
        until(lambda: "stops at once" in running(jobs))
    events.append("stopped")
    assert events == ["copied", "stopped"]


def test_stop_does_not_wait_for_a_handler_that_has_lost_its_job(jobs, monkeypatch, caplog):
    monkeypatch.setattr(loop, "STOP_WAIT", 0.01)
    stop, release, events = threading.Event(), threading.Event(), []

    def hang(job):
        stop.set()
        until(lambda: "the worker stops once the handlers for 'vm' have ended" in caplog.text)
        jobs.evict("vm", [job.ticket])
        events.append(release.wait(WAIT))

    worker.accept(jobs, "vm", "backup")
    worker.run(jobs, {"backup": hang}, stop=stop)
    assert events == []
    release.set()


@pytest.mark.second_tier
def test_outage_that_loses_the_lease_uses_no_attempt(settings, jobs, start):
    events = SimpleQueue()

    async def handler(job):
        events.put("started")
        try:
            await until_aborted(job)
        finally:
            events.put("lost" if job.lost else "returned")

    ticket = worker.accept(jobs, "vm", "backup")
    start({"backup": handler}, {"session": {"ttl": 1}}, attempts=1)
    assert events.get(timeout=WAIT) == "started"
    until(lambda: running(jobs))
    with outage(settings["memory"]["name"]):
        assert events.get(timeout=WAIT) == "lost"
    assert events.get(timeout=WAIT) == "started"
    jobs.abort("vm", ticket=ticket, reason="finish")
    assert ending(jobs, "vm", ticket)[0] == "done"


def test_abort_of_a_job_that_never_started_needs_no_handler_and_no_room(jobs, start):
    worker.accept(jobs, "first", "backup")
    start({"backup": until_aborted}, concurrency=1)
    until(lambda: running(jobs))
    ticket = worker.accept(jobs, "vm", "backup")
    jobs.abort("vm", ticket=ticket, reason="a mistake")
    found = worker.outcome(jobs, "vm", ticket, wait=WAIT)
    assert (found.state, found.by.controller, found.reason) == ("aborted", "api", "a mistake")
    assert found.public()["reason"] is None
    with pytest.raises(WrongJob):
        jobs.abort("vm", ticket=ticket)


def test_abort_of_an_interrupted_job_reaches_the_next_handler(jobs, start):
    cleaned = []

    async def cleans_up(job):
        cleaned.append(job.abort_requested.reason)
        raise JobFailed

    ticket = worker.accept(jobs, "vm", "backup")
    with start({"backup": until_aborted}):
        until(lambda: running(jobs))
    jobs.abort("vm", ticket=ticket, reason="enough")
    start({"backup": cleans_up})
    assert (ending(jobs, "vm", ticket), cleaned) == (("aborted", None, "enough"), ["enough"])


def test_only_a_started_job_has_permits_and_an_abort_ends_its_wait(jobs, start):
    with jobs.acquire("host"):
        ticket = worker.accept(jobs, "vm", "backup")
        assert not jobs.resource("host").waiters
        start({"backup": waits_for_a_permit})
        until(lambda: jobs.resource("host").waiters)
        jobs.abort("vm", ticket=ticket)
        assert ending(jobs, "vm", ticket)[0] == "aborted"
    assert ending(jobs, "vm", worker.accept(jobs, "vm", "backup"))[0] == "done"
    until(lambda: jobs.resource("host").idle)


def test_job_with_a_permit_starts_although_handlers_that_wait_for_it_fill_the_bound(jobs, start):
    async def handler(job):
        await do(job.add_limits({"host": 1}, wait=3600))
        await until_aborted(job)

    tickets = {"a": worker.accept(jobs, "a", "backup")}
    with start({"backup": handler}, concurrency=1):
        until(lambda: running(jobs))
        tickets |= {vm: worker.accept(jobs, vm, "backup") for vm in "bc"}
        start({"backup": handler}, concurrency=1)
        until(lambda: jobs.resource("host").waiters)
    until(lambda: running(jobs) == ["a"])
    until(lambda: sum(vm.long.awaits_worker for vm in jobs.list()) == 1)  # it has no permit
    for vm in tickets:
        jobs.abort(vm, reason="finish")
    assert ending(jobs, "a", tickets["a"])[0] == "done"


def test_job_with_a_permit_waits_for_handlers_that_are_working(jobs, start):
    async def handler(job):
        await do(job.add_limits({"host": 2}))
        await until_aborted(job)

    for vm in "ab":
        worker.accept(jobs, vm, "backup")
    with start({"backup": handler}):
        until(lambda: len(running(jobs)) == 2)
    start({"backup": handler, "save": nothing}, concurrency=1)
    assert ending(jobs, "later", worker.accept(jobs, "later", "save"))[0] == "done"
    assert len(running(jobs)) == 1


# -- delegate ----------------------------------------------------------------------------------


async def drain(job):
    vms = {vm: {"host": job.vm} for vm in job.labels["vms"]}
    await do(module_for(job).delegate(job, "migration out", vms))


@pytest.mark.second_tier
def test_drain_waits_for_a_busy_guest_and_does_not_repeat_a_job_after_a_deploy(jobs, start):
    done = []

    async def migrate(job):
        await until_aborted(job)
        done.append((job.vm, job.labels["host"]))

    handlers = {"maintenance": drain, "migration out": migrate}
    ticket = worker.accept(jobs, "host", "maintenance", labels={"vms": "ab"})
    with jobs.begin_async("a", "backup"), start(handlers, concurrency=1):
        finish(jobs, "b")
        until(lambda: jobs.status("host").long.progress == distjob.Progress(1, 2, "jobs"))
    start(handlers, concurrency=1)
    finish(jobs, "a")
    assert ending(jobs, "host", ticket)[0] == "done"
    assert done == [("b", "host"), ("a", "host")]


def test_abort_of_a_drain_without_a_worker_aborts_its_jobs(jobs, start):
    handlers = {"maintenance": drain, "migration out": until_aborted}
    ticket = worker.accept(jobs, "host", "maintenance", labels={"vms": "abc"})
    with jobs.begin_async("c", "backup") as backup:
        with start(handlers, concurrency=1):
            until(lambda: running(jobs) and all(jobs.status(vm).long for vm in "ab"))
            until(lambda: jobs.status("b").long.accepted)
        tickets = {vm: jobs.status(vm).long.accepted.ticket for vm in "ab"}
        jobs.abort("host", ticket=ticket, reason="wrong host")
        start(handlers, concurrency=1)
        assert ending(jobs, "host", ticket) == ("aborted", None, "wrong host")
        assert [vm.vm for vm in jobs.list()] == ["c"]
        assert backup.abort_requested is None
    assert {ending(jobs, *each) for each in tickets.items()} == {("aborted", None, "wrong host")}


def test_drain_fails_with_the_names_of_the_jobs_that_are_not_done(jobs, start):
    async def migrate(job):
        if job.vm != "b":
            raise JobFailed("no room") if job.vm == "a" else OSError("a secret")

    ticket = worker.accept(jobs, "host", "maintenance", labels={"vms": "abc"})
    start({"maintenance": drain, "migration out": migrate}, attempts=1)
    reason = "2 of 3 jobs are not done: a (failed: no room), c (failed: OSError)"
    assert ending(jobs, "host", ticket) == (
        "failed",
        "JobFailed",
        f"{reason} -- errors: c: a secret",
    )
    assert worker.outcome(jobs, "host", ticket).public()["reason"] == reason


def test_handler_delegates_twice_to_one_vm_and_a_deploy_repeats_neither_job(jobs, start):
    moves = []

    async def out_and_back(job):
        for target in "spare", "home":
            await do(module_for(job).delegate(job, "migration out", {"a": {"target": target}}))

    async def migrate(job):
        if job.labels["target"] == "home":
            await until_aborted(job)
        moves.append(job.labels["target"])

    handlers = {"maintenance": out_and_back, "migration out": migrate}
    ticket = worker.accept(jobs, "host", "maintenance")
    with start(handlers):
        until(lambda: running(jobs))
    start(handlers)
    finish(jobs, "a")
    assert (ending(jobs, "host", ticket)[0], moves) == ("done", ["spare", "home"])


def test_later_attempt_follows_its_jobs_with_other_labels_and_keeps_its_progress(jobs, start):
    targets = []

    async def drain_to(target, vms, job):
        labels = {vm: {"target": target} for vm in vms}
        await do(module_for(job).delegate(job, "migration out", labels))

    async def migrate(job):
        await until_aborted(job)
        targets.append(job.labels["target"])

    def progress():
        return (found := jobs.status("host").long.progress) and (found.done, found.total)

    start({"migration out": migrate})
    ticket = worker.accept(jobs, "host", "maintenance")
    with start({"maintenance": partial(drain_to, "first", "abc")}):
        finish(jobs, "a")
        until(lambda: progress() == (1, 3) and running(jobs) == ["b", "c"])
    rounds = SimpleQueue()
    with pytest.MonkeyPatch.context() as patch:

        def sleep(seconds, real=attempt.protocol.sleep):
            rounds.put(None)
            return real(seconds)

        patch.setattr(attempt.protocol, "sleep", sleep)
        start({"maintenance": partial(drain_to, "second", "bc")})
        rounds.get(timeout=WAIT)
    finish(jobs, "b")
    until(lambda: progress() == (2, 3))
    finish(jobs, "c")
    assert (ending(jobs, "host", ticket)[0], targets) == ("done", ["first"] * 3)


def test_handler_does_not_see_the_phase_of_its_delegate_call(jobs, start):
    phases = []

    async def drain(job):
        phases.append(job.phase)
        if not job.phase:
            await do(module_for(job).delegate(job, "save", {"guest": None}))
            await do(job.set_phase("moved"))
        phases.append(job.phase)

    start({"save": until_aborted})
    ticket = worker.accept(jobs, "host", "maintenance")
    with start({"maintenance": drain}):
        until(lambda: running(jobs))
    assert jobs.status("host").long.phase == "delegating save"
    finish(jobs, "guest")
    start({"maintenance": drain})
    assert (ending(jobs, "host", ticket)[0], phases) == ("done", ["", "", "moved"])
