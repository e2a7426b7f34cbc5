"""``dom.job()`` and ``dom.adopt()`` blocks: several libvirt calls under one job."""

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
from distjob.rules.jobs import PLAIN_JOBS
from support.libvirt import DOMAIN, LibvirtEnv
from support.wait import until


def test_block_covers_only_the_calls_of_its_own_thread(env: LibvirtEnv) -> None:
    with ThreadPoolExecutor() as pool, env.dom.job("modify", api="resize") as held:
        env.dom.suspend()
        with env.dom.job("query"):
            env.dom.memoryStats()
        other = pool.submit(env.dom.injectNMI)
        until(lambda: env.jobs.status(env.vm).waiters)
        assert env.jobs.status(env.vm).holders[0].api == "resize"
        assert held.fence == held.lease.fence
        env.dom.resume()
        assert env.begun == ["modify"]
    # The test driver does not support this call.
    with suppress(import_module("libvirt").libvirtError):
        other.result()
    assert env.pop_begun_jobs() == ["modify", "modify"]


def test_blocks_on_different_vms_can_end_in_any_order(env: LibvirtEnv) -> None:
    other = env.domains.createXML(env.conn, DOMAIN % ("other", ""))
    with ExitStack() as first, ExitStack() as second:
        first.enter_context(other.job("modify"))
        second.enter_context(env.dom.job("modify"))
        first.close()
        env.dom.suspend()  # Must run under the open block, or it would wait for that block's job.
    other.suspend()  # Its block has ended, so this call begins its own job.
    assert env.pop_begun_jobs() == ["async start", "modify", "modify", "suspend"]


def test_calls_in_an_async_block_run_as_nested_steps(env: LibvirtEnv, tmp_path: Path) -> None:
    with env.dom.job("save", mask=["query"]) as held:
        assert env.jobs.status(env.vm).mask == (Job.QUERY, Job.DESTROY)
        env.dom.suspend()
        env.dom.fsFreeze()
        env.dom.save(str(tmp_path / "image"))
        assert held.lease.phase == "virDomainSave"
    assert env.pop_begun_jobs() == ["async save", "nested step of save", "agent modify"]


def test_held_state_is_read_after_the_grant(env: LibvirtEnv) -> None:
    entered = threading.Event()

    def other() -> int:
        with env.dom.job("modify") as held:
            entered.set()
            return int(held.state[0])

    with ThreadPoolExecutor() as pool, env.dom.job("modify"):
        assert env.dom.state()[0] == 1
        waiting = pool.submit(other)
        until(lambda: env.jobs.status(env.vm).waiters)
        assert not entered.is_set()
        env.dom.suspend()
    assert waiting.result() == 3


def test_block_on_a_vanished_domain_raises_and_ends_its_job(env: LibvirtEnv, libvirt: Any) -> None:
    new = env.domains.createXML(env.conn, DOMAIN % ("new", ""))
    new.raw.destroy()
    with pytest.raises(libvirt.libvirtError, match="Domain not found"), new.job("modify"):
        pytest.fail("the body ran")
    assert env.pop_begun_jobs() == ["async start", "modify"]


@pytest.mark.parametrize("call", ["suspend", "shutdown"])
def test_calls_in_an_evicted_block_raise_lease_lost(env: LibvirtEnv, call: str) -> None:
    """This includes ``shutdown``, which also needs an agent job that could be granted."""
    block = env.dom.job("modify")
    held = block.__enter__()
    (holder,) = env.jobs.status(env.vm).holders
    env.jobs.evict(env.vm, [holder.ticket])
    until(lambda: held.lease.lost)
    with pytest.raises(LeaseLost):
        getattr(env.dom, call)()
    with pytest.raises(LeaseLost):
        block.__exit__(None, None, None)
    assert env.raw.state()[0] == 1

    async def scenario() -> None:
        async with env.async_domain() as dom, dom.job("modify") as held:
            held.lease.on_lost((lost := asyncio.Event()).set)
            (holder,) = (await asyncio.to_thread(env.jobs.status, env.vm)).holders
            await asyncio.to_thread(env.jobs.evict, env.vm, [holder.ticket])
            await lost.wait()
            await getattr(dom, call)()

    with pytest.raises(LeaseLost):
        asyncio.run(scenario())
    assert env.raw.state()[0] == 1


@pytest.mark.parametrize(
    ("outer", "call", "message"),
    [
        ({"job": "query"}, ("suspend",), "of type suspend, but the block holds query"),
        ({"job": "modify"}, ("abortJob",), "of type abort, but the block holds modify"),
        ({"job": "modify"}, ("managedSave",), r"outside the block, or use dom.job\('save'\)"),
        ({"job": "save"}, ("create",), "needs an async start job"),
        ({"agent": "modify"}, ("suspend",), r"dom.job\('suspend', agent='modify'\)"),
        ({"job": "save", "agent": "modify"}, ("suspend",), "after the block's agent job"),
        ({"agent": "query"}, ("fsFreeze",), "Pass agent='modify' to dom.job"),
    ],
)
def test_call_that_the_block_does_not_cover_is_refused(
    env: LibvirtEnv, outer: dict[str, str], call: tuple[str], message: str
) -> None:
    with env.dom.job(**outer), pytest.raises(BadRequest, match=message):
        getattr(env.dom, call[0])()
    assert env.raw.state()[0] == 1
    env.pop_begun_jobs()


@pytest.mark.parametrize(
    ("block", "message"),
    [
        ({"job": "modfy"}, "did you mean 'modify'"),
        ({"job": "delete"}, "use 'modify' for a deletion$"),
        ({}, "needs a job type"),
        ({"job": "modify", "mask": ["query"]}, "only an async job has a mask"),
        ({"job": "async nested"}, "unknown job 'async nested'"),
        ({"job": AgentJob.MODIFY}, "guest agent"),
    ],
)
def test_invalid_block_arguments_are_refused(
    env: LibvirtEnv, block: dict[str, Any], message: str
) -> None:
    with pytest.raises(BadRequest, match=message):
        env.dom.job(**block)


def test_long_call_is_refused_inside_a_step_of_its_job(env: LibvirtEnv) -> None:
    with env.dom.job("save"), env.dom.job("modify"), pytest.raises(BadRequest, match="async save"):
        env.dom.managedSave()


@pytest.mark.parametrize(
    "outer", [job for job in PLAIN_JOBS if job not in (Job.MODIFY, Job.DESTROY)]
)
def test_job_that_a_mask_may_allow_covers_only_itself_and_queries(
    env: LibvirtEnv, outer: str
) -> None:
    covered = set()
    with env.dom.job(outer, agent="modify"):
        for job in PLAIN_JOBS:
            with suppress(BadRequest), env.dom.job(job, agent="query"):
                covered.add(job)
    assert covered == {outer, Job.QUERY}


def test_block_yields_the_lease_of_its_own_job(env: LibvirtEnv) -> None:
    with env.dom.job(agent="query") as held:
        assert held.lease.job == "agent query"
    with env.dom.job("save"), env.dom.job("modify") as held:
        assert held.lease.job == "nested step of save"


# -- detach and adopt -----------------------------------------------------------------------------


def test_adopted_job_keeps_its_phase(env: LibvirtEnv) -> None:
    with env.dom.job(AsyncJob.MIGRATION_OUT) as held:
        held.lease.set_phase("arrived")
        held.lease.detach()
    with env.dom.adopt("migration out") as held:
        assert held.lease.phase == "arrived"
        assert held.state[0] == 1
        env.dom.suspend()

    async def scenario() -> None:
        async with env.async_domain() as dom:
            async with dom.job("migration out") as held:
                await held.lease.detach()
            async with dom.adopt("migration out") as held:
                assert held.state[0] == 3
                await dom.resume()

    asyncio.run(scenario())
    migration = "async migration out"  # granted twice: by begin and by adopt
    assert env.pop_begun_jobs() == [migration, migration, "nested step of migration out"] * 2


def test_stop_iteration_leaves_a_block_unchanged(env: LibvirtEnv) -> None:
    with pytest.raises(StopIteration), env.dom.job("save"):
        next(iter(()))
    assert env.jobs.status(env.vm).holders == ()


@pytest.mark.filterwarnings("ignore:a blocking distjob client is being used")
def test_blocking_block_outlasts_the_event_loop_in_which_it_began(env: LibvirtEnv) -> None:
    async def enter(stack: ExitStack) -> None:
        stack.enter_context(env.dom.job("modify"))

    with ExitStack() as stack:
        asyncio.run(enter(stack))
        assert len(env.jobs.status(env.vm).holders) == 1
    assert env.jobs.status(env.vm).holders == ()
