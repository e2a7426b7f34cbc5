"""A stop leaves libvirt's work running, and the end of a step or a handler ends it."""

from __future__ import annotations

import asyncio
import threading
from contextlib import ExitStack, asynccontextmanager, suppress
from functools import partial
from importlib import import_module

import pytest

import distjob
from distjob import JobFailed, worker
from distjob.rules.optional_formats.work_labels import has_call
from distjob.worker import aio, loop, stop
from support.wait import until
from support.workers import (
    APIS,
    TIMEOUT,
    Worker,
    do,
    ending,
    in_thread,
    is_stopping,
    module_for,
    step,
)

on_asyncio = pytest.mark.parametrize("host", ["asyncio"], indirect=True)
SNAPSHOT = "<domainsnapshot><name>b</name></domainsnapshot>"


class Host:
    """One accepted job on a guest, and its workers."""

    def __init__(self, stack, api, settings, guest):
        self._stack, self._api, self._settings, self._raw = stack, api, settings, guest.raw
        self.jobs, self.vm = stack.enter_context(distjob.connect(settings)), guest.raw.UUIDString()
        self.ticket, self.kind, self.leases = None, "maintenance", []

    @asynccontextmanager
    async def block(self, job):
        if module_for(job) is aio:
            dom = import_module("distjob.libvirt.aio").AsyncDomains(job._parent).domain(self._raw)
            async with dom.job(job):
                yield dom
        else:
            dom = import_module("distjob.libvirt").Domains(job._parent).domain(self._raw)
            with dom.job(job):
                yield dom

    def start(self, body, *, in_block=True, attempts=1):
        """Start a worker that runs ``body(job, dom)`` in a block, or else ``body(job)``."""

        async def handler(job):
            self.leases.append(job)
            if not in_block:
                return await body(job)
            async with self.block(job) as dom:
                return await body(job, dom)

        self.ticket = self.ticket or worker.accept(self.jobs, self.vm, self.kind)
        started = Worker(self._api, self._settings, {self.kind: handler}, attempts=attempts)
        return self._stack.enter_context(started)

    def end(self):
        return ending(self.jobs, self.vm, self.ticket)

    def is_handed_on(self):
        return self.jobs.status(self.vm).long.accepted.interrupted


@pytest.fixture(params=APIS)
def host(request, guest, fresh_namespace, monkeypatch):
    monkeypatch.setattr(loop, "SCAN_INTERVAL", 0.01)
    monkeypatch.setattr(loop, "backoff", lambda _: 0.0)
    monkeypatch.setattr(stop, "STEP_GRACE", 0.0)
    settings = {"backend": "memory", "memory": {"name": fresh_namespace}, "history": True}
    with ExitStack() as stack:
        yield Host(stack, request.param, settings, guest)
        guest.finish()


@pytest.mark.parametrize("call", ["coreDump", "backupBegin"])
def test_stop_hands_on_the_long_call_of_a_step(host, guest, call):
    guest.in_call = guest.work if call == "coreDump" else bool
    for attempts in 1, 2:  # the second worker follows the call of the first
        is_polled = threading.Event()
        guest.when_polled(is_polled.set)
        with host.start(lambda job, dom: step(job, "copy", getattr(dom, call))):
            assert is_polled.wait(TIMEOUT)
        assert (host.is_handed_on(), len(host.leases)) == (True, attempts)
        assert (guest.calls, guest.working) == ([call], call)


def test_stop_ends_the_wait_for_another_job_of_libvirt(host, guest):
    guest.working, is_polled = "coreDump", threading.Event()
    guest.when_polled(is_polled.set, "jobInfo")
    with host.start(lambda _, dom: do(dom.managedSave())):
        assert is_polled.wait(TIMEOUT)
    assert host.is_handed_on()


def test_cleanup_after_a_stop_makes_short_calls_and_aborts_nothing(host, guest):
    guest.in_call, guest.raw.resume = guest.work, lambda: guest.calls.append("resume")

    async def body(_job, dom):
        try:
            await do(dom.coreDump())
        finally:
            await do(dom.resume())
            await do(dom.managedSave())

    with host.start(body):
        until(lambda: guest.working)
    assert (guest.calls, host.is_handed_on()) == (["coreDump", "resume"], True)


@pytest.mark.parametrize("host", ["blocking"], indirect=True)
def test_thread_makes_short_calls_after_a_stop_but_no_long_one(host, guest):
    guest.raw.resume = lambda: guest.calls.append("resume")

    async def body(job):
        until(lambda: is_stopping(job))
        async with host.block(job) as dom:
            dom.resume()
            dom.coreDump()

    with host.start(body, in_block=False):
        until(lambda: host.leases)
    assert (guest.calls, host.is_handed_on()) == (["resume"], True)


def test_stop_does_not_interrupt_a_short_call_that_waits_for_a_query(host, guest):
    guest.raw.resume, is_held = lambda: guest.calls.append("resume"), threading.Event()

    async def body(job, dom):
        await in_thread(job, is_held.wait, TIMEOUT)
        await do(dom.resume())

    stopper = threading.Thread(target=host.start(body).stop)
    with host.jobs.begin(host.vm, "query"):
        is_held.set()
        until(lambda: host.jobs.status(host.vm).waiters)
        stopper.start()
        until(lambda: is_stopping(host.leases[0]))
        stopper.join(0.3)
    stopper.join()
    assert guest.calls == ["resume"]


def test_stop_stores_the_step_of_a_slow_short_call(host, guest):
    def destroy():
        guest.calls.append("destroy")
        until(lambda: is_stopping(host.leases[0]))
        type(guest.raw).destroy(guest.raw)

    async def body(job, dom):
        await step(job, "stop", dom.destroy)
        await step(job, "start", dom.create)

    guest.raw.destroy = destroy
    with host.start(body):
        until(lambda: guest.calls)
    host.start(body)
    assert (host.end()[0], guest.calls) == ("done", ["destroy", "create"])


def test_thaw_after_a_stop_waits_for_the_snapshot(host, guest):
    events, cleans_up, has_thawed = [], threading.Event(), threading.Event()

    def snapshot(xmlDesc, flags=0):  # noqa: N803
        events.append("begin")
        cleans_up.wait(TIMEOUT)
        has_thawed.wait(0.5)
        events.append("end")

    async def body(_job, dom):
        try:
            await do(dom.snapshotCreateXML(SNAPSHOT))
        finally:
            cleans_up.set()
            await do(dom.fsThaw())

    guest.raw.snapshotCreateXML = snapshot
    guest.raw.fsThaw = lambda: events.append("thaw") or has_thawed.set()
    with host.start(body):
        until(lambda: events)
    assert events == ["begin", "end", "thaw"]


@pytest.mark.parametrize("succeeds", [True, False])
def test_step_ends_only_with_its_backup(host, guest, succeeds):
    guest.succeeds, seen = succeeds, []

    async def body(job, dom):
        try:
            await step(job, "backup", dom.backupBegin)
            await step(job, "upload", seen.append, guest.working)
        finally:
            await step(job, "clean up", seen.append, "clean up", cleanup=True)

    guest.when_polled(guest.finish)
    host.start(body)
    expected = ("done", ["", "clean up"]) if succeeds else ("failed", ["clean up"])
    assert (host.end()[0], seen) == expected


def test_cleanup_follows_an_error_after_a_finished_backup(host, guest):
    async def body(job, dom):
        await step(job, "backup", dom.backupBegin)
        try:
            raise OSError
        finally:
            await step(job, "clean up", guest.calls.append, "clean up", cleanup=True)

    guest.when_polled(guest.finish)
    host.start(body)
    assert (host.end()[0], guest.calls) == ("failed", ["backupBegin", "clean up"])


def test_step_that_leaves_a_pull_backup_is_refused(host, guest):
    guest.raw.backupBegin = lambda backupXML: guest._call("backupBegin")  # noqa: N803
    host.start(lambda job, dom: step(job, "a", dom.backupBegin, "<domainbackup mode='pull'/>"))
    assert "in one step" in host.end()[2]
    assert (host.end()[0], guest.working) == ("failed", "")


@pytest.mark.parametrize("is_step", [False, True])
def test_failure_aborts_a_running_backup(host, guest, is_step):
    async def body(_job, dom):
        await do(dom.backupBegin())
        raise JobFailed("no space")

    async def with_cleanup(job, dom):
        with suppress(JobFailed):
            await step(job, "backup", body, job, dom)
        raise JobFailed(guest.working or "no space")

    host.start(with_cleanup if is_step else body)
    assert host.end() == ("failed", "JobFailed", "no space")
    assert guest.calls == ["backupBegin", "abortJob"]


def test_failure_is_not_stored_while_libvirt_may_be_working(host, guest):
    async def dump(dom):
        try:
            await do(dom.coreDump())
        except guest.libvirt.libvirtError as error:
            raise JobFailed("no connection") from error

    async def body(job, dom):
        try:
            await step(job, "dump", dump, dom)
        finally:
            await step(job, "clean up", guest.calls.append, "clean up", cleanup=True)

    guest.in_call = lambda: setattr(guest, "connected", False) or guest.fail()
    host.start(body)
    assert (host.end()[0], guest.calls) == ("given up", ["coreDump"])


@asynccontextmanager
async def window(guest):
    """Time out while libvirt is working."""
    async with asyncio.timeout(None) as timeout:
        call = asyncio.get_running_loop().call_soon_threadsafe
        guest.when_polled(partial(call, timeout.reschedule, 0))
        yield


@on_asyncio
@pytest.mark.parametrize("call", ["coreDump", "backupBegin"])
@pytest.mark.parametrize("is_step", [False, True])
def test_timeout_around_a_block_aborts_its_call(host, guest, call, is_step):
    guest.in_call = guest.work if call == "coreDump" else bool

    async def body(job):
        async with window(guest), host.block(job) as dom:
            await (step(job, "copy", getattr(dom, call)) if is_step else getattr(dom, call)())

    host.start(body, in_block=False)
    state = "given up" if is_step else "failed"  # a step that has timed out counts as work
    assert (host.end()[:2], guest.calls) == ((state, "TimeoutError"), [call, "abortJob"])


@on_asyncio
def test_timeout_in_a_step_aborts_its_call_before_the_cleanup(host, guest):
    async def dump(dom):
        async with window(guest):
            await dom.coreDump()

    async def body(job, dom):
        try:
            await step(job, "dump", dump, dom)
        finally:
            await step(job, "clean up", guest.calls.append, "clean up", cleanup=True)

    guest.in_call = guest.work
    host.start(body)
    assert (host.end()[0], guest.calls) == ("failed", ["coreDump", "abortJob", "clean up"])


@on_asyncio
@pytest.mark.parametrize("in_block", [False, True])
def test_failure_aborts_the_call_of_another_task(host, guest, in_block):
    async def dump(job):
        async with host.block(job) as dom:
            await dom.coreDump()

    async def watch():
        await asyncio.to_thread(until, lambda: guest.working)
        raise JobFailed("no space")

    async def body(job, dom=None):
        await asyncio.gather(dom.coreDump() if dom else dump(job), watch())

    guest.in_call = guest.work
    host.start(body, in_block=in_block)
    assert (host.end()[0], guest.calls) == ("failed", ["coreDump", "abortJob"])


def test_cleanup_resumes_its_long_call_after_a_stop(host, guest):
    async def body(job, dom):
        try:
            raise JobFailed("no space")
        finally:
            await step(job, "backup", dom.backupBegin)

    with host.start(body):
        until(lambda: guest.working)
    guest.when_polled(guest.finish)
    host.start(body)
    assert (host.end()[2], guest.calls) == ("no space", ["backupBegin"])


def test_call_of_a_new_step_is_not_taken_for_that_of_an_ended_one(host):
    async def snapshot(dom):
        await do(dom.snapshotCreateXML(SNAPSHOT))

    async def body(job, dom):
        await step(job, "first", snapshot, dom)
        assert job.accepted.attempts == 2
        await step(job, "second", snapshot, dom)

    host.kind = "snapshot"
    host.start(body, attempts=2)
    assert host.end()[:2] == ("failed", "libvirtError")


def test_refusal_after_a_repeated_step_is_no_unknown_outcome(host, guest):
    async def body(job, dom):
        await step(job, "dump", dom.coreDump)
        guest.in_call = guest.fail
        await step(job, "save", dom.managedSave)

    guest.in_call = guest.work
    with host.start(lambda _, dom: do(dom.managedSave())):
        until(lambda: guest.working)
    assert has_call(host.jobs.status(host.vm).long.labels)
    guest.in_call = bool
    guest.finish()
    host.start(body)
    state, error, reason = host.end()
    assert (state, error) == ("given up", "libvirtError")
    assert reason.endswith("the work up to the step 'dump' was not rolled back")


def test_aborted_snapshot_job_can_delete_its_snapshot(host, guest):
    async def body(job, dom):
        snapshot = await do(dom.snapshotCreateXML(SNAPSHOT))
        await in_thread(job, host.jobs.abort, host.vm)
        await do(job.wait_abort())
        await step(job, "delete", snapshot.delete)

    host.kind = "snapshot"
    host.start(body)
    assert (host.end()[0], guest.raw.snapshotListNames()) == ("done", [])


def test_handler_does_not_see_the_phase_of_its_libvirt_call(host):
    phases = []

    async def body(job, dom):
        phases.append(job.phase)
        if job.accepted.attempts == 1:
            await do(dom.snapshotCreateXML(SNAPSHOT))
            phases.append((await in_thread(job, host.jobs.status, host.vm)).long.phase)
            raise ConnectionError
        await do(job.set_phase("copy"))
        phases.append(job.phase)

    host.start(body, attempts=2)
    assert (host.end()[0], phases) == ("done", ["", "virDomainSnapshotCreateXML", "", "copy"])
