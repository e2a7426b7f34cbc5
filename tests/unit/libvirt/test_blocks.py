"""Several calls of libvirt's under one job."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from distjob import AgentJob, AsyncJob, BadRequest, Job, LeaseLost
from support.libvirt import DOMAIN, Scene
from support.wait import until


def test_a_block_is_one_job_for_its_own_thread_alone(scene: Scene) -> None:
    with ThreadPoolExecutor() as pool, scene.dom.job("modify", api="resize") as held:
        scene.dom.suspend()
        with scene.dom.job("query"):
            scene.dom.memoryStats()
        other = pool.submit(scene.dom.injectNMI)
        until(lambda: scene.jobs.status(scene.vm).waiters)
        assert scene.jobs.status(scene.vm).holders[0].api == "resize"
        assert held.fence == held.lease.fence
        scene.dom.resume()
        assert scene.begun == ["modify"]
    with suppress(import_module("libvirt").libvirtError):  # which this driver does not offer
        other.result()
    assert scene.took() == ["modify", "modify"]


def test_blocks_of_two_vms_need_not_end_in_reverse(scene: Scene) -> None:
    other = scene.domains.createXML(scene.conn, DOMAIN % ("other", ""))
    with ExitStack() as first, ExitStack() as second:
        first.enter_context(other.job("modify"))
        second.enter_context(scene.dom.job("modify"))
        first.close()
        scene.dom.suspend()  # under its own block: else it would wait for it
    other.suspend()  # under none, and so it takes its job
    assert scene.took() == ["async start", "modify", "modify", "suspend"]


def test_in_an_async_job_calls_are_its_steps(scene: Scene, tmp_path: Path) -> None:
    with scene.dom.job("save", mask=["query"]) as held:
        assert scene.jobs.status(scene.vm).mask == (Job.QUERY, Job.DESTROY)
        scene.dom.suspend()
        scene.dom.fsFreeze()
        scene.dom.save(str(tmp_path / "image"))
        assert held.lease.phase == "virDomainSave"
    assert scene.took() == ["async save", "nested step of save", "agent modify"]


def test_the_state_is_asked_anew_when_the_job_is_held(scene: Scene) -> None:
    entered = threading.Event()

    def other() -> int:
        with scene.dom.job("modify") as held:
            entered.set()
            return int(held.state[0])

    with ThreadPoolExecutor() as pool, scene.dom.job("modify"):
        assert scene.dom.state()[0] == 1
        waiting = pool.submit(other)
        until(lambda: scene.jobs.status(scene.vm).waiters)
        assert not entered.is_set()
        scene.dom.suspend()
    assert waiting.result() == 3


def test_a_domain_that_has_gone_meanwhile_is_told_and_the_job_ended(
    scene: Scene, libvirt: Any
) -> None:
    new = scene.domains.createXML(scene.conn, DOMAIN % ("new", ""))
    new.raw.destroy()
    with pytest.raises(libvirt.libvirtError, match="Domain not found"), new.job("modify"):
        pytest.fail("the body ran")
    assert scene.took() == ["async start", "modify"]


@pytest.mark.parametrize("call", ["suspend", "shutdown"])
def test_a_block_whose_job_was_taken_makes_no_more_calls(scene: Scene, call: str) -> None:
    """Nor one that takes a job of the guest agent, too, and gets it."""
    block = scene.dom.job("modify")
    held = block.__enter__()
    (mine,) = scene.jobs.status(scene.vm).holders
    scene.jobs.evict(scene.vm, [mine.ticket])
    until(lambda: held.lease.lost)
    with pytest.raises(LeaseLost):
        getattr(scene.dom, call)()
    with pytest.raises(LeaseLost):
        block.__exit__(None, None, None)
    assert scene.raw.state()[0] == 1

    async def play() -> None:
        async with scene.on_asyncio() as dom, dom.job("modify") as held:
            held.lease.on_lost((lost := asyncio.Event()).set)
            (mine,) = (await asyncio.to_thread(scene.jobs.status, scene.vm)).holders
            await asyncio.to_thread(scene.jobs.evict, scene.vm, [mine.ticket])
            await lost.wait()
            await getattr(dom, call)()

    with pytest.raises(LeaseLost):
        asyncio.run(play())
    assert scene.raw.state()[0] == 1


@pytest.mark.parametrize(
    ("outer", "call", "says"),
    [
        ({"job": "query"}, ("suspend",), "takes suspend, and this block holds query"),
        ({"job": "modify"}, ("abortJob",), "takes abort, and this block holds modify"),
        ({"job": "modify"}, ("managedSave",), "in a block of its own, dom.job\\('save'\\)"),
        ({"job": "save"}, ("create",), "takes async start"),
        ({"agent": "modify"}, ("suspend",), "dom.job\\('suspend', agent='modify'\\)"),
        ({"job": "save", "agent": "modify"}, ("suspend",), "slots are taken in one order"),
        ({"agent": "query"}, ("fsFreeze",), "make the block one of agent='modify'"),
    ],
)
def test_what_would_wait_for_itself_is_refused(
    scene: Scene, outer: dict[str, str], call: tuple[str], says: str
) -> None:
    with scene.dom.job(**outer), pytest.raises(BadRequest, match=says):
        getattr(scene.dom, call[0])()
    assert scene.raw.state()[0] == 1
    scene.took()


@pytest.mark.parametrize(
    ("block", "says"),
    [
        ({"job": "modfy"}, "did you mean 'modify'"),
        ({}, "a block is of a job"),
        ({"job": "modify", "mask": ["query"]}, "only an async job has a mask"),
        ({"job": "async nested"}, "is no job"),
        ({"job": AgentJob.MODIFY}, "guest agent"),
    ],
)
def test_blocks_that_can_not_be(scene: Scene, block: dict[str, Any], says: str) -> None:
    with pytest.raises(BadRequest, match=says):
        scene.dom.job(**block)


# -- from one owner to the next -------------------------------------------------------------------


def test_an_async_job_is_handed_on_with_its_phase(scene: Scene) -> None:
    with scene.dom.job(AsyncJob.MIGRATION_OUT) as held:
        held.lease.set_phase("arrived")
        held.lease.detach()
    with scene.dom.adopt("migration out") as held:
        assert held.lease.phase == "arrived"
        assert held.state[0] == 1
        scene.dom.suspend()

    async def play() -> None:
        async with scene.on_asyncio() as dom:
            async with dom.job("migration out") as held:
                await held.lease.detach()
            async with dom.adopt("migration out") as held:
                assert held.state[0] == 3
                await dom.resume()

    asyncio.run(play())
    long = "async migration out"  # begun, and adopted
    assert scene.took() == [long, long, "nested step of migration out"] * 2
