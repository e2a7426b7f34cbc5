"""Each wrapped libvirt call acquires its job. These tests use libvirt's in-process test driver.

Tests with several processes or real guests are in tests/fault/libvirt.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import signal
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from distjob import BadRequest, Fence, Job, JobTimeout, StaleToken
from distjob.fencing import Guard
from distjob.rules.status import VMStatus
from support.docstrings import shared_doc
from support.libvirt import DOMAIN, LibvirtEnv
from support.wait import until

UUID = "0d8f0c2e-5f3b-4d0c-9b7e-5a4f1a3c9d10"


class CallbackGuard:
    """A guard that runs a callback, which lets a test act while a call holds its job."""

    def __init__(self, on_admit: Callable[[Fence], object]) -> None:
        self.on_admit = on_admit
        self.presented: set[Fence] = set()

    def admit(self, vm: str, fence: Fence) -> None:
        if fence in self.presented:  # the first time is at the grant, before the call
            self.on_admit(fence)
        self.presented.add(fence)


def test_calls_acquire_their_jobs_on_the_domains_uuid(env: LibvirtEnv, tmp_path: Path) -> None:
    assert env.dom.vm == env.vm
    assert env.dom.info()[0] == 1
    assert env.pop_begun_jobs() == []
    env.dom.suspend()
    env.dom.setMemory(1_000_000)
    env.dom.resume()
    env.dom.setVcpusFlags(nvcpus=1, flags=1)
    # The test driver does not support this call.
    with suppress(import_module("libvirt").libvirtError):
        env.dom.qemuMonitorCommand('{"execute": "query-status"}', 0)
    assert env.pop_begun_jobs() == ["suspend", "modify", "modify", "modify", "query"]
    env.dom.save(str(tmp_path / "image"))
    assert env.domains.restore(env.conn, str(tmp_path / "image")).vm == env.vm
    assert env.pop_begun_jobs() == ["async save", "async start"]
    new = env.domains.createXML(env.conn, DOMAIN % ("new", ""))
    assert (new.name(), env.pop_begun_jobs()) == ("new", ["async start"])
    assert new.destroy() == 0
    assert (
        env.domains.createXML(env.conn, DOMAIN % ("new", f"<uuid>{UUID.upper()}</uuid>")).vm == UUID
    )


def test_returned_snapshots_and_domains_are_wrapped(env: LibvirtEnv) -> None:
    snapshot = env.dom.snapshotCreateXML("<domainsnapshot/>")
    assert env.pop_begun_jobs() == ["async snapshot"]
    (listed,) = env.dom.listAllSnapshots()
    assert listed.domain().vm == env.vm
    assert env.dom.revertToSnapshot(listed) == 0
    snapshot.delete()
    assert env.pop_begun_jobs() == ["async start", "async snapshot"]
    assert "delete" in dir(snapshot)
    assert "suspend" in dir(env.dom)


def test_asyncio_calls_acquire_the_same_jobs(env: LibvirtEnv, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with env.async_domain() as dom:
            async with dom.job("modify") as held:
                assert held.state[0] == 1
                await dom.suspend()
                await dom.resume()
            async with dom.job("save"):
                await dom.suspend()
                await dom.save(str(tmp_path / "image"))
            domains = import_module("distjob.libvirt.aio").AsyncDomains(dom._settings.jobs)
            restored = await domains.restore(env.conn, str(tmp_path / "image"))
            assert await restored.isActive()
            snapshot = await dom.snapshotCreateXML("<domainsnapshot/>")
            await snapshot.delete()
            await dom.destroy()
            with pytest.raises(import_module("libvirt").libvirtError, match="not running"):
                await dom.destroy()

    asyncio.run(scenario())
    assert env.pop_begun_jobs() == [
        "modify",
        "async save",
        "nested step of save",
        "async start",
        "async snapshot",
        "async snapshot",
        "destroy",
        "destroy",
    ]


def test_asyncio_api_has_the_same_signatures_and_docstrings(libvirt: Any) -> None:
    blocking, aio = (import_module(f"distjob.libvirt.{name}") for name in ("blocking", "aio"))
    pairs = ((blocking.Domains, aio.AsyncDomains), (blocking.Domain, aio.AsyncDomain))
    for sync_class, async_class in pairs:
        names = {name for name in dir(sync_class) if not name.startswith("_")}
        assert names == {name for name in dir(async_class) if not name.startswith("_")}
        for name in names - {"raw", "vm"}:
            sync_method, async_method = getattr(sync_class, name), getattr(async_class, name)
            assert sync_method.__doc__
            assert shared_doc(sync_method) == inspect.getdoc(async_method)
            expected = dict(inspect.signature(sync_method).parameters)
            expected.pop("cancel", None)  # on asyncio, the task is cancelled
            assert [*expected.values()] == [*inspect.signature(async_method).parameters.values()]


def test_status_shows_the_mask_and_api_name_during_a_long_call(env: LibvirtEnv) -> None:
    seen = []
    env.configure(guard=CallbackGuard(lambda _: seen.append(env.jobs.status(env.vm))))
    env.dom.managedSave()
    env.dom.create()
    save, start = seen
    assert save.mask == (Job.QUERY, Job.DESTROY, Job.ABORT)
    assert start.mask == (Job.DESTROY,)
    assert [status.holders[0].api for status in seen] == ["virDomainManagedSave", "virDomainCreate"]


@pytest.mark.parametrize("api", ["threads", "asyncio"])
def test_libvirts_mask_is_in_force_from_the_grant(env: LibvirtEnv, api: str) -> None:
    """The commit that grants a snapshot does not also grant the query that waits behind it.

    distjob's default mask would allow the query, but libvirt's mask for a snapshot does not.
    """
    seen: list[VMStatus] = []
    guard = CallbackGuard(lambda _: seen.append(env.jobs.status(env.vm)))

    async def snapshot_on_asyncio() -> None:
        async with env.async_domain(guard=guard) as dom:
            await dom.snapshotCreateXML("<domainsnapshot/>")

    def snapshot() -> None:
        if api == "asyncio":
            asyncio.run(snapshot_on_asyncio())
        else:
            env.configure(guard=guard)
            env.dom.snapshotCreateXML("<domainsnapshot/>")

    def wait_for_waiters(count: int) -> None:
        until(lambda: len(env.jobs.status(env.vm).waiters) == count)

    with ThreadPoolExecutor() as pool:
        with env.jobs.begin(env.vm, "modify"):
            first = pool.submit(snapshot)
            wait_for_waiters(1)
            second = pool.submit(lambda: env.jobs.begin(env.vm, "query").end())
            wait_for_waiters(2)
        first.result()
        second.result()
    [during_snapshot] = seen
    assert [job.job for job in during_snapshot.holders] == ["async snapshot"]
    assert [job.job for job in during_snapshot.waiters] == ["query"]
    assert during_snapshot.mask == (Job.DESTROY,)


# -- unknown calls, guards ------------------------------------------------------------------------


def test_unknown_call_is_refused_unless_a_default_job_is_set(
    env: LibvirtEnv, calls: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    reduced_table = {
        key: row for key, row in calls.table().items() if key != ("virDomain", "suspend")
    }
    monkeypatch.setattr(
        import_module("distjob.libvirt._calls.proxy"), "table", lambda: reduced_table
    )
    with pytest.raises(
        BadRequest, match=r"job for virDomain\.suspend is unknown.*unknown='modify'"
    ):
        env.dom.suspend()
    assert env.raw.state()[0] == 1
    env.configure(unknown="modify")
    env.dom.suspend()
    assert env.pop_begun_jobs() == ["modify"]
    with pytest.raises(AttributeError, match="frobnicate"):
        env.dom.frobnicate()
    with pytest.raises(BadRequest, match=r"expected a libvirt\.virDomain"):
        env.domains.domain(env.conn)
    with pytest.raises(BadRequest, match="AsyncDomains with distjob"):
        import_module("distjob.libvirt.aio").AsyncDomains(env.jobs)


def test_guard_checks_the_fence_before_each_call(env: LibvirtEnv, tmp_path: Path) -> None:
    with Guard(tmp_path / "marks.db", volatile=True) as guard:
        env.configure(guard=guard)
        with env.dom.job("modify") as held:
            env.dom.suspend()
            assert guard.highest(env.vm, "sync") == held.fence.sync
        guard.admit(env.vm, Fence.parse("sync:sync=9999,agent=9999,async=9999"))
        with pytest.raises(StaleToken):
            env.dom.resume()
    assert env.raw.state()[0] == 3


# -- destroy --------------------------------------------------------------------------------------


def test_destroy_kills_the_domain_before_it_gets_its_job(env: LibvirtEnv) -> None:
    with ThreadPoolExecutor() as pool, env.dom.job("modify"):
        killing = pool.submit(env.dom.destroy)
        # Killed, although this block still holds the sync slot.
        until(lambda: not env.raw.isActive())
        until(lambda: env.jobs.status(env.vm).waiters)
    assert killing.result() == 0
    assert env.pop_begun_jobs() == ["modify", "destroy"]


def test_destroy_kills_again_if_the_domain_restarted_during_the_wait(env: LibvirtEnv) -> None:
    with ThreadPoolExecutor() as pool, env.dom.job("modify"):
        killing = pool.submit(env.dom.destroyFlags, 0)
        until(lambda: env.jobs.status(env.vm).waiters)
        env.raw.create()
    assert killing.result() == 0
    assert not env.raw.isActive()


def test_destroy_timeout_notes_that_the_domain_was_killed(env: LibvirtEnv) -> None:
    env.configure(wait=0.05)
    with ThreadPoolExecutor() as pool, env.dom.job("modify"):
        error = pool.submit(env.dom.destroy).exception()
    assert isinstance(error, JobTimeout)
    assert "the domain was already killed" in error.__notes__[0]
    assert not env.raw.isActive()


def test_destroy_in_a_block_runs_under_the_blocks_job(env: LibvirtEnv) -> None:
    with env.dom.job("modify"):
        assert env.dom.destroy() == 0
    assert env.pop_begun_jobs() == ["modify"]


@pytest.mark.parametrize("method", ["destroy", "isActive"])
def test_destroy_reports_a_failure_of_libvirt(env: LibvirtEnv, guest: Any, method: str) -> None:
    setattr(env.raw, method, guest.fail)
    with pytest.raises(guest.libvirt.libvirtError, match="OPERATION_FAILED"):
        env.dom.destroy()
    assert env.pop_begun_jobs() == ([] if method == "destroy" else ["destroy"])


# -- interrupted ----------------------------------------------------------------------------------


def test_ctrl_c_in_a_long_call_keeps_the_job_until_libvirt_returns(env: LibvirtEnv) -> None:
    stop_called, held = threading.Event(), []

    def on_admit(_: Fence) -> None:
        if stop_called.is_set():
            return  # the guard is also asked before the abort
        os.kill(os.getpid(), signal.SIGINT)
        until(stop_called.is_set)
        held.extend(env.jobs.status(env.vm).holders)

    env.configure(guard=CallbackGuard(on_admit))
    monitor_class = import_module("distjob.libvirt._long.job_monitor").JobMonitor
    original_stop = monitor_class.stop

    def stop(self: Any, *args: object) -> None:
        original_stop(self, *args)
        stop_called.set()

    monitor_class.stop = stop
    try:
        with pytest.raises(KeyboardInterrupt):
            env.dom.managedSave()
    finally:
        monitor_class.stop = original_stop
    assert [status.job for status in held] == ["async save"]
    assert env.pop_begun_jobs() == ["async save"]


@pytest.mark.parametrize("call", ["suspend", "managedSave"])
def test_cancelled_task_keeps_the_job_until_libvirt_returns(env: LibvirtEnv, call: str) -> None:
    entered, proceed = threading.Event(), threading.Event()

    def on_admit(_: Fence) -> None:
        entered.set()
        proceed.wait(30)

    async def scenario() -> None:
        async with env.async_domain(guard=CallbackGuard(on_admit)) as dom:
            task = asyncio.create_task(getattr(dom, call)())
            await asyncio.to_thread(entered.wait, 30)
            task.cancel()
            await asyncio.sleep(0)
            task.cancel()
            assert not (await asyncio.wait((task,), timeout=0.1))[0]
            assert len((await asyncio.to_thread(env.jobs.status, env.vm)).holders) == 1
            proceed.set()
            with pytest.raises(asyncio.CancelledError):
                await task

    asyncio.run(scenario())
    assert env.jobs.status(env.vm).holders == ()
    assert env.raw.state()[0] != 1  # The call took effect.
