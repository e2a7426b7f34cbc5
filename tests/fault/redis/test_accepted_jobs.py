"""An answer about an accepted job survives a fail-over, or the call raises."""

from __future__ import annotations

import asyncio
import threading
from functools import partial

import pytest
from msgspec.structs import replace

import distjob
from distjob import worker
from distjob.errors import BackendUnavailable, LeaseLost, OutcomeUnknown
from distjob.history.rules import Outcome
from distjob.protocol import admin, retry
from distjob.protocol.effects import Read, perform
from distjob.protocol.recovery import verify
from distjob.rules.keys import Key
from distjob.rules.vm import VM
from distjob.testing.contract import try_until
from distjob.worker import aio, protocol
from distjob.worker.retry import retry as retry_job
from fault.redis import test_lost_writes as lost_writes
from support.accepted import store_job
from support.servers import wait_for
from support.workers import Worker, do, in_thread, module_for, step, until_aborted

stack, start, server = lost_writes.stack, lost_writes.start, lost_writes.server
replica, stall_replica = lost_writes.replica, lost_writes.stall_replica


class Controller:
    """A client of either API. Calling the controller calls a function, and awaits its result."""

    def __init__(self, stack, api, settings):
        self._loop = None
        if api == "asyncio":
            self._loop = asyncio.new_event_loop()
            thread = threading.Thread(target=self._loop.run_forever)
            thread.start()
            stack.callback(self._loop.close)
            stack.callback(thread.join)
            stack.callback(self._loop.call_soon_threadsafe, self._loop.stop)
        package, module = (distjob.aio, aio) if self._loop else (distjob, worker)
        self.jobs = try_until(lambda: self(package.connect, settings))
        stack.callback(self, self.jobs.close)
        self.accept = partial(self, module.accept, self.jobs, "vm", "backup", key="order-7")
        self.outcome = partial(self, module.outcome, self.jobs, "vm")
        self.adopt = partial(self, self.jobs.adopt, "vm", "backup")
        self.shard = self(self.jobs._router.route, "vm")

    def __call__(self, function, *args, **options):
        async def call():
            return await do(function(*args, **options))

        if self._loop is None:
            return function(*args, **options)
        return asyncio.run_coroutine_threadsafe(call(), self._loop).result()

    def run(self, operation, *args, **options):
        return self(self.shard.runner.run, operation(self.shard.state, *args, **options))

    def job(self):
        return self(self.jobs.status, "vm").long

    def stored(self):
        return self.run(lambda _: perform(Read(Key(VM, "vm")))).value


@pytest.fixture
def settings(server, replica, fresh_namespace, monkeypatch):
    monkeypatch.setattr(retry, "RETRY_PERIOD", 0.3)
    return {
        "redis": {"url": server.url},
        "namespace": fresh_namespace,
        "history": True,
        "session": {"ttl": lost_writes.LONG_TTL},
        "disposable": True,
    }


@pytest.fixture
def ctl(stack, api, settings):
    return Controller(stack, api, settings)


@pytest.fixture
def fail_over(server, replica):
    """A function that kills the primary, and gives its address to the replica."""

    def fail_over():
        server.kill()
        replica.promote()
        assert "OK" in replica.node.ask("CONFIG", "SET", "port", str(server.port))

    return fail_over


def run_before(monkeypatch, action, module, name):
    """Run ``action`` before the next call of a module's function."""
    real = getattr(module, name)

    def call(*args):
        monkeypatch.setattr(module, name, real)
        action()
        return real(*args)

    monkeypatch.setattr(module, name, call)


@pytest.fixture
def fail_over_before(monkeypatch, fail_over):
    """A function that causes a fail-over before the next call of a module's function."""
    return partial(run_before, monkeypatch, fail_over)


def accept_unconfirmed(ctl):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ctl.shard.state.session, "retry_period", 1.0)
        with pytest.raises(OutcomeUnknown):
            ctl.accept()
    wait_for(lambda: ctl.job().awaits_worker, "the acceptance on the primary")


def write_done(ctl, lease):
    ctl.run(protocol.write_outcome, lease._held, 0.0, Outcome.ENDED, {})


def test_repeated_accept_returns_no_ticket_that_the_replica_lacks(ctl, stall_replica):
    stall_replica()
    accept_unconfirmed(ctl)
    with pytest.raises(OutcomeUnknown, match="acceptance of the job is in effect"):
        ctl.accept()


def test_repeated_accept_raises_if_the_found_job_is_lost(ctl, stall_replica, fail_over_before):
    stall_replica()
    accept_unconfirmed(ctl)
    fail_over_before(protocol, "confirm")
    with pytest.raises(OutcomeUnknown, match="no longer shows"):
        ctl.accept()


def test_retry_that_the_replica_lacks_takes_effect_and_raises(ctl, settings, stall_replica):
    with distjob.connect(settings) as jobs:
        store_job(jobs, "vm", given_up=True)
    stall_replica()
    with pytest.raises(OutcomeUnknown, match="the retry is in effect"):
        ctl.run(retry_job, "vm")
    assert ctl.job().awaits_worker


def test_answers_survive_a_fail_over(ctl, stall_replica, fail_over):
    ticket = ctl.accept()
    assert ctl.accept() == ticket
    ctl(ctl.jobs.abort, "vm", reason="not wanted")
    ctl(ctl.jobs.discard, "vm")
    assert ctl.stored() is None
    stall_replica()
    fail_over()
    assert ctl.outcome(ticket, wait=60).reason == "not wanted"
    assert (ctl.accept(), ctl.stored()) == (ticket, None)


@pytest.mark.parametrize("call", ["abort", "discard", "evict", "run"])
def test_job_ends_and_is_reported_on_a_full_server(ctl, api, settings, server, call):
    async def handler(job):
        pass

    ticket = ctl.accept()
    assert "OK" in server.ask("CONFIG", "SET", "maxmemory", "1")
    assert ctl.accept() == ticket
    if call != "run":
        ctl(getattr(ctl.jobs, call), "vm", *([[ctl.job().ticket]] if call == "evict" else []))
    with Worker(api, settings, {"backup": handler}):
        assert ctl.outcome(ticket, wait=60).state == ("done" if call == "run" else "aborted")
    assert (ctl.accept(), ctl.stored()) == (ticket, None)
    with pytest.raises(BackendUnavailable, match="the store is full"):
        ctl.accept(key="order-8")


def test_outcome_is_confirmed_only_once(ctl, stall_replica):
    ticket = ctl.accept()
    ctl(ctl.jobs.discard, "vm")
    found = ctl.outcome(ticket)
    stall_replica()
    assert ctl.outcome(ticket) == found


def test_outcome_of_a_reused_key_is_confirmed_again(ctl, stall_replica):
    ticket = ctl.accept()
    ctl(ctl.jobs.discard, "vm")
    ctl.outcome(ticket)
    ctl.run(protocol.history._rewrite, ctl.shard.state.session, "vm", lambda _: None)  # expiry
    assert ctl.accept() == ticket
    stall_replica()
    with pytest.raises(OutcomeUnknown):
        ctl(ctl.jobs.discard, "vm")
    with pytest.raises(BackendUnavailable):
        ctl.outcome(ticket)


def test_unconfirmed_abort_raises_and_takes_effect(ctl, api, settings, stall_replica):
    started = []

    async def handler(job):
        started.append(job.vm)

    ticket = ctl.accept()
    stall_replica()
    for _ in range(2):
        with pytest.raises(OutcomeUnknown, match="abort request is in effect"):
            ctl(ctl.jobs.abort, "vm", ticket=ticket)
    with Worker(api, settings, {"backup": handler}):
        wait_for(lambda: ctl.job() is None, "the end of the job")
    assert not started
    with pytest.raises(BackendUnavailable):
        ctl.outcome(ticket)


@pytest.mark.parametrize("is_step", [False, True])
def test_unconfirmed_abort_of_a_parent_ends_it_and_its_jobs(
    ctl, api, settings, stall_replica, is_step
):
    async def parent(job):
        delegate = partial(module_for(job).delegate, job, "save", dict.fromkeys("ab"))
        await (step(job, "save", delegate) if is_step else do(delegate()))

    ctl.accept()
    with Worker(api, settings, {"backup": parent, "save": until_aborted}, concurrency=1):
        wait_for(lambda: ctl.job().progress and ctl(ctl.jobs.status, "a").long.phase, "a start")
        stall_replica()
        with pytest.raises(OutcomeUnknown):
            ctl(ctl.jobs.abort, "vm")
        wait_for(lambda: not ctl(ctl.jobs.list), "the end of all jobs")


def test_abort_of_a_job_that_ends_with_its_owner_needs_no_replica(ctl, stall_replica):
    lease = ctl(ctl.jobs.begin_async, "vm", "backup", on_owner_loss="release")
    stall_replica()
    ctl(ctl.jobs.abort, "vm")
    ctl(lease.end)


@pytest.mark.parametrize("call", ["abort", "discard"])
def test_call_raises_if_a_fail_over_undoes_it(ctl, stall_replica, fail_over_before, call):
    ctl.accept()
    stall_replica()
    fail_over_before(admin, "confirm")
    with pytest.raises(OutcomeUnknown, match="no longer shows"):
        ctl(getattr(ctl.jobs, call), "vm")


@pytest.mark.parametrize("call", ["discard", "evict"])
def test_unconfirmed_removal_raises_and_is_no_answer(ctl, stall_replica, call):
    ticket = ctl.accept()
    arguments = [[ctl.job().ticket]] if call == "evict" else []
    stall_replica()
    with pytest.raises(OutcomeUnknown, match="removal of the job is in effect"):
        ctl(getattr(ctl.jobs, call), "vm", *arguments)
    assert ctl.stored() is None
    with pytest.raises(BackendUnavailable):
        ctl.outcome(ticket)


def test_worker_does_not_rely_on_an_unconfirmed_outcome(ctl, stall_replica, fail_over_before):
    ticket, lease = ctl.accept(), ctl.adopt()
    stall_replica()
    with pytest.raises(BackendUnavailable):
        write_done(ctl, lease)
    with pytest.raises(BackendUnavailable):
        ctl.run(protocol.has_outcome, "vm", ticket)
    fail_over_before(protocol.history, "replicate")
    with pytest.raises(BackendUnavailable, match="has lost the end"):
        write_done(ctl, lease)
    lost_writes.keep(lease)


def test_job_whose_end_is_lost_is_ended_again(ctl, stall_replica, fail_over_before):
    ticket, lease = ctl.accept(), ctl.adopt()
    write_done(ctl, lease)
    stall_replica()
    ctl(lease.end)
    fail_over_before(protocol.history, "replicate")
    with pytest.raises(BackendUnavailable, match="has lost the end"):
        ctl.outcome(ticket)
    assert ctl.outcome(ticket, wait=60).state == "done"


@pytest.mark.parametrize("aborted", [False, True])
def test_job_that_comes_back_is_not_left_held(ctl, stall_replica, fail_over, aborted):
    ctl.accept()
    lease = ctl.adopt()
    if aborted:
        ctl(ctl.jobs.abort, "vm")
        stall_replica()
        fields = {"by": ctl.shard.state.owner}
        ctl.run(protocol.write_outcome, lease._held, 0.0, Outcome.ENDED, fields)
    else:
        write_done(ctl, lease)
        stall_replica()
    ctl(lease.end)
    fail_over()
    returned = try_until(ctl.stored)
    ctl.run(verify, ctl.shard.state.session)  # as the next renewal does
    wait_for(lambda: ctl.stored() != returned, "the cleanup")
    assert ctl.job().awaits_worker if aborted else ctl.job() is None


def test_fields_and_the_start_of_an_attempt_need_the_replicas(ctl, stall_replica, fail_over):
    ctl.accept()
    stall_replica()
    lease = ctl.adopt()
    update = partial(ctl.run, protocol.update, lease._held)
    for _ in range(2):
        with pytest.raises(OutcomeUnknown):
            update(lease.accepted, example=["web-1"])
    with pytest.raises(OutcomeUnknown):
        update(replace(lease.accepted, attempts=1))
    assert ctl.job().accepted.attempts == 0
    ctl.run(admin.abort, "vm", "", replicated=False)
    update(replace(lease.accepted, attempts=1))
    fail_over()
    with pytest.raises(LeaseLost):
        update(lease.accepted, example=["web-1"])


def test_stored_step_survives_a_fail_over(stack, api, settings, stall_replica, fail_over):
    settings["session"] = {"ttl": 15}  # a fail-over pauses adoptions for this long
    ctl = Controller(stack, api, settings)
    calls, results, has_failed_over = [], [], threading.Event()

    async def handler(job):
        results.append(await step(job, "snapshot", lambda: calls.append(1) or len(calls)))
        if len(results) == 1:
            await in_thread(job, has_failed_over.wait, 60)
            raise OSError("the next attempt reads the job from the new primary")

    ticket = ctl.accept()
    with Worker(api, settings, {"backup": handler}):
        wait_for(lambda: results, "the step")
        stall_replica()
        fail_over()
        has_failed_over.set()
        assert ctl.outcome(ticket, wait=90).state == "done"
    assert results == [1, 1]


@pytest.mark.parametrize("is_aborted", [False, True])
def test_no_step_follows_one_that_the_replica_lacks(
    ctl, api, settings, stall_replica, fail_over, monkeypatch, is_aborted
):
    events, confirmations, confirm = [], [], protocol.confirm

    def counted(*args):
        confirmations.append(len(events))
        return confirm(*args)

    def copy():
        if is_aborted:
            ctl(ctl.jobs.abort, "vm")
        stall_replica()
        events.append("copy")

    async def handler(job):
        await step(job, "copy", in_thread, job, copy)
        await step(job, "delete", events.append, "delete")

    monkeypatch.setattr(protocol, "confirm", counted)
    ticket = ctl.accept()
    with Worker(api, settings, {"backup": handler}):
        wait_for(lambda: confirmations.count(1) > 2 or "delete" in events, "a repeated write")
        events.append("fail-over")
        fail_over()
        assert ctl.outcome(ticket, wait=90).state == "done"
    assert events == ["copy", "fail-over", "delete"]
