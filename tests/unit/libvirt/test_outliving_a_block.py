"""Tasks and threads that inherit a block share its job only while the block is open."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from contextvars import copy_context
from importlib import import_module

import pytest

from distjob import NotOwner
from support.libvirt_guest import Stop, crash_in_call, job_state
from support.wait import until


@pytest.mark.parametrize("job", ["modify", "maintenance"])
def test_task_takes_its_own_jobs_after_the_block(env, job):
    async def later(dom, ended):
        await ended.wait()
        await dom.suspend()
        async with dom.job("modify"):
            await dom.resume()

    async def main():
        ended = asyncio.Event()
        async with env.async_domain() as dom:
            async with dom.job(job):
                task = asyncio.create_task(later(dom, ended))
            await asyncio.to_thread(env.pop_begun_jobs)
            ended.set()
            await task

    asyncio.run(main())
    assert env.pop_begun_jobs() == ["suspend", "modify"]


def test_copied_context_uses_the_innermost_block_that_is_still_open(env):
    with env.dom.job("modify"):
        with env.dom.job(agent="query"):
            context = copy_context()
        context.run(env.dom.suspend)
    assert env.pop_begun_jobs() == ["modify", "agent query"]
    context.run(env.dom.resume)
    context.run(env.domains.defineXML, env.conn, env.raw.XMLDesc())
    assert env.pop_begun_jobs() == ["modify", "modify"]


def test_block_inside_an_ended_block_refuses_calls_instead_of_taking_a_new_job(env):
    with env.dom.job("modify"):
        context, inner = copy_context(), env.dom.job("modify")
        context.run(inner.__enter__)
    with pytest.raises(NotOwner, match="Leave this block"):
        context.run(env.dom.suspend)
    context.run(inner.__exit__, None, None, None)
    context.run(env.dom.suspend)
    assert env.pop_begun_jobs() == ["modify", "suspend"]


@pytest.mark.parametrize("api", ["blocking", "asyncio"])
@pytest.mark.parametrize("ending", ["the call returns", "the lease is lost"])
def test_block_keeps_its_job_during_the_call_of_another_thread_or_task(env, api, ending):
    started, finish, left = threading.Event(), threading.Event(), threading.Event()
    env.raw.suspend = lambda: started.set() or finish.wait(30)
    env.raw.resume = lambda: 0

    def blocking():
        try:
            with env.dom.job("modify"):
                pool.submit(copy_context().run, env.dom.suspend)
                assert started.wait(30)
                env.dom.resume()  # a second call, which returns first
        finally:
            left.set()

    async def in_task():
        async with env.async_domain() as dom:
            try:
                async with dom.job("modify"):
                    task = asyncio.create_task(dom.suspend())
                    assert await asyncio.to_thread(started.wait, 30)
                    await dom.resume()
            finally:
                left.set()
                await task

    with ThreadPoolExecutor() as pool:
        block = pool.submit(blocking if api == "blocking" else lambda: asyncio.run(in_task()))
        try:
            assert started.wait(30)
            assert not wait([block], timeout=0.2).done
            (holder,) = env.jobs.status(env.vm).holders
            if ending == "the lease is lost":
                env.jobs.evict(env.vm, [holder.ticket])
                until(left.is_set)
        finally:
            finish.set()
        assert (block.exception(30) is None) == (ending == "the call returns")
    assert env.pop_begun_jobs() == ["modify"]


@pytest.mark.parametrize("api", ["blocking", "asyncio"])
def test_exception_in_a_block_aborts_the_long_call_that_its_exit_waits_for(env, api):
    started, aborted = threading.Event(), threading.Event()
    env.raw.managedSave = lambda flags=0: started.set() or aborted.wait(30)
    env.raw.jobStats = lambda flags=0: {"type": 2 * (started.is_set() and not aborted.is_set())}
    env.raw.abortJob = aborted.set

    def blocking():
        with ThreadPoolExecutor() as pool, env.dom.job("save", on_error="end"):
            pool.submit(copy_context().run, env.dom.managedSave)
            assert started.wait(30)
            raise KeyError

    async def in_task():
        async with env.async_domain() as dom:
            try:
                async with dom.job("save", on_error="end"):
                    task = asyncio.create_task(dom.managedSave())
                    assert await asyncio.to_thread(started.wait, 30)
                    raise KeyError
            finally:
                await task

    with pytest.raises(KeyError):
        blocking() if api == "blocking" else asyncio.run(in_task())
    assert aborted.is_set()
    assert env.jobs.status(env.vm).idle


def test_cancelled_exit_of_an_inner_block_does_not_abort_the_outer_job(env):
    started, finish = threading.Event(), threading.Event()
    env.raw.suspend = lambda: started.set() or finish.wait(30)

    async def inner(dom):
        async with dom.job("modify"):
            calls.append(asyncio.create_task(dom.suspend()))
            assert await asyncio.to_thread(started.wait, 30)
            asyncio.get_running_loop().call_soon(asyncio.current_task().cancel)
            asyncio.get_running_loop().call_soon(finish.set)

    async def main():
        async with env.async_domain() as dom, dom.job("maintenance") as outer:
            with pytest.raises(asyncio.CancelledError):
                await asyncio.create_task(inner(dom))
            await asyncio.gather(*calls)
            assert not outer.watch.state.stopping

    calls = []
    asyncio.run(main())


def test_call_that_registers_just_after_the_blocks_end_takes_its_own_job(env, monkeypatch):
    def end_after_the_lookup(*args):
        monkeypatch.setattr(module, "_enclosing", enclosing)
        found.extend(enclosing(*args))
        owner.run(block.__exit__, None, None, None)
        return tuple(found)

    module, found = import_module("distjob.libvirt._calls.blocks"), []
    owner, block, enclosing = copy_context(), env.dom.job("modify"), module._enclosing
    owner.run(block.__enter__)
    monkeypatch.setattr(module, "_enclosing", end_after_the_lookup)
    env.raw.suspend = lambda: len(found[0].callers)  # the calls that the block would wait for
    assert owner.copy().run(env.dom.suspend) == 0
    assert env.pop_begun_jobs() == ["modify", "suspend"]


@pytest.mark.parametrize("awaited", ["its own work", "an earlier owner's", "another libvirt job"])
def test_interrupted_block_leaves_the_work_that_another_thread_waits_for(env, guest, awaited):
    if awaited == "an earlier owner's":
        crash_in_call(env, guest, "dump", "coreDump")
    else:
        env.jobs.begin_async(env.vm, "dump").detach()
    guest.working, guest.in_call = "" if awaited == "its own work" else "coreDump", guest.work
    waiting = threading.Event()
    guest.when_polled(waiting.set, "jobInfo" if guest.working else "jobStats")
    with (  # noqa: PT012
        ThreadPoolExecutor() as pool,
        pytest.raises(Stop),
        env.jobs.adopt(env.vm, "dump") as lease,
        env.dom.job(lease),
    ):
        call = pool.submit(copy_context().run, env.dom.coreDump)
        assert waiting.wait(30)
        raise Stop
    assert isinstance(call.exception(), NotOwner)
    assert (guest.working, job_state(env)) == ("coreDump", "detached")


def test_exception_in_an_adoption_waits_for_the_call_of_another_thread(env, guest):
    env.jobs.begin_async(env.vm, "dump").detach()
    guest.in_call = guest.work
    with ThreadPoolExecutor() as pool, suppress(KeyError), env.dom.adopt("dump", on_error="end"):
        call = pool.submit(copy_context().run, env.dom.coreDump)
        until(lambda: guest.working)
        guest.when_polled(guest.finish)
        raise KeyError
    assert (call.result(), job_state(env)) == (0, "ended")


def test_block_does_not_wait_for_its_own_interrupted_call(env, monkeypatch):
    def interrupt(*_, **__):
        raise Stop

    monkeypatch.setattr("distjob.libvirt._calls.blocks._Block.leave", interrupt)
    monkeypatch.setattr(
        "distjob.libvirt.blocking.Threads.repeat_until", lambda *_: pytest.fail("the exit waits")
    )
    with pytest.raises(Stop), env.dom.job("modify"):
        env.dom.suspend()
    assert env.jobs.status(env.vm).idle
