"""Each call of libvirt's goes under its job, on libvirt's test driver in this process.

What two processes see, and real guests, are in tests/fault/libvirt.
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
from distjob.protocol.status import VMStatus
from support.libvirt import DOMAIN, Scene
from support.wait import until

UUID = "0d8f0c2e-5f3b-4d0c-9b7e-5a4f1a3c9d10"


class Admits:
    """A guard that does what the test wants, in the middle of a call."""

    def __init__(self, act: Callable[[Fence], object]) -> None:
        self.act = act

    def admit(self, vm: str, fence: Fence) -> None:
        self.act(fence)


def test_calls_take_their_jobs_by_the_uuid(scene: Scene, tmp_path: Path) -> None:
    assert scene.dom.vm == scene.vm
    assert scene.dom.info()[0] == 1
    assert scene.took() == []
    scene.dom.suspend()
    scene.dom.setMemory(1_000_000)
    scene.dom.resume()
    scene.dom.setVcpusFlags(nvcpus=1, flags=1)
    with suppress(import_module("libvirt").libvirtError):  # which this driver does not offer
        scene.dom.qemuMonitorCommand("{}", 0)
    assert scene.took() == ["suspend", "modify", "modify", "modify", "query"]
    scene.dom.save(str(tmp_path / "image"))
    assert scene.domains.restore(scene.conn, str(tmp_path / "image")).vm == scene.vm
    assert scene.took() == ["async save", "async start"]
    new = scene.domains.createXML(scene.conn, DOMAIN % ("new", ""))
    assert (new.name(), scene.took()) == ("new", ["async start"])
    assert new.destroy() == 0
    assert (
        scene.domains.createXML(scene.conn, DOMAIN % ("new", f"<uuid>{UUID.upper()}</uuid>")).vm
        == UUID
    )


def test_what_comes_back_is_wrapped(scene: Scene) -> None:
    snapshot = scene.dom.snapshotCreateXML("<domainsnapshot/>")
    assert scene.took() == ["async snapshot"]
    (found,) = scene.dom.listAllSnapshots()
    assert found.domain().vm == scene.vm
    assert scene.dom.revertToSnapshot(found) == 0
    snapshot.delete()
    assert scene.took() == ["async start", "async snapshot"]
    assert "delete" in dir(snapshot)
    assert "suspend" in dir(scene.dom)


def test_asyncio_takes_the_same(scene: Scene, tmp_path: Path) -> None:
    async def play() -> None:
        async with scene.on_asyncio() as dom:
            async with dom.job("modify") as held:
                assert held.state[0] == 1
                await dom.suspend()
                await dom.resume()
            async with dom.job("save"):
                await dom.suspend()
                await dom.save(str(tmp_path / "image"))
            domains = import_module("distjob.libvirt.aio").AsyncDomains(dom._settings.jobs)
            again = await domains.restore(scene.conn, str(tmp_path / "image"))
            assert await again.isActive()
            snapshot = await dom.snapshotCreateXML("<domainsnapshot/>")
            await snapshot.delete()
            await dom.destroy()
            with pytest.raises(import_module("libvirt").libvirtError, match="not running"):
                await dom.destroy()

    asyncio.run(play())
    assert scene.took() == [
        *("modify", "async save", "nested step of save", "async start"),
        *("async snapshot", "async snapshot", "destroy", "destroy"),
    ]


def test_asyncio_has_the_same_arguments_and_words(libvirt: Any) -> None:
    here, there = (import_module(f"distjob.libvirt.{name}") for name in ("blocking", "aio"))
    for mine, its in ((here.Domains, there.AsyncDomains), (here.Domain, there.AsyncDomain)):
        names = {name for name in dir(mine) if not name.startswith("_")}
        assert names == {name for name in dir(its) if not name.startswith("_")}
        for name in names & {"domain", "createXML", "restore", "job", "adopt"}:
            one, other = getattr(mine, name), getattr(its, name)
            assert one.__doc__
            assert inspect.getdoc(one) == inspect.getdoc(other)
            assert list(inspect.signature(one).parameters.values()) == list(
                inspect.signature(other).parameters.values()
            )


def test_masks_are_in_force_and_the_call_is_named_while_it_runs(scene: Scene) -> None:
    seen = []
    scene.have(guard=Admits(lambda _: seen.append(scene.jobs.status(scene.vm))))
    scene.dom.managedSave()
    scene.dom.create()
    save, start = seen
    assert save.mask == (Job.QUERY, Job.DESTROY, Job.ABORT)
    assert start.mask == (Job.DESTROY,)
    assert [one.holders[0].api for one in seen] == ["virDomainManagedSave", "virDomainCreate"]


@pytest.mark.parametrize("world", ["threads", "asyncio"])
def test_libvirts_mask_is_in_force_from_the_grant(scene: Scene, world: str) -> None:
    """A query that waits behind a snapshot is not let in by the commit that grants the snapshot.

    distjob's own default mask would admit it.
    """
    seen: list[VMStatus] = []
    guard = Admits(lambda _: seen.append(scene.jobs.status(scene.vm)))

    async def on_asyncio() -> None:
        async with scene.on_asyncio(guard=guard) as dom:
            await dom.snapshotCreateXML("<domainsnapshot/>")

    def snapshot() -> None:
        if world == "asyncio":
            asyncio.run(on_asyncio())
        else:
            scene.have(guard=guard)
            scene.dom.snapshotCreateXML("<domainsnapshot/>")

    def waiting(count: int) -> None:
        until(lambda: len(scene.jobs.status(scene.vm).waiters) == count)

    with ThreadPoolExecutor() as pool:
        with scene.jobs.begin(scene.vm, "modify"):
            first = pool.submit(snapshot)
            waiting(1)
            second = pool.submit(lambda: scene.jobs.begin(scene.vm, "query").end())
            waiting(2)
        first.result()
        second.result()
    [under] = seen
    assert [job.job for job in under.holders] == ["async snapshot"]
    assert [job.job for job in under.waiters] == ["query"]
    assert under.mask == (Job.DESTROY,)


# -- unknown calls, guards ------------------------------------------------------------------------


def test_calls_that_the_table_does_not_know_are_refused_and_one_switch_allows_them(
    scene: Scene, calls: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    rest = {key: row for key, row in calls.table().items() if key != ("virDomain", "suspend")}
    monkeypatch.setattr(import_module("distjob.libvirt.proxy"), "table", lambda: rest)
    with pytest.raises(
        BadRequest, match=r"virDomain\.suspend takes is not known.*unknown='modify'"
    ):
        scene.dom.suspend()
    assert scene.raw.state()[0] == 1
    scene.have(unknown="modify")
    scene.dom.suspend()
    assert scene.took() == ["modify"]
    with pytest.raises(AttributeError, match="frobnicate"):
        scene.dom.frobnicate()
    with pytest.raises(BadRequest, match=r"libvirt\.virDomain is wanted"):
        scene.domains.domain(scene.conn)
    with pytest.raises(BadRequest, match="AsyncDomains for what"):
        import_module("distjob.libvirt.aio").AsyncDomains(scene.jobs)


def test_a_guard_is_asked_with_the_fence_before_each_call(scene: Scene, tmp_path: Path) -> None:
    with Guard(tmp_path / "marks.db", volatile=True) as guard:
        scene.have(guard=guard)
        with scene.dom.job("modify") as held:
            scene.dom.suspend()
            assert guard.highest(scene.vm, "sync") == held.fence.sync
        guard.admit(scene.vm, Fence.parse("sync:sync=9999,agent=9999,async=9999"))
        with pytest.raises(StaleToken):
            scene.dom.resume()
    assert scene.raw.state()[0] == 3


# -- destroy --------------------------------------------------------------------------------------


def test_destroy_kills_first_and_asks_later(scene: Scene) -> None:
    with ThreadPoolExecutor() as pool, scene.dom.job("modify"):
        killing = pool.submit(scene.dom.destroy)
        until(lambda: not scene.raw.isActive())  # while the job that it will ask for is not free
        until(lambda: scene.jobs.status(scene.vm).waiters)
    assert killing.result() == 0
    assert scene.took() == ["modify", "destroy"]


def test_what_was_started_again_meanwhile_is_killed_again(scene: Scene) -> None:
    with ThreadPoolExecutor() as pool, scene.dom.job("modify"):
        killing = pool.submit(scene.dom.destroyFlags, 0)
        until(lambda: scene.jobs.status(scene.vm).waiters)
        scene.raw.create()
    assert killing.result() == 0
    assert not scene.raw.isActive()


def test_a_destroy_that_gets_no_job_says_that_it_has_killed(scene: Scene) -> None:
    scene.have(wait=0.05)
    with ThreadPoolExecutor() as pool, scene.dom.job("modify"):
        error = pool.submit(scene.dom.destroy).exception()
    assert isinstance(error, JobTimeout)
    assert "the domain was killed before" in error.__notes__[0]
    assert not scene.raw.isActive()


def test_destroy_in_a_block_goes_under_its_job(scene: Scene) -> None:
    with scene.dom.job("modify"):
        assert scene.dom.destroy() == 0
    assert scene.took() == ["modify"]


# -- interrupted ----------------------------------------------------------------------------------


def test_ctrl_c_in_a_long_call_keeps_the_job_until_libvirt_has_done(scene: Scene) -> None:
    watched, held = threading.Event(), []

    def act(_: Fence) -> None:
        if watched.is_set():
            return  # the guard is also asked before the abort
        os.kill(os.getpid(), signal.SIGINT)
        until(watched.is_set)
        held.extend(scene.jobs.status(scene.vm).holders)

    scene.have(guard=Admits(act))
    watch = import_module("distjob.libvirt.job_monitor").Watch
    before = watch.stop

    def stop(self: Any, *args: object) -> None:
        before(self, *args)
        watched.set()

    watch.stop = stop
    try:
        with pytest.raises(KeyboardInterrupt):
            scene.dom.managedSave()
    finally:
        watch.stop = before
    assert [one.job for one in held] == ["async save"]
    assert scene.took() == ["async save"]


@pytest.mark.parametrize("call", ["suspend", "managedSave"])
def test_a_cancelled_task_holds_the_job_until_libvirt_has_done(scene: Scene, call: str) -> None:
    entered, go_on = threading.Event(), threading.Event()

    def act(_: Fence) -> None:
        entered.set()
        go_on.wait(30)

    async def play() -> None:
        async with scene.on_asyncio(guard=Admits(act)) as dom:
            task = asyncio.create_task(getattr(dom, call)())
            await asyncio.to_thread(entered.wait, 30)
            task.cancel()
            await asyncio.sleep(0)
            task.cancel()
            assert not (await asyncio.wait((task,), timeout=0.1))[0]
            assert len((await asyncio.to_thread(scene.jobs.status, scene.vm)).holders) == 1
            go_on.set()
            with pytest.raises(asyncio.CancelledError):
                await task

    asyncio.run(play())
    assert scene.jobs.status(scene.vm).holders == ()
    assert scene.raw.state()[0] != 1  # it was done
