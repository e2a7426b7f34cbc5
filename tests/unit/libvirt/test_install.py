"""`install` puts plain libvirt calls under their jobs. These tests use libvirt's test driver."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module

import pytest

import distjob
from distjob import BadRequest, ConfigError, JobTimeout, LeaseLost
from distjob.testing.memory import MemoryServer, MemoryStore
from support.libvirt import DOMAIN
from support.libvirt_guest import evict, job_state
from support.libvirt_install import installed
from support.wait import until

RUNNING, PAUSED, SHUT_OFF = 1, 3, 5
UUID = "0d8f0c2e-5f3b-4d0c-9b7e-5a4f1a3c9d10"


@pytest.fixture
def patched(env):
    with installed(env.jobs):
        yield env


@pytest.fixture
def impatient(env):
    """`install` has a client of its own, which does not wait."""
    with distjob.Client(MemoryStore(env.server), wait=0) as jobs, installed(jobs):
        yield env


def test_keyword_after_an_omitted_argument_reaches_libvirt(patched, libvirt, tmp_path, monkeypatch):
    image, calls = str(tmp_path / "image"), []
    patched.raw.save(image)
    monkeypatch.setattr(libvirt.libvirtmod, "virDomainRestoreFlags", lambda *a: calls.append(a[1:]))
    patched.conn.restoreFlags(image, flags=libvirt.VIR_DOMAIN_SAVE_PAUSED)
    assert calls == [(image, None, libvirt.VIR_DOMAIN_SAVE_PAUSED)]


def test_method_that_the_program_wraps_takes_one_job_and_runs_once(impatient):
    dom, calls = impatient.conn.lookupByName("test"), []
    for name in ("suspend", "XMLDesc"):
        method = getattr(dom, name)
        setattr(dom, name, lambda *args, m=method: (calls.append(m.__name__), m(*args))[1])
    dom.XMLDesc(0)
    dom.suspend()
    assert (calls, dom.state()[0]) == (["XMLDesc", "suspend"], PAUSED)
    vars(dom).pop("suspend"), vars(dom).pop("XMLDesc")


def test_method_that_the_program_wraps_on_the_class_runs_once(impatient, libvirt):
    suspend = libvirt.virDomain.suspend
    libvirt.virDomain.suspend = lambda dom: [suspend(dom)]
    assert impatient.raw.suspend() == [0]


def test_changing_calls_take_their_jobs_and_return_libvirts_objects(patched, libvirt, tmp_path):
    env, image = patched, str(tmp_path / "image")
    assert env.raw.suspend() == 0
    env.conn.listAllDomains()[0].resume()
    env.raw.connect().lookupByName("test").setMemoryFlags(memory=1_000_000, flags=1)
    snapshot = env.raw.snapshotCreateXML("<domainsnapshot/>")
    assert type(snapshot) is libvirt.virDomainSnapshot
    libvirt.virDomain.revertToSnapshot(env.raw, snapshot)
    snapshot.delete()
    assert env.pop_begun_jobs() == [
        *("suspend", "modify", "modify"),
        *("async snapshot", "async start", "async snapshot"),
    ]
    env.raw.save(image)
    assert env.conn.restoreFlags(frm=image) == 0
    created = [
        env.conn.createXML(DOMAIN % ("a", "")),
        env.conn.createLinux(xmlDesc=DOMAIN % ("b", ""), flags=0),
        env.conn.defineXMLFlags(DOMAIN % ("c", "")),
    ]
    assert {type(dom) for dom in created} == {libvirt.virDomain}
    assert env.pop_begun_jobs() == ["async save", *["async start"] * 3, "modify"]


def test_queries_take_no_job(patched):
    patched.raw.info()
    patched.raw.memoryStats()
    patched.raw.XMLDesc()
    patched.raw.vcpusFlags(0)
    assert patched.pop_begun_jobs() == []


def test_every_changing_call_of_the_table_is_refused_beside_a_job(impatient, libvirt, calls):
    env, inspect = impatient, import_module("inspect")
    snapshot = env.raw.snapshotCreateXML("<domainsnapshot/>")
    owners = {"virDomain": env.raw, "virDomainSnapshot": snapshot}
    refused = set()
    with env.jobs.begin(env.vm, "modify", agent="modify"):
        for (class_name, name), row in calls.table().items():
            method = getattr(owners.get(class_name), name, None)
            if method is not None and row.alternatives[-1][1].changes:
                parameters = inspect.signature(method).parameters.values()
                with pytest.raises(JobTimeout):
                    method(*(0 for item in parameters if item.default is item.empty))
                refused.add(name)
        with pytest.raises(JobTimeout):
            env.raw.authorizedSSHKeysSet("root", [], 0)  # a query for libvirt 9.0
    assert len(refused) > 80
    assert {"destroy", "managedSaveRemove", "migrate3", "delete"} <= refused
    assert env.raw.state()[0] == RUNNING


def test_libvirt_qemu_takes_a_job_unless_the_command_only_reads(impatient, libvirt):
    env, qemu = impatient, import_module("libvirt_qemu")
    with env.jobs.begin(env.vm, "modify", agent="modify"):
        for dom in (env.raw, env.dom):
            with pytest.raises(JobTimeout):
                qemu.qemuMonitorCommand(dom, '{"execute": "stop"}', 0)
        with pytest.raises(JobTimeout):
            qemu.qemuAgentCommand(domain=env.raw, cmd="{}", timeout=1, flags=0)
        with pytest.raises(libvirt.libvirtError, match="not supported"):
            qemu.qemuMonitorCommand(env.raw, '{"execute": "query-status"}', 0)


def test_method_that_the_table_does_not_know_takes_modify(env, libvirt, monkeypatch):
    monkeypatch.setattr(libvirt.virDomain, "newer", lambda self, n: n + 1, raising=False)
    with installed(env.jobs):
        assert env.raw.newer(1) == 2
    assert env.pop_begun_jobs() == ["modify"]


def test_destroy_waits_for_its_job(patched):
    with ThreadPoolExecutor() as pool, patched.jobs.begin(patched.vm, "modify"):
        destroying = pool.submit(patched.raw.destroy)
        until(lambda: patched.jobs.status(patched.vm).waiters)
        assert patched.raw.isActive()
    assert destroying.result() == 0
    assert not patched.raw.isActive()


def test_destroy_does_not_depend_on_a_read_of_the_state(patched):
    patched.raw.state = lambda: pytest.fail("the state was read")
    patched.raw.destroy()
    assert not patched.raw.isActive()


def test_long_call_ends_its_job_before_it_returns(patched, monkeypatch):
    def end(lease, *args):
        threads.append(threading.current_thread())
        return original(lease, *args)

    threads, original = [], distjob.AsyncJobLease.__exit__
    monkeypatch.setattr(distjob.AsyncJobLease, "__exit__", end)
    patched.raw.managedSave()
    assert (threads, job_state(patched)) == ([threading.current_thread()], "ended")


def test_call_that_has_succeeded_returns_although_its_job_was_lost(
    env, libvirt, monkeypatch, caplog
):
    suspend = libvirt.virDomain.suspend

    def evicted_meanwhile(self):
        env.jobs.evict(env.vm, [env.jobs.status(env.vm).holders[0].ticket])
        return suspend(self)

    monkeypatch.setattr(libvirt.virDomain, "suspend", evicted_meanwhile)
    with installed(env.jobs):
        assert env.raw.suspend() == 0
    assert "has succeeded, but its job has failed" in caplog.text


def test_call_that_has_succeeded_returns_although_the_end_of_its_job_is_unknown(
    patched, monkeypatch
):
    def end_without_a_reply(lease, *_):
        lease.end()
        raise distjob.OutcomeUnknown("the store does not respond")

    monkeypatch.setattr(distjob.Lease, "__exit__", end_without_a_reply)
    assert patched.raw.suspend() == 0


# -- settings -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (None, "no distjob settings name a store"),
        ("", "no store is named"),
        ("namespace: prod", "no store is named"),
        ("sqlit: {}", "sqlit"),
    ],
)
def test_without_a_store_changes_are_refused_and_queries_work(
    env, libvirt, tmp_path, monkeypatch, text, cause
):
    monkeypatch.delenv("DISTJOB_CONFIG", raising=False)
    if text is not None:
        (tmp_path / "distjob.yaml").write_text(text)
        monkeypatch.setenv("DISTJOB_CONFIG", str(tmp_path / "distjob.yaml"))
    with installed():
        with pytest.raises(libvirt.libvirtError, match=cause) as raised:
            env.raw.suspend()
        assert isinstance(raised.value, ConfigError)
        assert env.raw.memoryStats() == {}
        assert "<name>test" in env.raw.XMLDesc()
    assert env.raw.state()[0] == RUNNING


def test_first_change_connects_with_the_latest_settings(env, tmp_path, monkeypatch):
    (tmp_path / "distjob.yaml").write_text("sqlite: {path: jobs.db}")
    monkeypatch.chdir(tmp_path)
    with installed("missing.yaml"):
        import_module("distjob.libvirt").install("distjob.yaml")
        monkeypatch.chdir("/")
        env.raw.info()
        assert not (tmp_path / "jobs.db").exists()
        env.raw.suspend()
        assert (tmp_path / "jobs.db").exists()


def test_settings_file_can_be_named_after_install(env, tmp_path, monkeypatch):
    (tmp_path / "distjob.yaml").write_text("sqlite: {path: jobs.db}")
    monkeypatch.delenv("DISTJOB_CONFIG", raising=False)
    with installed():
        monkeypatch.setenv("DISTJOB_CONFIG", str(tmp_path / "distjob.yaml"))
        env.raw.suspend()
    assert (tmp_path / "jobs.db").exists()


FORKS = """
import os, sys, libvirt, distjob, distjob.libvirt
distjob.libvirt.install(sys.argv[1])
dom = libvirt.open("test:///default").lookupByName("test")
dom.suspend()
if (pid := os.fork()) == 0:
    dom.resume()
    sys.exit()
assert os.waitpid(pid, 0)[1] == 0
dom.resume()
print(dom.UUIDString(), os.getpid(), pid)
"""


@pytest.mark.second_tier
def test_forked_child_connects_again_and_both_close_their_clients(libvirt, tmp_path):
    config = tmp_path / "distjob.yaml"
    config.write_text(json.dumps({"sqlite": {"path": "jobs.db"}, "history": True}))
    # From Python 3.12 on, `fork` warns in any process that has threads.
    filters = ["-W", "error::ResourceWarning", "-W", "ignore:This process:DeprecationWarning"]
    command = [sys.executable, *filters, "-c", FORKS, config]
    result = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert (result.returncode, result.stderr) == (0, "")
    vm, parent, child = result.stdout.split()
    with distjob.connect(config) as jobs:
        assert sorted(str(job.pid) for job in jobs.history(vm).entries) == sorted(
            [parent, parent, child]
        )


# -- blocks ---------------------------------------------------------------------------------------


def test_wrapped_call_takes_one_job_and_plain_calls_use_a_blocks_job(impatient):
    env = impatient
    env.dom.suspend()
    with env.dom.job("modify"):
        env.raw.resume()
        env.conn.defineXML(env.raw.XMLDesc())
        with ThreadPoolExecutor() as pool:
            assert isinstance(pool.submit(env.raw.suspend).exception(), JobTimeout)
        with pytest.raises(BadRequest, match="maintenance"):
            env.raw.managedSave()
    with env.dom.job("maintenance"):
        env.raw.managedSave()
        env.raw.setAutostart(1)
    assert env.pop_begun_jobs() == [
        *("suspend", "modify", "async maintenance", "nested step of maintenance")
    ]


def test_plain_call_in_a_lost_block_is_refused(impatient):
    env = impatient
    with pytest.raises(LeaseLost), env.dom.job("modify") as held:  # noqa: PT012
        env.jobs.evict(env.vm, [held.lease.ticket])
        until(lambda: held.lease.lost)
        env.raw.suspend()
    assert env.raw.state()[0] == RUNNING


def test_block_in_another_store_does_not_cover_a_plain_call(env, tmp_path):
    with (
        distjob.connect({"sqlite": {"path": str(tmp_path / "db")}, "job": {"wait": 0}}) as jobs,
        installed(jobs),
        jobs.begin(env.vm, "modify"),
        env.dom.job("modify"),
        pytest.raises(JobTimeout),
    ):
        env.raw.suspend()


def test_plain_calls_use_the_job_of_an_asyncio_block(impatient):
    env = impatient

    async def scenario():
        async with env.async_domain() as dom, dom.job("modify"):
            env.raw.suspend()
            await asyncio.to_thread(env.raw.resume)
            await dom.suspend()

    asyncio.run(scenario())
    assert env.raw.state()[0] == PAUSED
    assert env.pop_begun_jobs() == ["modify"]


@pytest.mark.parametrize("moment", ["before the call", "in the call"])
def test_plain_call_is_refused_when_the_asyncio_block_is_lost(impatient, moment):
    env = impatient

    def suspend(lease):
        if moment == "before the call":
            evict(env, lease)
        else:
            env.raw.state = lambda: evict(env, lease) or [RUNNING, 1]
        env.raw.suspend()

    async def scenario():
        async with env.async_domain() as dom, dom.job("modify") as held:
            await asyncio.to_thread(suspend, held.lease)

    with pytest.raises(LeaseLost):
        asyncio.run(scenario())
    assert env.raw.info()[0] == RUNNING


def test_block_on_another_vm_does_not_cover_a_plain_call(impatient):
    env = impatient
    other = env.conn.createXML(DOMAIN % ("other", ""))
    with env.dom.job("modify"), env.jobs.begin(other.UUIDString(), "modify"):
        env.raw.suspend()
        with pytest.raises(JobTimeout):
            other.suspend()


def test_job_with_the_same_token_in_another_store_does_not_cover_a_plain_call(env):
    server = MemoryServer()
    server.open_session(60, "another")  # memory stores number their sessions, and so their tickets
    with (
        distjob.Client(MemoryStore(server), wait=0) as jobs,
        installed(jobs),
        jobs.begin(env.vm, "modify") as rival,
        env.dom.job("modify") as held,
    ):
        assert rival.token == held.lease.token
        with pytest.raises(JobTimeout):
            env.raw.suspend()


def test_asyncio_block_keeps_its_job_during_a_plain_call_in_a_thread(impatient, monkeypatch):
    async def wait(*_):
        exiting.set()
        await asyncio.sleep(0)

    async def scenario():
        async with env.async_domain() as dom:
            async with dom.job("modify"):
                env.raw.state = lambda: started.set() or (exiting.wait(30) and [RUNNING, 1])
                call = asyncio.create_task(asyncio.to_thread(env.raw.suspend))
                assert await asyncio.to_thread(started.wait, 30)
            exiting.set()
            return await call

    env, started, exiting = impatient, threading.Event(), threading.Event()
    monkeypatch.setattr("distjob.libvirt.aio._Tasks.wait", wait)
    assert asyncio.run(scenario()) == 0


def test_plain_call_in_a_thread_sets_no_event_of_the_loop(impatient, monkeypatch):
    async def wait(_, event, __):
        event.set = lambda: setters.append(threading.current_thread())
        exiting.set()
        await asyncio.sleep(0)

    async def scenario():
        async with env.async_domain() as dom:
            async with dom.job("modify"):
                env.raw.state = lambda: started.set() or (exiting.wait(30) and [RUNNING, 1])
                call = asyncio.create_task(asyncio.to_thread(env.raw.suspend))
                assert await asyncio.to_thread(started.wait, 30)
            return await call

    env, started, exiting, setters = impatient, threading.Event(), threading.Event(), []
    monkeypatch.setattr("distjob.libvirt.aio._Tasks.wait", wait)
    assert (asyncio.run(scenario()), setters) == (0, [])


def test_own_block_covers_a_plain_call_after_the_job_of_distjob_run(patched, monkeypatch):
    env = patched
    with env.jobs.begin(env.vm, "modify") as outer:
        monkeypatch.setenv("DISTJOB_VM", env.vm)
        monkeypatch.setenv("DISTJOB_TICKET", outer.ticket)
        monkeypatch.setenv("DISTJOB_FENCE", str(outer.fence))
    with pytest.raises(LeaseLost):
        env.raw.suspend()
    with env.dom.job("modify"):
        assert env.raw.suspend() == 0


# -- backups --------------------------------------------------------------------------------------


@pytest.fixture
def backup(libvirt, guest, monkeypatch):
    """Return a function that begins a backup of ``guest`` with a method that `install` patches."""
    for name in ("backupBegin", "abortJob", "jobInfo", "jobStats"):
        method = vars(guest.raw).pop(name)
        monkeypatch.setattr(libvirt.virDomain, name, lambda self, *args, m=method: m(*args))
    monkeypatch.setattr("distjob.libvirt._long.job_monitor.POLL_INTERVAL", 0.1)
    return lambda: guest.raw.backupBegin("<domainbackup/>")


def test_backup_holds_its_job_after_the_call_until_it_is_stopped(env, guest, backup):
    with installed(env.jobs):
        assert (backup(), job_state(env)) == (0, "held")
        env.raw.abortJob()
        assert job_state(env) == "ended"


@pytest.mark.parametrize(
    ("then", "job"),
    [({}, "detached"), ({"connected": False}, "detached"), ({"working": ""}, "ended")],
)
def test_exit_detaches_the_job_of_a_backup_that_may_continue(env, guest, backup, then, job):
    with installed(env.jobs):
        backup()
        vars(guest).update(then)
    until(lambda: job_state(env) != "held")
    assert (guest.calls, job_state(env)) == (["backupBegin"], job)


def test_block_reports_the_failure_of_a_plain_backup(env, guest, backup):
    failure = pytest.raises(guest.libvirt.libvirtError, match="backup failed")
    with installed(env.jobs), failure, env.dom.job("backup"):
        backup()
        guest.succeeds, guest.working = False, ""
