"""Calls use the job of an enclosing ``distjob run``, through every API."""

from __future__ import annotations

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from distjob import BadRequest, Client, JobTimeout, LeaseLost, StaleDefinition
from distjob.cli.run.execute import _job_variables
from distjob.testing.memory import MemoryStore
from support.libvirt_guest import evict
from support.libvirt_install import installed
from support.wait import until

RUNNING, PAUSED = 1, 3


@pytest.fixture
def export(monkeypatch):
    """Return a function that sets the variables of ``distjob run`` for some leases."""

    def export(*leases):
        for name, value in _job_variables(leases).items():
            monkeypatch.setenv(name, value)

    return export


def test_modify_covers_every_call(env, program, export):
    with env.jobs.begin("another", "modify") as first, env.jobs.begin(env.vm, "modify") as lease:
        export(first, lease)
        for name in ("suspend", "memoryStats", "destroy", "create", "shutdown"):
            program.call(env.raw, name)
        program.on_connection("defineXML", program.call(env.raw, "XMLDesc"))
    assert not env.raw.isActive()


def test_weaker_job_refuses_a_call_at_once(env, program, export):
    with env.jobs.begin(env.vm, "query") as lease:
        export(lease)
        for name in ("suspend", "destroy", "managedSave"):
            with pytest.raises(BadRequest, match="runs under query"):
                program.call(env.raw, name)
    assert env.raw.state()[0] == RUNNING


def test_call_under_an_async_job_still_waits_for_the_sync_slot(env, program, export):
    with env.jobs.begin_async(env.vm, "save") as lease:
        export(lease)
        with env.jobs.begin(env.vm, "query"), pytest.raises(JobTimeout):
            program.call(env.raw, "suspend")
        program.call(env.raw, "suspend")
        with pytest.raises(BadRequest, match="runs under async save"):
            program.call(env.raw, "snapshotCreateXML", "<domainsnapshot/>")
        assert program.call(env.raw, "managedSave") == 0


@pytest.mark.parametrize("how", ["ended", "other store"])
def test_job_that_the_store_does_not_show_covers_nothing(env, program, export, monkeypatch, how):
    with env.jobs.begin(env.vm, "modify") as lease:
        export(lease)
    with env.jobs.begin(env.vm, "modify") as newer:
        if how == "other store":  # whose job has the same token
            monkeypatch.setenv("DISTJOB_FENCE", str(newer.fence))
        with pytest.raises(LeaseLost if program.api == "install" else JobTimeout):
            program.call(env.raw, "suspend")
    assert env.raw.state()[0] == RUNNING


def test_block_has_the_fence_of_the_job_and_notices_its_loss(env, export):
    lease = env.jobs.begin(env.vm, "modify")
    export(lease)
    with env.dom.job("modify") as held:
        assert held.lease.ticket == lease.ticket
        assert (held.fence, held.state[0]) == (lease.fence, RUNNING)
        env.dom.suspend()
        lease.end()
        with pytest.raises(LeaseLost):
            env.dom.resume()
    assert env.raw.state()[0] == PAUSED


PROGRAM = """
import libvirt, distjob.libvirt
distjob.libvirt.install()
dom = libvirt.open("test:///default").lookupByName("test")
dom.destroy()
dom.create()
"""


@pytest.mark.second_tier
def test_program_under_the_command_does_not_wait_for_it(libvirt, tmp_path, monkeypatch):
    (tmp_path / "distjob.yaml").write_text("{sqlite: {path: jobs.db}, job: {wait: 0}}")
    monkeypatch.setenv("DISTJOB_CONFIG", str(tmp_path / "distjob.yaml"))
    vm = libvirt.open("test:///default").lookupByName("test").UUIDString()
    run = [sys.executable, "-m", "distjob", "run", vm, "--job", "modify", "--"]
    subprocess.run([*run, sys.executable, "-c", PROGRAM], check=True, timeout=100)


def test_job_whose_session_has_expired_covers_nothing(env, export, monkeypatch):
    with env.jobs.begin(env.vm, "modify") as lease, installed(env.jobs):
        export(lease)
        with monkeypatch.context() as patch:  # the job is still in the record
            patch.setattr(env.server, "remaining", lambda ids, **_: dict.fromkeys(ids, 0.0))
            assert not env.jobs.status(env.vm).holders[0].alive
            with pytest.raises(LeaseLost):
                env.raw.suspend()
    assert env.raw.state()[0] == RUNNING


def test_orphaned_job_covers_nothing(env, program, export):
    with Client(MemoryStore(env.server)) as jobs:
        export(lease := jobs.begin_async(env.vm, "save", on_owner_loss="orphan"))
    assert env.jobs.status(env.vm).long.ticket == lease.ticket
    with pytest.raises(LeaseLost if program.api == "install" else JobTimeout):
        program.call(env.raw, "managedSave")
    assert env.raw.state()[0] == RUNNING


def test_without_a_ticket_the_token_identifies_the_job(env, program, export, monkeypatch):
    with env.jobs.begin(env.vm, "modify") as lease:
        export(lease)
        for name in ("DISTJOB_TICKET", "DISTJOB_TICKET_1"):
            monkeypatch.delenv(name, raising=False)
        program.call(env.raw, "suspend")
    with env.jobs.begin(env.vm, "modify"), pytest.raises((LeaseLost, JobTimeout)):
        program.call(env.raw, "resume")


@pytest.mark.parametrize("held", ["modify", "agent", "both"])
def test_call_begins_only_the_jobs_that_are_not_held_for_it(env, export, held):
    if held == "agent":
        lease = env.jobs.begin_agent(env.vm, "modify")
    else:
        lease = env.jobs.begin(env.vm, "modify", agent="modify" if held == "both" else None)
    with lease:
        export(lease)
        env.dom.fsFreeze()
        env.dom.shutdown()
        env.dom.create()
    expected = {"modify": ["agent modify"] * 2, "agent": ["modify", "async start"], "both": []}
    assert env.pop_begun_jobs()[1:] == expected[held]


def test_job_that_ends_while_a_call_waits_for_another_slot_refuses_the_call(env, me, dom, export):
    export(lease := env.jobs.begin(env.vm, "modify"))
    with ThreadPoolExecutor() as pool, env.jobs.begin_agent(env.vm, "modify"), lease:
        call = pool.submit(lambda: me.do(dom.shutdown()))
        until(lambda: env.jobs.status(env.vm).waiters or call.done())
    assert isinstance(call.exception(), LeaseLost)
    assert env.raw.state()[0] == RUNNING


@pytest.mark.parametrize("entry", ["block", "call"])
def test_fence_of_the_job_is_presented_before_the_first_read(env, export, entry):
    events, state = [], env.raw.state
    env.raw.state = lambda: events.append("read") or state()
    env.configure(guard=SimpleNamespace(admit=lambda _, fence: events.append(fence)))
    with env.jobs.begin(env.vm, "modify") as lease:
        export(lease)
        with env.dom.job("modify") if entry == "block" else nullcontext():
            env.dom.suspend()
    assert events[:2] == [lease.fence, "read"]


def test_outdated_definition_is_refused_under_the_job(env, export):
    with env.jobs.begin_async(env.vm, "maintenance", mask=[]) as lease:
        export(lease)
        xml = env.dom.XMLDesc()
        env.raw.setMetadata(0, "theirs", None, None, 2)
        with pytest.raises(StaleDefinition):
            env.domains.defineXML(env.conn, xml)
        assert env.dom.managedSave() == 0


def test_block_notices_the_loss_of_a_job_that_it_has_added(env, export):
    with env.jobs.begin(env.vm, "modify") as lease:
        export(lease)
        with pytest.raises(LeaseLost), env.dom.job(agent="modify") as held:  # noqa: PT012
            evict(env, held.newest)
            env.dom.shutdown()
    assert env.raw.state()[0] == RUNNING


def test_weaker_job_covers_the_calls_of_its_type(env, export):
    with env.jobs.begin(env.vm, "suspend") as lease:
        export(lease)
        env.dom.suspend()
        env.dom.fsFreeze()
    assert env.pop_begun_jobs() == ["suspend", "agent modify"]


def test_block_under_an_agent_job_covers_only_the_calls_of_its_type(env, export):
    with env.jobs.begin_agent(env.vm, "modify") as lease:
        export(lease)
        with env.dom.job("query"), pytest.raises(BadRequest, match="the block holds query"):
            env.dom.suspend()


def test_block_under_an_async_job_takes_the_sync_slot_once(env, export):
    with env.jobs.begin_async(env.vm, "backup", mask=["query", "suspend"]) as lease:
        export(lease)
        with env.dom.job("modify"):
            env.dom.suspend()
    assert env.pop_begun_jobs() == ["async backup", "query"]


def test_fence_for_two_slots_covers_nothing_if_only_one_is_held(env, export, monkeypatch):
    with env.jobs.begin(env.vm, "modify") as lease, installed(env.jobs):
        export(lease)
        monkeypatch.setenv(
            "DISTJOB_FENCE", f"sync+agent:sync={lease.token},agent={lease.token},async=1"
        )
        with pytest.raises(LeaseLost):
            env.raw.suspend()
